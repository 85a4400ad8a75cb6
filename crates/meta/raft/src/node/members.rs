//! Membership changes: proposing one, and reacting once it is applied. raft-rs leaves a joint configuration automatically,
//! unless its leader fails at the wrong moment. The next leader then does it here.

use raft::StateRole;
use raft::eraftpb::ConfChangeV2;

use super::{Node, NodeError, NotTaken};
use crate::membership;
use crate::reads::Ticket;
use crate::store::Store;

/// How long a removed member keeps running, so that its last messages and the new leader's id still go out.
const REMOVAL_GRACE_TICKS: u32 = 10;
/// Ticks in a joint configuration after which the leader ends it itself.
const JOINT_TICKS: u32 = 20;

/// A member's replication progress, as the leader knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    /// The member's id.
    pub id: u64,
    /// Whether it is a voter.
    pub voter: bool,
    /// Its log matches the leader's through this index.
    pub matched: u64,
}

impl<S: Store> Node<S> {
    /// Proposes a command together with the change of raft's configuration that belongs to it: see
    /// [`membership::conf_change`]. raft drops it where another change is under way; the caller proposes again.
    ///
    /// # Errors
    /// [`NotTaken`].
    pub fn propose_change(&mut self, ticket: Ticket, change: &ConfChangeV2, command: Vec<u8>) -> Result<(), NotTaken> {
        self.assert_idle();
        if !self.may_propose(&command) {
            return Err(NotTaken);
        }
        let change = ConfChangeV2 { context: command.into(), ..change.clone() };
        let result = self.raw.propose_conf_change(self.context(ticket), change).map_err(|_| NotTaken);
        self.settle_timeout();
        result
    }

    /// The progress of all members, including this one. Empty unless this member is the leader.
    #[must_use]
    pub fn following(&self) -> Vec<MemberProgress> {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            return Vec::new();
        }
        let conf = raft.prs().conf();
        let mut all: Vec<MemberProgress> = raft
            .prs()
            .iter()
            .map(|(id, progress)| MemberProgress {
                id: *id,
                voter: conf.voters().contains(*id),
                matched: progress.matched,
            })
            .collect();
        all.sort_unstable_by_key(|f| f.id);
        all
    }

    /// Whether a membership change is pending, or a joint configuration is in force.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        self.raw.raft.pending_conf_index > self.applied().index || membership::is_joint(&self.store().conf_state())
    }

    /// An index after which the log has no membership change. Valid only on the leader.
    #[must_use]
    pub fn changed_through(&self) -> u64 {
        self.raw.raft.pending_conf_index
    }

    /// Whether a joint configuration is in force.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        membership::is_joint(&self.store().conf_state())
    }

    pub(super) fn notice_members(&mut self) {
        let conf_state = self.store().conf_state();
        self.was_member |= membership::names(&conf_state, self.config.id);
        let newest = self.store().checkpoint().map(membership::of_manifest);
        let lacks =
            |made: raft::eraftpb::ConfState| membership::ids(&conf_state).any(|id| !membership::names(&made, id));
        self.checkpoint_lacks_members = newest.is_some_and(lacks);
    }

    pub(super) fn tick_members(&mut self) -> Result<(), NodeError> {
        let conf_state = self.store().conf_state();
        let removed = self.was_member && !membership::names(&conf_state, self.config.id);
        self.ticks_removed = if removed { self.ticks_removed + 1 } else { 0 };
        if self.ticks_removed > REMOVAL_GRACE_TICKS {
            return Err(NodeError::Removed { id: self.config.id });
        }
        self.ticks_joint = if membership::is_joint(&conf_state) { self.ticks_joint + 1 } else { 0 };
        if self.ticks_joint >= JOINT_TICKS && self.leads_surely() {
            self.ticks_joint = 0;
            let _ = self.raw.propose_conf_change(Vec::new(), ConfChangeV2::default());
        }
        Ok(())
    }
}
