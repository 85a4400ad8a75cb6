//! CA rotation: trust the new root, sign with it, then drop the old one. Each step waits for every credential.

use cairn_proto::meta::{Credential, Root};

use super::{check_root, not_ready};
use crate::machine::{ApplyCtx, Machine};
use crate::refusal::{Outcome, Refusal};

/// How long a step waits for the credential of a pod that may be gone.
const TRANSIENT_WAIT_S: u64 = 10;

impl Machine {
    pub(super) fn is_rotating(&self) -> bool {
        self.security_policy().is_some_and(|policy| policy.roots.len() > 1)
    }

    /// With `force` it replaces a new root that does not sign yet, whose key may be lost.
    pub(super) fn begin_rotation(&mut self, ctx: &mut ApplyCtx<'_>, root: Root, force: bool) -> Outcome<()> {
        check_root(&root)?;
        let mut policy = self.policy();
        if force && policy.roots[0].id == policy.signer {
            policy.roots.truncate(1);
        }
        if policy.roots.len() > 1 {
            let refusal = Refusal::precondition("a CA rotation is in progress");
            return Err(refusal.remedy("finish it with `cairn security rotate-ca`").into());
        }
        policy.roots.push(root);
        self.set_policy(ctx, policy)
    }

    /// `seen` is the signer that the caller knows, so that a repeated request does not take the next step too.
    pub(super) fn advance_rotation(&mut self, ctx: &mut ApplyCtx<'_>, seen: &str, force: bool) -> Outcome<()> {
        let mut policy = self.policy();
        if !self.is_rotating() || policy.signer != seen {
            return Ok(());
        }
        let new = policy.roots[policy.roots.len() - 1].clone();
        // A member without the new key could not renew its own certificate, so force does not pass over all of them.
        let has_key = self.security.record.members.values().any(|serial| *serial >= self.security.record.roots_serial);
        let waiting_for = self.behind_rotation(ctx.now_s);
        if !(waiting_for.is_empty() || force && has_key) {
            return Err(not_ready("continue the CA rotation", &waiting_for).into());
        }
        match policy.signer == new.id {
            true => policy.roots = vec![new],
            false => policy.signer = new.id,
        }
        self.set_policy(ctx, policy)
    }

    /// The members and the unexpired credentials that have not followed the last step.
    pub(super) fn behind_rotation(&self, now_s: u64) -> Vec<String> {
        let (record, signer) = (&self.security.record, self.policy().signer);
        let knows = |id| record.members.get(&id).is_some_and(|serial| *serial >= record.roots_serial);
        let members = self.members.members.iter().filter(|member| !knows(member.id));
        let members = members.map(|member| format!("metadata member {} has not followed the last step", member.id));
        let behind = |credential: &Credential| match credential {
            _ if credential.expires_at_s < now_s => None,
            // An earlier, forced rotation has cut it off.
            _ if self.map.security.retired_roots.contains(&credential.root) => None,
            _ if credential.transient && now_s >= record.roots_changed_at_s + TRANSIENT_WAIT_S => None,
            _ if credential.root != signer => Some(format!("{} has a certificate of the old CA", credential.principal)),
            _ if credential.policy_serial < record.roots_serial => {
                Some(format!("{} does not trust the new CA yet", credential.principal))
            }
            _ => None,
        };
        members.chain(self.security.credentials.values().filter_map(behind)).collect()
    }
}
