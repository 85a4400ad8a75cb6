//! The init container that gives a pod its certificate before the daemon starts. The daemon renews it, and enrols by itself
//! if security is enabled later.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairn_identity::{CREDENTIALS_ENV, Credentials, Identity};
use cairn_meta_client::renewal::{self, Enrolment};
use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::meta::StatusRequest;
use cairn_types::security::SecurityMode;
use clap::Args;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use rustix::fs::{MemfdFlags, memfd_create};

use super::objects::{self, MARK, ROOTS};
use super::plan::Published;
use super::{LastProblem, RETRY_PAUSE, request};
use crate::failure::{Code, Failure, Outcome};

/// Enough to pass over one member that does not answer.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Flags of `cairn pod-identity enrol`.
#[derive(Args)]
pub(crate) struct Enrol {
    /// The pod's node.
    node: String,
    /// Metadata members as host:port, separated by commas.
    #[arg(long, env = "CAIRN_META", value_delimiter = ',', required = true)]
    meta: Vec<String>,
    /// The pod's credential directory.
    #[arg(long, env = CREDENTIALS_ENV, value_name = "DIR")]
    credentials: PathBuf,
    /// The pod's projected service account token.
    #[arg(long, env = "CAIRN_ENROL_TOKEN", value_name = "FILE")]
    enrol_token: PathBuf,
    /// Always wait until a member accepts the result. For commands, which cannot enrol later as a daemon does.
    #[arg(long)]
    confirm: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Action {
    Keep,
    /// Remove a certificate that another cluster, or this node under another name, has left.
    Discard,
    Enrol,
}

pub(super) async fn run(flags: Enrol) -> Outcome {
    let maps = Api::<ConfigMap>::default_namespaced(Client::try_default().await?);
    let mut problem = LastProblem::default();
    loop {
        match attempt(&flags, &maps).await {
            Ok(outcome) => {
                println!("{outcome}");
                return Ok(());
            }
            Err(error) if problem.is_new(&error.message) => eprintln!("waiting for a certificate: {error}"),
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Says how the daemon will start.
async fn attempt(flags: &Enrol, maps: &Api<ConfigMap>) -> Result<String, Failure> {
    let credentials = Credentials::unloaded(&flags.credentials);
    let own = credentials.reload().ok().flatten();
    let published = match request(maps.get_opt(ROOTS)).await {
        Err(error) if own.is_some() => return Ok(format!("starting with the stored certificate: {error}")),
        read => read.map(|map| map.as_ref().and_then(objects::read_config_map)),
    };
    let Ok(Some(published)) = published else {
        // During an upgrade from a chart without the ConfigMap, the members may be the last to restart.
        if own.is_none() && call_member(&flags.meta, None).await.is_ok() {
            return Ok("the cluster requires no certificate".to_owned());
        }
        published?;
        return Err(Failure::new(
            Code::Unfinished,
            format!("no metadata member has written the ConfigMap {ROOTS} yet"),
        ));
    };
    match decide(own.as_deref(), &flags.node, &published) {
        Action::Keep => {}
        Action::Discard => discard(flags)?,
        Action::Enrol => match enrol(flags, &credentials, &published).await {
            Err(error) if published.mode == SecurityMode::Permissive && own.is_none() => {
                return Ok(format!("starting without a certificate, which permissive mode allows: {error}"));
            }
            enrolled => enrolled?,
        },
    }
    let credentials = Credentials::open(&flags.credentials)?;
    // Until a cluster has bootstrapped, the ConfigMap may be that of an earlier installation.
    if flags.confirm || matches!(request(maps.get_opt(MARK)).await, Ok(None)) {
        match call_member(&flags.meta, Some(Arc::clone(&credentials))).await {
            Err(error) if error.code() == tonic::Code::Unauthenticated => {
                enrol(flags, &credentials, &published).await?
            }
            answer => answer?,
        }
    }
    Ok(match credentials.current()? {
        Some(own) => format!("{} is enrolled", own.principal()),
        None => "security is off".to_owned(),
    })
}

fn decide(own: Option<&Identity>, node: &str, published: &Published) -> Action {
    // Either list of roots may be one step of a rotation behind the other.
    let fits = |own: &Identity| {
        own.principal().name() == node && own.policy.roots.iter().any(|root| published.roots.contains(root))
    };
    match published.mode {
        _ if own.is_some_and(fits) => Action::Keep,
        SecurityMode::Off => Action::Discard,
        _ => Action::Enrol,
    }
}

fn discard(flags: &Enrol) -> Outcome {
    match std::fs::remove_file(flags.credentials.join("cert.pem")) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(Failure::while_("cannot remove the certificate of an earlier cluster")),
    }
}

async fn enrol(flags: &Enrol, credentials: &Credentials, published: &Published) -> Outcome {
    let keep = || -> std::io::Result<File> {
        let mut file = File::from(memfd_create("roots", MemfdFlags::CLOEXEC)?);
        file.write_all(objects::pem_of(&published.roots).as_bytes()).map(|()| file)
    };
    let roots = keep().map_err(Failure::while_("cannot keep the root certificates in memory"))?;
    let enrolment =
        Enrolment { token: flags.enrol_token.clone(), roots: format!("/proc/self/fd/{}", roots.as_raw_fd()).into() };
    Ok(renewal::enrol(&flags.meta, credentials, &enrolment).await?)
}

/// Whether a member answers a caller with these credentials.
async fn call_member(members: &[String], credentials: Option<Arc<Credentials>>) -> Result<(), MetaError> {
    let client = MetaClient::with_credentials(members, credentials)?;
    let status = tokio::time::timeout(STATUS_TIMEOUT, client.status(StatusRequest::default())).await;
    status.map_err(|_| tonic::Status::unavailable("no member of a running cluster answers yet"))?.map(drop)
}

#[cfg(test)]
mod tests {
    use cairn_identity::Authority;

    use super::*;

    #[test]
    fn a_certificate_of_another_cluster_or_node_is_not_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (authority, own) = (Authority::at(&dir.path().join("ca")), dir.path().join("own"));
        let ours = authority.enrol_locally(&own, &"osd:a".parse().unwrap(), SecurityMode::Enforced).unwrap();
        let other = authority.create_root().unwrap();
        let own = Credentials::open(&own).unwrap().current().unwrap();
        let (own, enforced, off) = (own.as_deref(), SecurityMode::Enforced, SecurityMode::Off);
        let action = |own, node, mode, roots| decide(own, node, &Published { mode, serial: 1, roots });

        assert_eq!(action(own, "a", enforced, vec![ours.clone(), other.clone()]), Action::Keep);
        assert_eq!(action(own, "a", off, vec![ours.clone()]), Action::Keep, "the ConfigMap may be behind");
        assert_eq!(action(own, "b", enforced, vec![ours.clone()]), Action::Enrol);
        assert_eq!(action(own, "a", enforced, vec![other.clone()]), Action::Enrol);
        assert_eq!(action(own, "a", off, vec![other]), Action::Discard);
        assert_eq!(action(None, "a", enforced, vec![ours]), Action::Enrol);
    }
}
