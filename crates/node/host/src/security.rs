//! The storage credentials of one host: which roles it has, how they get their first certificates, and which of them the
//! supervisor keeps renewed. The orchestrator has its own CA ([`crate::pki`]).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairn_identity::{Credentials, Grant, IdentityError, Policy, Root, now_s};
use cairn_meta_client::{MetaClient, MetaError, policy_from, renewal};
use cairn_proto::meta::StatusRequest;
use cairn_types::security::{Principal, Role, SecurityMode};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::{Cluster, Layout};

/// Every role that a host can have. The member comes first, because the others are useless until it accepts TLS.
pub const HOST_ROLES: [Role; 6] =
    [Role::Meta, Role::Admin, Role::Osd, Role::Node, Role::CsiController, Role::ApiServer];

/// For a member to say whether it knows a leader, and for the service to sign. Both fit into one join request.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const SIGN_TIMEOUT: Duration = Duration::from_secs(8);

/// What a host is trusted with. Its join token decides that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Trust {
    /// It attaches the volumes that are published or granted to it.
    Node,
    /// It also runs OSDs, which are trusted with all data.
    Osd,
    /// It may do everything.
    #[default]
    Admin,
}

impl Trust {
    /// Whether the host may be a metadata member, run the control plane, and administer the cluster.
    #[must_use]
    pub fn is_admin(&self) -> bool {
        *self == Self::Admin
    }

    /// Whether the host may have a certificate of this role.
    #[must_use]
    pub fn allows(self, role: Role) -> bool {
        match self {
            Self::Node => role == Role::Node,
            Self::Osd => matches!(role, Role::Node | Role::Osd),
            Self::Admin => HOST_ROLES.contains(&role),
        }
    }

    /// The roles that such a host needs.
    pub(crate) fn roles(self, member: bool, control_plane: bool) -> Vec<Role> {
        let runs = |role: &Role| (member || *role != Role::Meta) && (control_plane || *role != Role::ApiServer);
        HOST_ROLES.into_iter().filter(|role| self.allows(*role)).filter(runs).collect()
    }
}

impl Cluster {
    /// The roles that this host needs certificates for.
    #[must_use]
    pub fn storage_roles(&self) -> Vec<Role> {
        let control_plane = self.orchestrator.as_ref().is_some_and(|orchestrator| orchestrator.control_plane);
        self.trust.roles(!self.own_members.is_empty(), control_plane)
    }
}

/// Whether a role's directory has a certificate, usable or not.
#[must_use]
pub fn is_enrolled(layout: &Layout, role: Role) -> bool {
    !matches!(Credentials::unloaded(&layout.credentials(role)).reload(), Ok(None))
}

/// The directory that the supervisor and the commands of this host use: the administrator's, unless the host has only a
/// node's.
#[must_use]
pub fn own_dir(layout: &Layout) -> PathBuf {
    let node_only = !is_enrolled(layout, Role::Admin) && is_enrolled(layout, Role::Node);
    layout.credentials(if node_only { Role::Node } else { Role::Admin })
}

/// The credentials in [`own_dir`].
#[must_use]
pub fn own(layout: &Layout) -> Arc<Credentials> {
    Credentials::unloaded(&own_dir(layout))
}

/// A client with this host's own credentials, whatever the environment names.
pub(crate) fn client(layout: &Layout, endpoints: &[String]) -> Result<MetaClient, MetaError> {
    MetaClient::with_credentials(endpoints, Some(own(layout)))
}

/// The cluster's mode, as this host last saw it.
///
/// # Errors
/// When its credentials are damaged.
pub fn mode(layout: &Layout) -> Result<SecurityMode, IdentityError> {
    Ok(own(layout).reload()?.map_or(SecurityMode::Off, |identity| identity.policy.mode))
}

/// A role of the host `node`.
///
/// # Errors
/// When a certificate cannot have that name.
pub fn principal(role: Role, node: &str) -> Result<Principal, IdentityError> {
    Principal::new(role, node).map_err(|error| IdentityError::Invalid(format!("{error}; choose another with --node")))
}

