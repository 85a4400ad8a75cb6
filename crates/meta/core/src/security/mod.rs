//! The security policy: the mode, the roots, the known credentials and the revocations. Its records exist only once
//! security is enabled, so a cluster that is off has the same state as before cluster version 6.

mod rotation;
mod tenants;

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::meta::change_security_request::Change;
use cairn_proto::meta::{
    self, ChangeSecurityReply, ChangeSecurityRequest, Credential, ErrorCode, Principals, RecordCredential, Root,
    SecurityPolicy, SecurityRecord, SecurityStatus,
};
use cairn_types::VolumeId;
use cairn_types::security::{Principal, Revocation, Role, SecurityMode};

use crate::machine::{ApplyCtx, Machine};
use crate::refusal::{Corrupt, Outcome, Refusal};
use crate::state::StateRead;
use crate::volume::{name_principal, principal_of};
use crate::{keys, record};

/// The lifetime of certificates after `enable`: 30 days.
const DEFAULT_LIFETIME_S: u64 = 30 * 86_400;
const LIFETIMES_S: std::ops::RangeInclusive<u64> = 60..=366 * 86_400;
/// The most credentials that are remembered. Beyond it, the one that expires first is forgotten.
const MAX_CREDENTIALS: usize = 65_536;
/// The most revocations. They are part of the map, and are never removed.
const MAX_REVOCATIONS: usize = 4096;
/// The longest root certificate, in bytes.
const MAX_ROOT_LEN: usize = 4096;
/// The most processes that a refusal names.
const NAMED: usize = 8;

/// The security records, cached.
#[derive(Clone, Debug, Default)]
pub(crate) struct SecurityState {
    pub(crate) record: SecurityRecord,
    credentials: BTreeMap<String, Credential>,
    /// The owner and the size of each volume that has an owner, by data id.
    pub(crate) owned: BTreeMap<VolumeId, (String, u64)>,
}

impl SecurityState {
    pub(crate) fn open(state: &dyn StateRead) -> Result<Self, Corrupt> {
        let mut security = Self { record: record::load(state, keys::SECURITY)?.unwrap_or_default(), ..Self::default() };
        record::each(state, keys::CREDENTIALS, keys::CREDENTIALS, &mut |_, credential: Credential| {
            security.credentials.insert(credential.principal.clone(), credential);
            Ok(true)
        })?;
        Ok(security)
    }
}

pub(crate) fn parse(principal: &str) -> Result<Principal, Refusal> {
    principal.parse().map_err(|error| Refusal::invalid(format!("{error}")))
}

fn check_root(root: &Root) -> Result<(), Refusal> {
    match root.id.len() == 16 && !root.certificate.is_empty() && root.certificate.len() <= MAX_ROOT_LEN {
        true => Ok(()),
        false => Err(Refusal::invalid(format!("a root needs an id and a certificate of at most {MAX_ROOT_LEN} bytes"))),
    }
}

/// The refusal of a step that other processes are not ready for.
#[must_use]
pub fn not_ready(step: &str, waiting_for: &[String]) -> Refusal {
    let more = waiting_for.len().saturating_sub(NAMED);
    let rest = if more == 0 { String::new() } else { format!("; and {more} more") };
    let named = waiting_for[..waiting_for.len() - more].join("; ");
    Refusal::new(ErrorCode::Conflict, format!("cannot {step} yet: {named}{rest}"))
        .remedy("`cairn security status` lists them; --force goes on, and cuts them off")
}

impl Machine {
    /// The policy; `None` while security is off.
    #[must_use]
    pub fn security_policy(&self) -> Option<&SecurityPolicy> {
        self.security.record.policy.as_ref()
    }

    /// Whether this command would change nothing, so that it need not be proposed.
    #[must_use]
    pub fn has_recorded(&self, request: &RecordCredential) -> bool {
        let Some(credential) = &request.credential else { return true };
        let known = self.security.credentials.get(&credential.principal);
        let member = self.security.record.members.get(&request.member);
        // A certificate that has only been issued does not replace one that a daemon uses.
        let same = |known: &Credential| *known == Credential { transient: known.transient, ..credential.clone() };
        known.is_some_and(|known| same(known) || credential.policy_serial == 0)
            && (request.member == 0 || member == Some(&credential.policy_serial))
    }

