//! Manifests that bind an existing volume in Kubernetes: a PersistentVolume with its handle, and a claim pre-bound to it.

use cairn_csi::DRIVER;
use cairn_proto::meta;
use cairn_types::handle::Handle;
use serde_json::{Value, json};

/// `NAMESPACE/NAME` of a claim. A bare `NAME` is in the namespace `default`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(super) namespace: String,
    pub(super) name: String,
}

/// Parses `--pvc`.
///
/// # Errors
/// If the text is not a valid claim name.
pub(crate) fn claim(text: &str) -> Result<Claim, String> {
    let (namespace, name) = text.split_once('/').unwrap_or(("default", text));
    let plain = |part: &str| {
        let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '.');
        let edge = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        part.len() <= 253 && part.starts_with(edge) && part.ends_with(edge) && part.chars().all(inner)
    };
    if !plain(namespace) || !plain(name) {
        return Err(format!(
            "`{text}` is not a claim name; write NAMESPACE/NAME, in lower-case letters, digits and `-`"
        ));
    }
    Ok(Claim { namespace: namespace.to_owned(), name: name.to_owned() })
}

/// Both objects, as YAML documents.
pub(crate) fn bound(volume: &meta::Volume, handle: Handle, claim: &Claim, raw: bool) -> String {
    objects(volume, handle, claim, raw).iter().map(document).collect()
}

/// Both objects, as one Kubernetes list.
pub(crate) fn bound_json(volume: &meta::Volume, handle: Handle, claim: &Claim, raw: bool) -> Value {
    json!({"apiVersion": "v1", "kind": "List", "items": objects(volume, handle, claim, raw)})
}

/// The name of the volume's PersistentVolume.
pub(super) fn volume_name(volume: &meta::Volume) -> String {
    format!("cairn-vol-{}", volume.id)
}

/// The reclaim policy is Retain, so the volume stays if the claim is deleted again.
pub(super) fn objects(volume: &meta::Volume, handle: Handle, claim: &Claim, raw: bool) -> [Value; 2] {
    let (mode, storage) = (if raw { "Block" } else { "Filesystem" }, volume.size.to_string());
    let name = volume_name(volume);
    let class = "";
    let persistent_volume = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name},
        "spec": {
            "capacity": {"storage": storage},
            "accessModes": ["ReadWriteOnce"],
            "volumeMode": mode,
            "persistentVolumeReclaimPolicy": "Retain",
            "storageClassName": class,
            "claimRef": {
                "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": claim.namespace, "name": claim.name,
            },
            "csi": {
                "driver": DRIVER,
                "volumeHandle": handle.to_string(),
                "volumeAttributes": {"pool": volume.pool_name},
            },
        },
    });
    let claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": claim.namespace, "name": claim.name},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "volumeMode": mode,
            "storageClassName": class,
            "volumeName": name,
            "resources": {"requests": {"storage": storage}},
        },
    });
    [persistent_volume, claim]
}

pub(super) fn document(object: &Value) -> String {
    format!("---\n{}", crate::output::yaml::document(object))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_is_named_with_its_namespace() {
        let named = |namespace: &str, name: &str| Ok(Claim { namespace: namespace.into(), name: name.into() });
        assert_eq!(claim("shop/data"), named("shop", "data"));
        assert_eq!(claim("data"), named("default", "data"));
        for wrong in ["", "a/b/c", "/data", "shop/", "Shop/data", "a b", "-a"] {
            assert!(claim(wrong).unwrap_err().contains("NAMESPACE/NAME"), "{wrong}");
        }
    }

    #[test]
    fn the_claim_and_the_volume_name_each_other_and_the_bytes() {
        let volume = meta::Volume { id: 7, pool_name: "p".into(), size: 1 << 30, ..meta::Volume::default() };
        let text = bound(&volume, Handle { cluster: None, number: 7 }, &claim("shop/data").unwrap(), false);
        let objects: Vec<Value> = serde_yaml_ng::Deserializer::from_str(&text)
            .map(|document| serde::Deserialize::deserialize(document).unwrap())
            .collect();
        let [volume, claim] = &objects[..] else { panic!("{text}") };
        assert_eq!(volume["spec"]["csi"]["volumeHandle"], "7");
        assert_eq!(volume["spec"]["claimRef"]["name"], claim["metadata"]["name"]);
        assert_eq!(volume["metadata"]["name"], claim["spec"]["volumeName"]);
        assert_eq!(volume["spec"]["capacity"]["storage"], claim["spec"]["resources"]["requests"]["storage"]);
        assert_eq!((&volume["spec"]["storageClassName"], &claim["spec"]["storageClassName"]), (&json!(""), &json!("")));
    }
}
