//! The PersistentVolume and the claim of a restored volume, and their creation through the Kubernetes API.

use cairn_csi::DRIVER;
use cairn_proto::meta::{BackupClaim, Volume};
use cairn_types::handle::Handle;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim};
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client};
use serde_json::{Value, json};

use super::{failed, non_empty};
use crate::admin::manifest;
use crate::failure::Outcome;

/// As they were, but bound to the new volume.
pub(super) fn objects(volume: &Volume, handle: Handle, claim: &BackupClaim) -> [Value; 2] {
    let names = manifest::Claim { namespace: claim.namespace.clone(), name: claim.name.clone() };
    let [mut persistent, mut bound] = manifest::objects(volume, handle, &names, claim.block);
    for object in [&mut persistent, &mut bound] {
        object["spec"]["storageClassName"] = json!(claim.storage_class);
        if !claim.access_modes.is_empty() {
            object["spec"]["accessModes"] = json!(claim.access_modes);
        }
    }
    let mut set = |is_set: bool, path: &[&str], value: Value| {
        if is_set {
            *path.iter().fold(&mut persistent, |object, key| &mut object[*key]) = value;
        }
    };
    set(!claim.fs_type.is_empty(), &["spec", "csi", "fsType"], json!(claim.fs_type));
    set(!claim.mount_options.is_empty(), &["spec", "mountOptions"], json!(claim.mount_options));
    let (namespace, name) = claim.stage_secret.split_once('/').unwrap_or_default();
    set(!name.is_empty(), &["spec", "csi", "nodeStageSecretRef"], json!({"namespace": namespace, "name": name}));
    set(true, &["spec", "persistentVolumeReclaimPolicy"], json!(non_empty(&claim.reclaim_policy).unwrap_or("Retain")));
    // Only with this does the provisioner delete the volume with its claim.
    set(true, &["metadata", "annotations"], json!({"pv.kubernetes.io/provisioned-by": DRIVER}));
    for (key, map) in
        [("labels", &claim.labels), ("annotations", &claim.annotations)].into_iter().filter(|(_, map)| !map.is_empty())
    {
        bound["metadata"][key] = json!(map);
    }
    [persistent, bound]
}

/// Refuses a claim that exists, unless an earlier run of the command has bound it to `restored`.
pub(super) async fn check_free(client: &Client, claim: &BackupClaim, restored: Option<&Volume>) -> Outcome {
    let Some(existing) =
        Api::<PersistentVolumeClaim>::namespaced(client.clone(), &claim.namespace).get_opt(&claim.name).await?
    else {
        return Ok(());
    };
    if restored
        .is_some_and(|volume| existing.spec.and_then(|spec| spec.volume_name) == Some(manifest::volume_name(volume)))
    {
        return Ok(());
    }
    Err(failed(format!(
        "the claim {}/{} exists; nothing was restored: delete it first, or restore with --to-namespace or --pvc",
        claim.namespace, claim.name
    )))
}

/// Creates the namespace if it is missing, and then the objects.
pub(super) async fn apply(
    client: &Client,
    namespace: &str,
    objects: &[Value],
    said: &mut dyn FnMut(String),
) -> Outcome {
    let namespaces = Api::<Namespace>::all(client.clone());
    if namespaces.get_opt(namespace).await?.is_none() {
        let metadata = ObjectMeta { name: Some(namespace.to_owned()), ..ObjectMeta::default() };
        namespaces.create(&PostParams::default(), &Namespace { metadata, ..Namespace::default() }).await?;
        said(format!("namespace/{namespace} created"));
    }
    crate::kube::apply_text(client, namespace, &objects.iter().map(manifest::document).collect::<String>(), false, said)
        .await
}