    /// Everything that `cairn security status` shows.
    ///
    /// # Errors
    /// When a record cannot be read.
    pub fn security_status(&self, state: &dyn StateRead, now_s: u64) -> Outcome<SecurityStatus> {
        let waiting_for = match self.map.security.mode {
            _ if self.is_rotating() => self.behind_rotation(now_s),
            SecurityMode::Permissive => self.not_enrolled(state)?,
            _ => Vec::new(),
        };
        Ok(SecurityStatus {
            policy: Some(self.policy()),
            credentials: self.security.credentials.values().cloned().collect(),
            revoked: meta::MapSecurity::from(&self.map.security).revoked,
            tenants: self.tenants(),
            waiting_for,
            restored_at_s: self.security.record.restored_at_s,
        })
    }

    fn policy(&self) -> SecurityPolicy {
        self.security_policy().cloned().unwrap_or_default()
    }

    fn security_reply(&self) -> ChangeSecurityReply {
        ChangeSecurityReply { policy: Some(self.policy()), epoch: self.map.epoch.0, ..ChangeSecurityReply::default() }
    }

    pub(crate) fn write_security(&mut self, ctx: &mut ApplyCtx<'_>) {
        let map = Some((&self.map.security).into());
        ctx.touched.settings |= self.security.record.map != map;
        self.security.record.map = map;
        record::store(&mut ctx.state, keys::SECURITY.to_vec(), &self.security.record);
    }

    /// Stores a policy under the next serial. Every change starts an epoch, which is how members notice it.
    fn set_policy(&mut self, ctx: &mut ApplyCtx<'_>, mut policy: SecurityPolicy) -> Outcome<()> {
        let (before, was_off) = (self.policy(), self.map.security.is_off());
        policy.serial = policy.serial.max(before.serial) + 1;
        if (&policy.roots, &policy.signer) != (&before.roots, &before.signer) {
            self.security.record.roots_serial = policy.serial;
            self.security.record.roots_changed_at_s = ctx.now_s;
        }
        let security = &mut self.map.security;
        security.mode = policy.security_mode();
        security.retired_roots.extend(before.roots.into_iter().map(|root| root.id));
        security.retired_roots.retain(|id| policy.roots.iter().all(|root| root.id != *id));
        if security.mode == SecurityMode::Enforced {
            security.tls_hosts.clear();
        }
        self.security.record.policy = Some(policy);
        self.write_security(ctx);
        ctx.touched.settings = true;
        if was_off {
            // The fences gain their principals.
            for id in self.map.volumes.keys().copied().collect::<Vec<_>>() {
                if let Some(mut volume) = record::volume(&ctx.state, id)? {
                    volume.volume.iter_mut().flat_map(|volume| &mut volume.attachments).for_each(name_principal);
                    self.write_volume(ctx, &volume);
                }
            }
        }
        Ok(())
    }

    /// Takes over the policy of the members' credential directories.
    pub(crate) fn adopt_policy(&mut self, ctx: &mut ApplyCtx<'_>, mut policy: SecurityPolicy) -> Outcome<()> {
        policy.roots.iter().try_for_each(check_root)?;
        if policy.security_mode() == SecurityMode::Off || policy.roots.iter().all(|root| root.id != policy.signer) {
            return Err(Refusal::invalid("a security policy needs a mode, and a root that signs").into());
        }
        if policy.serial > self.policy().serial {
            self.security.record.restored_at_s = ctx.now_s;
        }
        if policy.serial == 0 {
            // The CA is new, so no certificate from before a revocation is valid any more.
            self.map.security.revoked.retain(|_, revoked| !revoked.reinstated);
        }
        policy.mode = policy.mode.max(self.policy().mode);
        self.set_policy(ctx, policy)
    }