/// Enrols these roles with the CA of this host, which is created if there is none.
///
/// # Errors
/// When a file cannot be written.
pub fn enrol_locally(layout: &Layout, node: &str, roles: &[Role], mode: SecurityMode) -> Result<Root, IdentityError> {
    let authority = Credentials::unloaded(&layout.credentials(Role::Meta)).authority();
    let mut root = None;
    for role in roles {
        root = Some(authority.enrol_locally(&layout.credentials(*role), &principal(*role, node)?, mode)?);
    }
    Ok(root.expect("every host has a role"))
}

/// Prepares the first host of a new cluster. Call it before `cluster.json` is saved, so that an interruption cannot leave a
/// cluster without TLS.
///
/// # Errors
/// When a file cannot be written.
pub fn create(layout: &Layout, node: &str, control_plane: bool, mode: SecurityMode) -> Result<(), IdentityError> {
    // An interrupted attempt may have left them.
    HOST_ROLES.into_iter().chain([Role::BackupWorker]).try_for_each(|role| remove_dir(&layout.credentials(role)))?;
    match mode {
        SecurityMode::Off => Ok(()),
        _ => enrol_locally(layout, node, &Trust::Admin.roles(true, control_plane), mode).map(drop),
    }
}

/// Enrols this host under a new root, for a cluster that has lost the key of its CA. The mode becomes enforced: only
/// then does a quorum prove that the members accept the new root.
///
/// # Errors
/// When a file cannot be written.
pub fn replace_ca(layout: &Layout, cluster: &Cluster) -> Result<Root, IdentityError> {
    create(layout, &cluster.node, cluster.storage_roles().contains(&Role::ApiServer), SecurityMode::Enforced)?;
    let authority = Credentials::unloaded(&layout.credentials(Role::Meta)).authority();
    Ok(authority.roots()?.pop().expect("it was just created"))
}

pub(crate) fn remove_dir(dir: &Path) -> Result<(), IdentityError> {
    match std::fs::remove_dir_all(dir) {
        Err(cause) if cause.kind() != std::io::ErrorKind::NotFound => {
            Err(IdentityError::File { path: dir.to_owned(), cause })
        }
        _ => Ok(()),
    }
}

/// Signs public keys, and returns the certificates in their order, with the policy.
///
/// The metadata service signs if it has a leader. Otherwise this host's CA does, because the hosts that form the first
/// quorum, or restore one, have to join before it exists. Such a certificate has the epoch of the member's own, which
/// is renewed after each revocation. It is useless to a principal that is revoked and not reinstated.
pub(crate) async fn sign(
    layout: &Layout,
    cluster: &Cluster,
    keys: &[(Principal, &[u8])],
) -> Result<(Vec<String>, Policy), MetaError> {
    // During a migration only this host's member is sure to have TLS and the CA key.
    let own = cluster.members.iter().filter(|member| cluster.own_members.contains(&member.id));
    let own: Vec<String> = own.map(|member| member.address.clone()).collect();
    let client = client(layout, &if own.is_empty() { cluster.meta_endpoints() } else { own })?;
    let status = timeout(LEADER_TIMEOUT, client.status(StatusRequest::default())).await;
    if status.is_ok_and(|status| status.is_ok_and(|status| status.leader_id != 0)) {
        let late =
            |_| IdentityError::Invalid("the metadata service did not sign in time; repeat this command".to_owned());
        return timeout(SIGN_TIMEOUT, sign_remotely(&client, keys)).await.map_err(late)?;
    }
    Ok(sign_locally(layout, keys)?)
}

async fn sign_remotely(client: &MetaClient, keys: &[(Principal, &[u8])]) -> Result<(Vec<String>, Policy), MetaError> {
    let (mut certificates, mut policy) = (Vec::new(), None);
    for (principal, key) in keys {
        let reply = client.issue_certificate(principal, key).await?;
        certificates.push(reply.certificate);
        policy = reply.policy;
    }
    Ok((certificates, policy_from(&policy.unwrap_or_default())?))
}

