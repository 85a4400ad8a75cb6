//! A metadata member's side of the Secret and the ConfigMap, and its two credential directories. `plan` decides.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairn_identity::{Authority, Credentials, DEFAULT_LIFETIME_S, Grant, Identity, Policy, now_s};
use cairn_meta::disk::MemberFile;
use cairn_meta_client::renewal::is_renewal_due;
use cairn_types::Epoch;
use cairn_types::security::{Principal, Role, SecurityMode};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::PostParams;
use kube::{Api, Client, Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::objects::{self, Keys, MARK, ROOTS, SECRET};
use super::plan::{Shared, State, Step};
use super::{LastProblem, MEMBER_ENV, RETRY_PAUSE, loan, request};
use crate::failure::{Code, Failure, Outcome};

/// The chart's `security.mode`.
const MODE_ENV: &str = "CAIRN_POD_SECURITY";
/// How often a member checks that the objects still exist. A change of its policy is written at once.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// More steps in a row mean that two members undo each other's.
const MAX_STEPS: usize = 8;

pub(super) struct Member {
    name: String,
    data: PathBuf,
    configured: SecurityMode,
    meta: Arc<Credentials>,
    pub(super) admin: Arc<Credentials>,
}

/// The pod's name, and the directory with its credentials.
pub(super) fn pod_directory() -> Result<(String, PathBuf), Failure> {
    let dir = PathBuf::from(std::env::var_os(MEMBER_ENV).unwrap_or_default());
    let missing = || Failure::new(Code::Failed, format!("{MEMBER_ENV} is not set; run this in a pod of cairn-meta"));
    Ok((dir.file_name().ok_or_else(missing)?.to_string_lossy().into_owned(), dir))
}

/// Enrols a directory with a certificate that the member signs itself.
pub(super) fn sign_into(
    member: &Credentials,
    target: &Credentials,
    (role, name): (Role, &str),
    policy: &Policy,
    lifetime_s: u64,
) -> Outcome {
    let principal = Principal::new(role, name).map_err(Failure::while_("cannot sign a certificate"))?;
    // Without the metadata service, this is the newest epoch that is known.
    let epoch = member.reload().ok().flatten().map_or(Epoch(0), |own| own.certificate.caller.issued);
    let key = target.key()?;
    let grant = Grant { principal: &principal, public_key: key.public_key(), epoch, now_s: now_s(), lifetime_s };
    Ok(target.enrol(&member.authority().sign(&policy.signer, &grant)?, policy)?)
}

/// Whether a credential that a member has signed is still as current as this member's own.
pub(super) fn follows(signed: &Identity, own: &Identity) -> bool {
    let shares_root = signed.policy.roots.iter().any(|root| own.policy.roots.contains(root));
    // A certificate from before a revocation stays invalid when its principal is reinstated.
    let is_recent = signed.certificate.caller.issued >= own.certificate.caller.issued && !is_renewal_due(signed);
    (signed.policy.serial > own.policy.serial && shares_root) || (signed.policy == own.policy && is_recent)
}

impl Member {
    pub(super) fn of_pod(data: &Path) -> Result<Self, Failure> {
        let (name, dir) = pod_directory()?;
        let configured = std::env::var(MODE_ENV).ok().and_then(|mode| objects::mode_from(&mode));
        let invalid = || Failure::new(Code::Failed, format!("{MODE_ENV} must be `enforced` or `off`"));
        let [meta, admin] = [Role::Meta, Role::Admin].map(|role| Credentials::unloaded(&dir.join(role.as_str())));
        Ok(Self { name, data: data.to_owned(), configured: configured.ok_or_else(invalid)?, meta, admin })
    }

    /// With the credentials of the running member, whose changes are then seen at once.
    pub(super) fn using(self, meta: Arc<Credentials>) -> Self {
        Self { meta, ..self }
    }

    /// The init container. A member that has its data and its credentials starts without the API server.
    pub(super) async fn prepare(&self, client: Client) -> Outcome {
        let (mut problem, namespace) = (LastProblem::default(), client.default_namespace());
        loop {
            let can_start = self.own_policy().is_some() && has_data(&self.data);
            match self.reconcile(&client, true).await {
                Ok((Step::CaMissing, _)) => return Err(Failure::new(Code::Failed, ca_missing(namespace))),
                Ok((Step::OtherCluster, _)) if !can_start => {
                    return Err(Failure::new(Code::Failed, self.other_cluster()));
                }
                Ok(_) => break,
                Err(error) if can_start => {
                    eprintln!("starting with the stored credentials: {error}");
                    break;
                }
                Err(error) if problem.is_new(&error.message) => eprintln!("waiting for the storage CA: {error}"),
                Err(_) => {}
            }
            sleep(RETRY_PAUSE).await;
        }
        if let Err(error) = self.update_admin() {
            eprintln!("the admin credential is not renewed yet: {error}");
        }
        println!("meta:{} is enrolled; security is {}", self.name, self.meta.mode());
        Ok(())
    }

    pub(super) async fn keep_objects_current(self: Arc<Self>, client: Client) -> Infallible {
        let (mut changes, mut problem) = (self.meta.changes(), LastProblem::default());
        let mut cluster_existed = false;
        loop {
            changes.mark_unchanged();
            // An administrator may confirm that the cluster for which this member waits is gone. A new one begins then.
            let result = self.reconcile(&client, cluster_existed && !has_data(&self.data)).await;
            let error = match result {
                Ok((Step::CaMissing, _)) => ca_missing(client.default_namespace()),
                Ok((Step::OtherCluster, _)) => self.other_cluster(),
                Ok((_, cluster_exists)) => {
                    cluster_existed = cluster_exists;
                    String::new()
                }
                Err(error) => error.message,
            };
            if problem.is_new(&error) && !error.is_empty() {
                tracing::warn!(error, "cannot update the Secret and the ConfigMap of the storage CA; retrying");
            }
            let is_settled = error.is_empty() && has_data(&self.data) && self.own_keys().is_some();
            let _ = timeout(if is_settled { CHECK_INTERVAL } else { RETRY_PAUSE }, changes.changed()).await;
        }
    }

    /// The admin credential follows the member's. So it also works when security was just enabled, and without a quorum.
    pub(super) async fn keep_admin_current(self: Arc<Self>) -> Infallible {
        let (mut changes, mut problem) = (self.meta.changes(), LastProblem::default());
        loop {
            changes.mark_unchanged();
            let error = self.update_admin().err().map(|error| error.message).unwrap_or_default();
            if problem.is_new(&error) && !error.is_empty() {
                tracing::warn!(error, "cannot renew this pod's admin credential; retrying");
            }
            let _ = timeout(if error.is_empty() { CHECK_INTERVAL } else { RETRY_PAUSE }, changes.changed()).await;
        }
    }

    fn update_admin(&self) -> Outcome {
        let Some(own) = self.meta.reload()? else { return Ok(()) };
        let policy = &own.policy;
        if self.admin.reload().ok().flatten().is_some_and(|admin| follows(&admin, &own)) {
            return Ok(());
        }
        sign_into(&self.meta, &self.admin, (Role::Admin, &self.name), policy, policy.lifetime_s)
    }

    /// Damaged credentials count as none, and are replaced.
    fn own_policy(&self) -> Option<Policy> {
        Some(self.meta.reload().ok()??.policy.clone())
    }

    fn own_keys(&self) -> Option<Keys> {
        let key = |id: String| self.meta.authority().private_key(&id).ok().map(|key| (id, key));
        self.own_policy()?.roots.into_iter().map(|root| key(root.id)).collect()
    }

    /// Takes steps until none is left. Returns the last decision, and whether there is a sign of an existing cluster.
    async fn reconcile(&self, client: &Client, is_starting: bool) -> Result<(Step, bool), Failure> {
        let secrets = Api::<Secret>::default_namespaced(client.clone());
        let maps = Api::<ConfigMap>::default_namespaced(client.clone());
        for _ in 0..MAX_STEPS {
            // The ConfigMap is read first, so that it is never replaced with an older Secret's contents.
            let map = request(maps.get_opt(ROOTS)).await?;
            let secret = request(secrets.get_opt(SECRET)).await?;
            let (shared, shared_keys) = secret.as_ref().map(objects::read_secret).transpose()?.unzip();
            let cluster_exists = has_any_member(&self.data) || request(maps.get_opt(MARK)).await?.is_some();
            let file = MemberFile::load(&self.data).ok().flatten().filter(is_live);
            let (own, own_keys) = (self.own_policy(), self.own_keys());
            let state = State {
                configured: self.configured,
                is_starting,
                cluster_exists,
                has_data: has_data(&self.data),
                cluster: file.map(|file| file.cluster).filter(|cluster| !cluster.is_nil()),
                own,
                has_keys: own_keys.is_some(),
                shared,
                published: map.as_ref().and_then(objects::read_config_map),
            };
            let (policy, keys) = match (state.next_step(), &state.own, &state.shared) {
                (Step::Create(mode), ..) => new_ca(mode)?,
                (Step::Publish, Some(own), _) => (own.clone(), own_keys.unwrap_or_default()),
                (Step::Adopt, _, Some(shared)) => {
                    self.adopt(&shared.policy, &shared_keys.unwrap_or_default())?;
                    continue;
                }
                (Step::Done, _, Some(shared)) => {
                    let wanted = state.to_publish(shared);
                    let is_current = state.published.as_ref() == Some(&wanted);
                    if is_current || write(&maps, &objects::config_map(&wanted, map.as_ref())).await? {
                        return Ok((Step::Done, cluster_exists));
                    }
                    continue;
                }
                (step, ..) => return Ok((step, cluster_exists)),
            };
            let shared = Shared { policy, cluster: state.cluster };
            if write(&secrets, &objects::secret(&shared, &keys, secret.as_ref())).await? {
                tracing::info!(serial = shared.policy.serial, mode = %shared.policy.mode, "wrote the storage CA's Secret");
            }
        }
        Err(Failure::new(Code::Failed, format!("other metadata members keep changing the Secret {SECRET}")))
    }

    fn adopt(&self, policy: &Policy, keys: &Keys) -> Outcome {
        let authority = self.meta.authority();
        for root in &policy.roots {
            authority.store(root, &keys[&root.id])?;
        }
        sign_into(&self.meta, &self.meta, (Role::Meta, &self.name), policy, policy.lifetime_s)?;
        tracing::info!(serial = policy.serial, mode = %policy.mode, "enrolled this member from the storage CA's Secret");
        let mut others = authority.roots()?.into_iter().filter(|root| !keys.contains_key(&root.id));
        Ok(others.try_for_each(|root| authority.remove(&root))?)
    }

    fn other_cluster(&self) -> String {
        format!(
            "the Secret {SECRET} belongs to another cluster than {}; move that directory away if it is left from an earlier \
             installation, or else delete the Secret",
            self.data.display()
        )
    }
}

fn ca_missing(namespace: &str) -> String {
    format!(
        "this cluster has a storage CA, but the Secret {SECRET} is missing and this member has no copy of the key; start a \
         member that has its directory, which writes the Secret again, or restore the Secret; if the key is permanently \
         gone, ask for a new CA: kubectl -n {namespace} patch configmap {ROOTS} -p '{{\"data\": {{\"ca.pem\": null}}}}'"
    )
}

/// The key exists only in memory until it is in the Secret, because another member may win the race.
fn new_ca(mode: SecurityMode) -> Result<(Policy, Keys), Failure> {
    let scratch = loan::scratch_dir()?;
    let authority = Authority::at(scratch.path());
    let root = authority.create_root()?;
    let keys = [(root.id.clone(), authority.private_key(&root.id)?)].into();
    Ok((Policy { serial: 0, mode, signer: root.id.clone(), roots: vec![root], lifetime_s: DEFAULT_LIFETIME_S }, keys))
}

/// Creates or replaces an object. `false`: another member has written it since it was read.
pub(super) async fn write<K>(api: &Api<K>, object: &K) -> Result<bool, Failure>
where
    K: Resource + Clone + Serialize + DeserializeOwned + std::fmt::Debug,
{
    let call = async {
        let written = match object.resource_version() {
            Some(_) => api.replace(&object.name_any(), &PostParams::default(), object).await,
            None => api.create(&PostParams::default(), object).await,
        };
        match written {
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
            other => other.map(|_| true),
        }
    };
    request(call).await
}

fn is_live(file: &MemberFile) -> bool {
    !file.removed && !file.lost_memory
}

/// Whether this is the directory of a member. One that cannot be read counts: it shows that a cluster exists.
fn has_data(dir: &Path) -> bool {
    MemberFile::load(dir).map_or(true, |file| file.as_ref().is_some_and(is_live))
}

/// Whether this directory, or one beside it, is a member's.
fn has_any_member(dir: &Path) -> bool {
    let siblings = dir.parent().and_then(|folder| std::fs::read_dir(folder).ok()).into_iter().flatten().flatten();
    let mut members = siblings.filter(|entry| entry.file_name().to_string_lossy().starts_with("cairn-meta-"));
    members.any(|entry| entry.path().is_dir() && has_data(&entry.path()))
}