    pub(crate) fn change_security(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: ChangeSecurityRequest,
    ) -> Outcome<ChangeSecurityReply> {
        let change =
            request.change.ok_or_else(|| Refusal::invalid("the request names no change of the security policy"))?;
        if !matches!(change, Change::Enable(_)) {
            self.check_enabled()?;
        }
        match change {
            Change::Enable(root) => self.enable(ctx, root)?,
            Change::Enforce(_) => self.enforce(ctx, request.force)?,
            Change::Revoke(principals) => return self.revoke(ctx, &principals),
            Change::Reinstate(principals) => self.reinstate(ctx, &principals)?,
            Change::SetLifetimeS(lifetime_s) if !LIFETIMES_S.contains(&lifetime_s) => {
                let message = format!("a certificate cannot have a lifetime of {lifetime_s} s");
                return Err(Refusal::invalid(message).remedy("use 60 s to 366 days").into());
            }
            Change::SetLifetimeS(lifetime_s) => self.set_policy(ctx, SecurityPolicy { lifetime_s, ..self.policy() })?,
            Change::BeginRotation(root) => self.begin_rotation(ctx, root, request.force)?,
            Change::AdvanceRotation(signer) => self.advance_rotation(ctx, &signer, request.force)?,
            Change::SetTenant(tenant) => self.set_tenant(ctx, tenant)?,
            Change::RemoveTenant(name) => self.remove_tenant(ctx, &name)?,
            Change::SetOwner(request) => self.set_owner(ctx, &request)?,
        }
        Ok(self.security_reply())
    }

    /// # Errors
    /// While security is off.
    pub fn check_enabled(&self) -> Result<(), Refusal> {
        match self.map.security.is_off() {
            true => Err(Refusal::precondition("security is off in this cluster").remedy("run `cairn security enable`")),
            false => Ok(()),
        }
    }

    /// # Errors
    /// When the principal is revoked and not reinstated.
    pub fn check_not_revoked(&self, principal: &Principal) -> Result<(), Refusal> {
        if self.map.security.revoked.get(principal).is_none_or(|revoked| revoked.reinstated) {
            return Ok(());
        }
        Err(Refusal::new(ErrorCode::PermissionDenied, format!("{principal} is revoked"))
            .remedy(format!("an administrator can undo that with `cairn security reinstate {principal}`")))
    }

    fn enable(&mut self, ctx: &mut ApplyCtx<'_>, root: Root) -> Outcome<()> {
        check_root(&root)?;
        if let Some(policy) = self.security_policy() {
            if policy.roots.iter().any(|known| known.id == root.id) {
                return Ok(());
            }
            let message = format!("security is enabled already, with the storage CA {}", policy.signer);
            return Err(Refusal::precondition(message).remedy("enrol this host with `cairn security enrol`").into());
        }
        let (mode, signer) = (meta::SecurityMode::Permissive.into(), root.id.clone());
        self.set_policy(
            ctx,
            SecurityPolicy { serial: 0, mode, roots: vec![root], signer, lifetime_s: DEFAULT_LIFETIME_S },
        )
    }

    fn enforce(&mut self, ctx: &mut ApplyCtx<'_>, force: bool) -> Outcome<()> {
        if self.map.security.mode == SecurityMode::Enforced {
            return Ok(());
        }
        let waiting_for = self.not_enrolled(&ctx.state)?;
        if !force && !waiting_for.is_empty() {
            return Err(not_ready("enforce TLS", &waiting_for).into());
        }
        self.set_policy(ctx, SecurityPolicy { mode: meta::SecurityMode::Enforced.into(), ..self.policy() })
    }

    /// The members, OSDs and attachments that enforcing TLS would cut off.
    fn not_enrolled(&self, state: &dyn StateRead) -> Outcome<Vec<String>> {
        let in_use = |principal: &str| self.security.credentials.get(principal).is_some_and(|c| c.policy_serial > 0);
        let members = self.members.members.iter().filter(|m| !self.security.record.members.contains_key(&m.id));
        let mut all: BTreeSet<String> = members
            .map(|member| format!("metadata member {} ({}) is not enrolled", member.id, member.address))
            .collect();
        let hosts = self.map.osds.values().filter(|osd| osd.up).map(|osd| &osd.location.host);
        let hosts = hosts.filter(|host| !in_use(&format!("{}:{host}", Role::Osd)));
        all.extend(hosts.map(|host| format!("the OSDs of host `{host}` are not enrolled")));
        for id in self.held() {
            let volume = record::volume(state, id)?.unwrap_or_default().volume.unwrap_or_default();
            all.extend(volume.attachments.iter().filter_map(|attachment| match principal_of(attachment) {
                None => {
                    Some(format!("`{}` has volume `{}` attached without a certificate", attachment.node, volume.name))
                }
                Some(node) if node.role() == Role::Node && !in_use(&node.to_string()) => {
                    Some(format!("node `{}` is not enrolled", node.name()))
                }
                Some(_) => None,
            }));
        }
        Ok(all.into_iter().collect())
    }

