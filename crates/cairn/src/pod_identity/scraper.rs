//! Keeps a viewer credential for Prometheus in a Secret. The chart creates that Secret, empty, if monitoring is enabled.

use std::convert::Infallible;
use std::sync::Arc;

use cairn_identity::Credentials;
use cairn_types::security::Role;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use tokio::time::timeout;

use super::loan::Loan;
use super::member::{CHECK_INTERVAL, follows, write};
use super::{LastProblem, request};
use crate::failure::{Failure, Outcome};

const SECRET: &str = "cairn-prometheus";
/// The name of the credential's principal.
const NAME: &str = "prometheus";
const POD_MONITOR: &str = "cairn";
/// On the PodMonitor: the resource version of the Secret.
const VERSION_ANNOTATION: &str = "cairn.dev/credential-version";

/// Every member runs this. It needs no quorum, so Prometheus can still scrape during a long outage.
pub(super) async fn keep_current(member: Arc<Credentials>, client: Client) -> Infallible {
    let (mut changes, mut problem) = (member.changes(), LastProblem::default());
    loop {
        changes.mark_unchanged();
        let error = update(&member, &client).await.err().map(|error| error.message).unwrap_or_default();
        if problem.is_new(&error) && !error.is_empty() {
            tracing::warn!(error, secret = SECRET, "cannot update the credential for Prometheus; retrying");
        }
        let _ = timeout(CHECK_INTERVAL, changes.changed()).await;
    }
}

async fn update(member: &Credentials, client: &Client) -> Outcome {
    let secrets = Api::<Secret>::default_namespaced(client.clone());
    let Some(mut secret) = request(secrets.get_opt(SECRET)).await? else { return Ok(()) };
    if let Some(renewed) = renewed(member, secret.clone())? {
        // After a conflict, the next round checks what the other member has written.
        write(&secrets, &renewed).await?;
        secret = request(secrets.get(SECRET)).await?;
    }
    request(notify_operator(client, &secret.resource_version().unwrap_or_default())).await
}

/// By default, the Prometheus Operator watches no Secret outside Prometheus' namespace. It reads this one again only when
/// the PodMonitor changes, so it would keep the empty Secret, or a certificate that expires.
async fn notify_operator(client: &Client, version: &str) -> kube::Result<()> {
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("monitoring.coreos.com", "v1", "PodMonitor"));
    let monitors = Api::<DynamicObject>::default_namespaced_with(client.clone(), &kind);
    let monitor = match monitors.get(POD_MONITOR).await {
        // Not `get_opt`: without the CRD, the answer is plain text.
        Err(kube::Error::Api(status)) if status.code == 404 => return Ok(()),
        other => other?,
    };
    if monitor.annotations().get(VERSION_ANNOTATION).is_none_or(|known| known != version) {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {VERSION_ANNOTATION: version}}}));
        monitors.patch(POD_MONITOR, &PatchParams::default(), &patch).await?;
    }
    Ok(())
}

/// The Secret with a new key and certificate. `None` if it needs none, or security is off.
fn renewed(member: &Credentials, mut secret: Secret) -> Result<Option<Secret>, Failure> {
    let Some(own) = member.current()? else { return Ok(None) };
    let data = secret.data.get_or_insert_default();
    let files = data.iter().map(|(name, bytes)| (name.clone(), String::from_utf8_lossy(&bytes.0).into_owned()));
    let stored = Loan::from_files(files.collect()).and_then(|loan| loan.load().ok()?.reload().ok()?);
    if stored.is_some_and(|stored| follows(&stored, &own)) {
        return Ok(None);
    }
    let loan = Loan::sign(member, (Role::Viewer, NAME), &own.policy, own.policy.lifetime_s)?;
    data.extend(loan.into_files().into_iter().map(|(name, text)| (name, ByteString(text.into_bytes()))));
    Ok(Some(secret))
}

#[cfg(test)]
mod tests {
    use cairn_identity::{Certificate, Policy};
    use cairn_types::security::SecurityMode;

    use super::*;

    #[test]
    fn the_secret_is_written_when_it_is_empty_damaged_behind_or_of_another_cluster() {
        let (dir, other_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let enrolled = |dir: &std::path::Path, mode| {
            let member = Credentials::unloaded(dir);
            member.authority().enrol_locally(dir, &"meta:m".parse().unwrap(), mode).unwrap();
            member
        };
        let renew = |member: &Credentials, secret: &Secret| renewed(member, secret.clone()).unwrap();
        assert!(renew(&enrolled(dir.path(), SecurityMode::Off), &Secret::default()).is_none());

        let member = enrolled(dir.path(), SecurityMode::Enforced);
        let mut secret = renew(&member, &Secret::default()).unwrap();
        let certificate = String::from_utf8(secret.data.as_ref().unwrap()["cert.pem"].0.clone()).unwrap();
        assert_eq!(Certificate::from_pem(&certificate).unwrap().caller.principal.to_string(), "viewer:prometheus");
        assert!(renew(&member, &secret).is_none());
        assert!(renew(&enrolled(other_dir.path(), SecurityMode::Enforced), &secret).is_some());

        member.store_policy(&Policy { serial: 5, ..member.current().unwrap().unwrap().policy.clone() }).unwrap();
        secret = renew(&member, &secret).unwrap();
        assert!(renew(&member, &secret).is_none());
        secret.data.as_mut().unwrap().insert("key.pem".to_owned(), ByteString(vec![0xff]));
        assert!(renew(&member, &secret).is_some());
    }
}