fn sign_locally(layout: &Layout, keys: &[(Principal, &[u8])]) -> Result<(Vec<String>, Policy), IdentityError> {
    let member = Credentials::unloaded(&layout.credentials(Role::Meta));
    let no_member =
        "the metadata service has no leader, and the first host is not a member; start a majority of the members";
    let own = member.reload()?.ok_or_else(|| IdentityError::Invalid(no_member.to_owned()))?;
    let (policy, epoch) = (own.policy.clone(), own.certificate.caller.issued);
    let sign = |(principal, public_key): &(Principal, &[u8])| {
        let grant = Grant { principal, public_key, epoch, now_s: now_s(), lifetime_s: policy.lifetime_s };
        member.authority().sign(&policy.signer, &grant)
    };
    Ok((keys.iter().map(sign).collect::<Result<_, _>>()?, policy))
}

/// Gets the certificate of a host that becomes a metadata member after it has joined.
pub(crate) async fn ensure_member(layout: &Layout) -> Result<(), String> {
    if is_enrolled(layout, Role::Meta) || mode(layout).map_err(|error| error.to_string())? == SecurityMode::Off {
        return Ok(());
    }
    let cluster = Cluster::load(layout).map_err(|error| error.to_string())?.ok_or("cluster.json is missing")?;
    if !cluster.trust.is_admin() {
        return Err(
            "this host's join token does not allow a metadata member; remove it with `cairn meta remove`".into()
        );
    }
    let issue = async {
        let credentials = Credentials::unloaded(&layout.credentials(Role::Meta));
        let principal = principal(Role::Meta, &cluster.node)?;
        client(layout, &cluster.meta_endpoints())?.issue_into(&principal, &credentials).await
    };
    issue.await.map_err(|error| {
        format!(
            "it has no certificate in {}, and cannot get one: {error}; if no member has the CA key any more, run \
             `cairn security replace-ca` on the first host",
            layout.credentials(Role::Meta).display()
        )
    })
}

/// Renews the credentials that no daemon renews. One that is left behind would also hold up a CA rotation.
pub(crate) struct Renewals {
    own: Arc<Credentials>,
    /// The members' addresses and the directories that the tasks were started for.
    started: (Vec<String>, Vec<PathBuf>),
    tasks: JoinSet<std::convert::Infallible>,
}

impl Renewals {
    pub(crate) fn new(own: Arc<Credentials>) -> Self {
        Self { own, started: Default::default(), tasks: JoinSet::new() }
    }

    /// Follows a changed configuration.
    pub(crate) fn update(&mut self, layout: &Layout, cluster: &Cluster) {
        let idle = [(Role::Osd, cluster.disks.is_empty()), (Role::Meta, cluster.own_members.is_empty())];
        let idle = idle.into_iter().filter(|(role, idle)| *idle && cluster.trust.allows(*role));
        let wanted = (cluster.meta_endpoints(), idle.map(|(role, _)| layout.credentials(role)).collect());
        if self.started == wanted {
            return;
        }
        self.started = wanted;
        // Dropping the set ends its tasks.
        self.tasks = JoinSet::new();
        let (seeds, idle) = &self.started;
        for credentials in idle.iter().map(|dir| Credentials::unloaded(dir)).chain([Arc::clone(&self.own)]) {
            self.tasks.spawn(renewal::keep_renewed(seeds.clone(), credentials, None));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_admin_host_gets_more_than_its_own_daemons_need() {
        assert_eq!(Trust::Node.roles(true, true), [Role::Node]);
        assert_eq!(Trust::Osd.roles(true, true), [Role::Osd, Role::Node]);
        assert_eq!(Trust::Admin.roles(false, false), [Role::Admin, Role::Osd, Role::Node, Role::CsiController]);
        assert_eq!(Trust::Admin.roles(true, true), HOST_ROLES);
    }

    #[test]
    fn a_new_cluster_does_not_inherit_the_credentials_of_an_interrupted_attempt() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        create(&layout, "a", false, SecurityMode::Enforced).unwrap();
        assert_eq!(mode(&layout).unwrap(), SecurityMode::Enforced);
        assert_eq!(own(&layout).reload().unwrap().unwrap().principal().to_string(), "admin:a");
        remove_dir(&layout.credentials(Role::Admin)).unwrap();
        assert_eq!(own_dir(&layout), layout.credentials(Role::Node));
        create(&layout, "a", false, SecurityMode::Off).unwrap();
        assert!(HOST_ROLES.iter().all(|role| !is_enrolled(&layout, *role)));
    }
}