    fn revoke(&mut self, ctx: &mut ApplyCtx<'_>, request: &Principals) -> Outcome<ChangeSecurityReply> {
        let principals = request.principals.iter().map(|text| parse(text)).collect::<Result<BTreeSet<_>, _>>()?;
        if principals.is_empty() {
            return Err(Refusal::invalid("the request names no principal").into());
        }
        let new = principals.iter().filter(|principal| !self.map.security.revoked.contains_key(principal)).count();
        if self.map.security.revoked.len() + new > MAX_REVOCATIONS {
            let message = format!("a cluster holds at most {MAX_REVOCATIONS} revocations");
            return Err(Refusal::new(ErrorCode::QuotaExceeded, message)
                .remedy("rotate the CA with --force instead")
                .into());
        }
        let epoch = self.coming_epoch();
        for principal in &principals {
            self.map.security.revoked.insert(principal.clone(), Revocation { epoch, reinstated: false });
            self.security.credentials.remove(&principal.to_string());
            ctx.state.delete(keys::credential(&principal.to_string()));
        }
        self.write_security(ctx);
        let (mut pools, mut detached) = (BTreeSet::new(), 0);
        for id in self.held() {
            // Read volumes one by one: aborting a group snapshot changes other volumes.
            let mut record = record::volume(&ctx.state, id)?.unwrap_or_default();
            let volume = record.volume.get_or_insert_default();
            let before = volume.attachments.len();
            volume.attachments.retain(|attachment| principal_of(attachment).is_none_or(|p| !principals.contains(&p)));
            if volume.attachments.len() < before {
                detached += (before - volume.attachments.len()) as u32;
                pools.insert(volume.pool);
                self.write_attachments(ctx, &record)?;
            }
        }
        let fenced_pools = pools.into_iter().collect();
        Ok(ChangeSecurityReply { epoch: epoch.0, fenced_pools, detached, ..self.security_reply() })
    }

    /// Principals that are not revoked are ignored.
    fn reinstate(&mut self, ctx: &mut ApplyCtx<'_>, request: &Principals) -> Outcome<()> {
        for principal in request.principals.iter().map(|text| parse(text)).collect::<Result<Vec<_>, _>>()? {
            match principal.role() {
                // A member signs its own certificate, before it can learn the epoch. Only a CA rotation voids its old ones.
                Role::Meta => self.map.security.revoked.retain(|revoked, _| *revoked != principal),
                _ => drop(self.map.security.revoked.entry(principal).and_modify(|revoked| revoked.reinstated = true)),
            }
        }
        self.write_security(ctx);
        Ok(())
    }

    pub(crate) fn record_credential(&mut self, ctx: &mut ApplyCtx<'_>, request: RecordCredential) -> Outcome<()> {
        self.check_enabled()?;
        if self.has_recorded(&request) {
            return Ok(());
        }
        let mut credential = request.credential.unwrap_or_default();
        credential.transient |=
            self.security.credentials.get(&credential.principal).is_some_and(|known| known.transient);
        let principal = parse(&credential.principal)?;
        self.check_not_revoked(&principal)?;
        if request.member != 0 {
            let members = &self.members.members;
            self.security.record.members.retain(|id, _| members.iter().any(|member| member.id == *id));
            self.security.record.members.insert(request.member, credential.policy_serial);
        }
        let permissive = self.map.security.mode == SecurityMode::Permissive;
        if permissive && principal.role() == Role::Osd && credential.policy_serial > 0 {
            self.map.security.tls_hosts.insert(principal.name().to_owned());
        }
        self.write_security(ctx);
        record::store(&mut ctx.state, keys::credential(&credential.principal), &credential);
        let credentials = &mut self.security.credentials;
        credentials.insert(credential.principal.clone(), credential);
        if credentials.len() > MAX_CREDENTIALS
            && let Some(first) = credentials.values().min_by_key(|c| c.expires_at_s).map(|c| c.principal.clone())
        {
            credentials.remove(&first);
            ctx.state.delete(keys::credential(&first));
        }
        Ok(())
    }
}
