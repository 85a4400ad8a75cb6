//! Static pods: manifests in a directory of this node, which run with or without an API server.
//!
//! A pod's UID is the hash of its manifest, so a restarted agent finds its containers, and a changed file is a new pod. The
//! API holds only a mirror pod (`mirrors`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, Toleration, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt as _;
use sha2::{Digest as _, Sha256};

use crate::names::{annotation, hex};

/// Whether a pod comes from a file: it names an original, and was never stored.
pub(crate) fn is_static(pod: &Pod) -> bool {
    original(pod).is_some() && pod.metadata.resource_version.is_none()
}

/// The uid of the static pod that this is, or is the mirror of.
pub(crate) fn original(pod: &Pod) -> Option<&String> {
    pod.annotations().get(annotation::MIRROR)
}

/// Why a file is not a valid static pod.
#[derive(Debug, thiserror::Error)]
enum ManifestError {
    #[error("the file is not a single Pod in YAML or JSON: {0}")]
    Syntax(#[from] serde_yaml_ng::Error),
    #[error("the static pod needs containers, and names that consist of lower-case letters, digits and '-'")]
    Incomplete,
    #[error("volume {0:?} needs the API server; a static pod supports only emptyDir, hostPath and downwardAPI volumes")]
    Volume(String),
}

/// The directory, as it was read last.
pub(crate) struct Manifests {
    directory: PathBuf,
    node: String,
    /// Each file's text and the last valid pod that it described, so that an editing mistake does not stop a pod.
    files: BTreeMap<PathBuf, (String, Option<Arc<Pod>>)>,
}

impl Manifests {
    pub(crate) fn new(directory: PathBuf, node: String) -> Manifests {
        if let Err(error) = std::fs::create_dir_all(&directory) {
            tracing::warn!(directory = %directory.display(), %error, "cannot create the static pod directory");
        }
        Manifests { directory, node, files: BTreeMap::new() }
    }

    /// The pods that are wanted now.
    pub(crate) fn read(&mut self) -> Vec<Arc<Pod>> {
        self.files.retain(|path, _| path.try_exists().unwrap_or(true));
        let paths = std::fs::read_dir(&self.directory).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in paths.filter(|path| is_manifest(path)) {
            let Ok(text) = std::fs::read_to_string(&path) else { continue };
            let (known, pod) = self.files.entry(path.clone()).or_default();
            if *known != text {
                match parse(&text, &self.node) {
                    Ok(new) => *pod = Some(Arc::new(new)),
                    Err(error) => {
                        tracing::warn!(file = %path.display(), %error, "ignoring invalid static pod manifest")
                    }
                }
                *known = text;
            }
        }
        self.files.values().filter_map(|(_, pod)| pod.clone()).collect()
    }
}

fn is_manifest(path: &Path) -> bool {
    path.is_file() && path.extension().is_some_and(|ending| ending == "yaml" || ending == "yml" || ending == "json")
}

fn parse(text: &str, node: &str) -> Result<Pod, ManifestError> {
    let Pod { metadata, spec, .. } = serde_yaml_ng::from_str(text)?;
    let mut spec = spec.filter(|spec| !spec.containers.is_empty()).ok_or(ManifestError::Incomplete)?;
    let (name, namespace) = (metadata.name.unwrap_or_default(), metadata.namespace.unwrap_or_else(|| "default".into()));
    let containers =
        spec.containers.iter().chain(spec.init_containers.iter().flatten()).map(|container| &container.name);
    let volumes = spec.volumes.as_deref().unwrap_or_default();
    if !containers.chain(volumes.iter().map(|volume| &volume.name)).chain([&name, &namespace]).all(|name| is_name(name))
    {
        return Err(ManifestError::Incomplete);
    }
    let is_local =
        |volume: &Volume| volume.empty_dir.is_some() || volume.host_path.is_some() || volume.downward_api.is_some();
    if let Some(volume) = volumes.iter().find(|volume| !is_local(volume)) {
        return Err(ManifestError::Volume(volume.name.clone()));
    }
    spec.node_name = Some(node.to_owned());
    // It stays whatever taints its node gets, and an evicted mirror would only be made again.
    spec.tolerations = Some(vec![Toleration { operator: Some("Exists".into()), ..Toleration::default() }]);
    spec.automount_service_account_token = Some(false);
    let uid = hex(&Sha256::digest(format!("{node}\n{text}"))[..16]);
    let mut annotations = metadata.annotations.unwrap_or_default();
    annotations.insert(annotation::MIRROR.to_owned(), uid.clone());
    let metadata = ObjectMeta {
        name: Some(format!("{name}-{node}")),
        namespace: Some(namespace),
        uid: Some(uid),
        labels: metadata.labels,
        annotations: Some(annotations),
        ..Default::default()
    };
    Ok(Pod { metadata, spec: Some(spec), status: None })
}

/// Names become parts of paths.
fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

#[cfg(test)]
mod tests {
    use super::{Manifests, is_static};

    #[test]
    fn a_changed_file_is_another_pod_and_a_broken_one_changes_nothing() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut manifests = Manifests::new(dir.path().to_owned(), "n1".into());
        let mut after = |spec: &str| {
            std::fs::write(dir.path().join("a.yaml"), format!("metadata: {{name: a}}\nspec: {{{spec}}}"))
                .expect("written");
            manifests.read()
        };
        let first = after("containers: [{name: c}]");
        assert!(is_static(&first[0]) && first[0].metadata.name.as_deref() == Some("a-n1"));
        assert_eq!(serde_json::json!(first[0])["spec"]["tolerations"], serde_json::json!([{"operator": "Exists"}]));
        for broken in
            ["containers: [", "containers: [{name: ../c}]", "containers: [{name: c}], volumes: [{name: v, secret: {}}]"]
        {
            assert_eq!(after(broken), first);
        }
        assert_ne!(
            after("containers: [{name: d, resources: {limits: {cpu: 1}}}]")[0].metadata.uid,
            first[0].metadata.uid
        );
    }
}
