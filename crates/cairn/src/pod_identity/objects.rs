//! The format of the Secret `cairn-ca` and of the ConfigMap `cairn-roots`. No I/O.

use std::collections::BTreeMap;

use cairn_identity::{Policy, Root};
use cairn_types::security::SecurityMode;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::ObjectMeta;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::plan::{Published, Shared};
use crate::failure::{Code, Failure};

pub(super) const SECRET: &str = "cairn-ca";
pub(super) const ROOTS: &str = "cairn-roots";
/// The ConfigMap that exists once a cluster has bootstrapped.
pub(super) const MARK: &str = "cairn-cluster";

const ROOTS_KEY: &str = "ca.pem";
const POLICY_KEY: &str = "policy.json";

/// Private keys (PEM) by the id of their root.
pub(super) type Keys = BTreeMap<String, String>;

#[derive(Serialize, Deserialize)]
struct PolicyEntry {
    serial: u64,
    mode: SecurityMode,
    signer: String,
    lifetime_s: u64,
    cluster: Option<Uuid>,
}

pub(super) fn pem_of(roots: &[Root]) -> String {
    roots.iter().map(|root| root.certificate.as_str()).collect()
}

/// Keeps what others have added to an object, and its resource version, so that a concurrent write is a conflict.
fn metadata(name: &str, old: Option<&ObjectMeta>) -> ObjectMeta {
    old.cloned().unwrap_or_else(|| ObjectMeta {
        name: Some(name.to_owned()),
        labels: Some([("app.kubernetes.io/part-of".to_owned(), "cairn".to_owned())].into()),
        ..ObjectMeta::default()
    })
}

pub(super) fn secret(Shared { policy, cluster }: &Shared, keys: &Keys, old: Option<&Secret>) -> Secret {
    let Policy { serial, mode, lifetime_s, .. } = *policy;
    let entry = PolicyEntry { serial, mode, signer: policy.signer.clone(), lifetime_s, cluster: *cluster };
    let entry = serde_json::to_string(&entry).expect("it has only numbers and strings");
    let data = keys.iter().map(|(id, key)| (format!("{id}.key"), key.clone()));
    let data = data.chain([(ROOTS_KEY.to_owned(), pem_of(&policy.roots)), (POLICY_KEY.to_owned(), entry)]);
    Secret {
        metadata: metadata(SECRET, old.map(|old| &old.metadata)),
        data: Some(data.map(|(name, text)| (name, ByteString(text.into_bytes()))).collect()),
        ..Secret::default()
    }
}

pub(super) fn read_secret(secret: &Secret) -> Result<(Shared, Keys), Failure> {
    let damaged = |cause: String| {
        let remedy = "delete it, and a member that has the CA writes it again";
        Failure::new(Code::Failed, format!("the Secret {SECRET} is damaged: {cause}; {remedy}"))
    };
    let text = |name: &str| {
        let bytes = secret.data.as_ref().and_then(|data| data.get(name));
        bytes
            .map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned())
            .ok_or_else(|| damaged(format!("it has no {name}")))
    };
    let roots = Root::all_from_pem(&text(ROOTS_KEY)?).map_err(|error| damaged(error.to_string()))?;
    let PolicyEntry { serial, mode, signer, lifetime_s, cluster } =
        serde_json::from_str(&text(POLICY_KEY)?).map_err(|error| damaged(format!("{POLICY_KEY}: {error}")))?;
    let keys = roots.iter().map(|root| Ok((root.id.clone(), text(&format!("{}.key", root.id))?)));
    let keys = keys.collect::<Result<Keys, Failure>>()?;
    Ok((Shared { policy: Policy { serial, mode, roots, signer, lifetime_s }, cluster }, keys))
}

pub(super) fn config_map(published: &Published, old: Option<&ConfigMap>) -> ConfigMap {
    let Published { mode, serial, roots } = published;
    let data = [(ROOTS_KEY, pem_of(roots)), ("mode", mode.to_string()), ("serial", serial.to_string())];
    ConfigMap {
        metadata: metadata(ROOTS, old.map(|old| &old.metadata)),
        data: Some(data.into_iter().map(|(name, text)| (name.to_owned(), text)).collect()),
        ..ConfigMap::default()
    }
}

/// `None` if it is damaged. The members then write it again.
pub(super) fn read_config_map(map: &ConfigMap) -> Option<Published> {
    let data = map.data.as_ref()?;
    let roots = data.get(ROOTS_KEY).map_or(Ok(Vec::new()), |pem| Root::all_from_pem(pem)).ok()?;
    Some(Published { mode: mode_from(data.get("mode")?)?, serial: data.get("serial")?.parse().ok()?, roots })
}

pub(super) fn mode_from(text: &str) -> Option<SecurityMode> {
    serde_json::from_value(text.into()).ok()
}

#[cfg(test)]
mod tests {
    use cairn_identity::Authority;

    use super::*;

    #[test]
    fn both_objects_are_read_as_they_are_written_and_only_the_secret_has_keys() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::at(dir.path());
        let roots = vec![authority.create_root().unwrap(), authority.create_root().unwrap()];
        let keys: Keys = roots.iter().map(|root| (root.id.clone(), authority.private_key(&root.id).unwrap())).collect();
        let (mode, signer) = (SecurityMode::Permissive, roots[0].id.clone());
        let policy = Policy { serial: 4, mode, roots: roots.clone(), signer, lifetime_s: 60 };
        let shared = Shared { policy, cluster: Some(Uuid::from_u128(7)) };

        let mut written = secret(&shared, &keys, None);
        assert_eq!(read_secret(&written).unwrap(), (shared, keys));
        written.data.as_mut().unwrap().remove(&format!("{}.key", roots[1].id));
        assert!(read_secret(&written).unwrap_err().message.contains("is damaged: it has no"));

        let published = Published { mode, serial: 4, roots };
        let mut written = config_map(&published, None);
        assert!(!format!("{written:?}").contains("PRIVATE KEY"));
        assert_eq!(read_config_map(&written), Some(published));
        written.data.as_mut().unwrap().remove(ROOTS_KEY);
        assert_eq!(read_config_map(&written), Some(Published { mode, serial: 4, roots: Vec::new() }));
    }
}
