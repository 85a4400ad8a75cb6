//! Decides whether a metadata member or the Secret has the newer CA and policy. No I/O.
//!
//! The metadata service is the source of the policy; the Secret is a copy for members that are new. A policy with the serial 0
//! was made by a pod, and no cluster has confirmed it. That is also the policy of a cluster whose security is off.

use cairn_identity::{Policy, Root};
use cairn_types::security::SecurityMode;
use uuid::Uuid;

/// The Secret, without its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Shared {
    pub(super) policy: Policy,
    /// `None` until a member of a running cluster has written it.
    pub(super) cluster: Option<Uuid>,
}

/// The ConfigMap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Published {
    pub(super) mode: SecurityMode,
    pub(super) serial: u64,
    /// Empty if an administrator has declared the CA lost.
    pub(super) roots: Vec<Root>,
}

/// What a member knows.
#[derive(Clone, Debug)]
pub(super) struct State {
    /// The chart's `security.mode`.
    pub(super) configured: SecurityMode,
    /// The member's process does not run yet, or it has just learnt that the cluster for which it waited is gone.
    pub(super) is_starting: bool,
    /// `cairn-cluster` exists, or this node has the directory of some member.
    pub(super) cluster_exists: bool,
    /// It has its own data directory.
    pub(super) has_data: bool,
    /// The cluster of that directory, if it is known.
    pub(super) cluster: Option<Uuid>,
    /// The policy of its credentials.
    pub(super) own: Option<Policy>,
    /// It has the key of each root in `own`.
    pub(super) has_keys: bool,
    pub(super) shared: Option<Shared>,
    pub(super) published: Option<Published>,
}

/// The next step. Each changes the state, so the member decides again after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Done,
    /// Write a new CA with this mode into the Secret.
    Create(SecurityMode),
    /// Write the member's policy and keys into the Secret.
    Publish,
    /// Enrol the member with the Secret's policy and keys.
    Adopt,
    /// The cluster uses a CA that neither the Secret nor this member has.
    CaMissing,
    /// The Secret belongs to another cluster than the member's data.
    OtherCluster,
}

impl State {
    pub(super) fn next_step(&self) -> Step {
        let is_new_cluster = self.is_starting && !self.cluster_exists;
        match &self.shared {
            None if is_new_cluster => Step::Create(self.configured),
            None => self.without_secret(),
            // An earlier installation left it. If that cluster does run, its members write the Secret again.
            Some(shared) if is_new_cluster && (shared.cluster.is_some() || shared.policy.mode != self.configured) => {
                Step::Create(self.configured)
            }
            Some(shared) if !self.has_data => adopt_if(self.own.as_ref() != Some(&shared.policy)),
            Some(shared) if shared.policy.serial == 0 => self.with_unconfirmed(shared),
            Some(shared) => self.with_confirmed(shared),
        }
    }

    /// What the ConfigMap is to say.
    pub(super) fn to_publish(&self, Shared { policy, .. }: &Shared) -> Published {
        let keeps_serial = policy.serial == 0 && policy.mode != SecurityMode::Off && self.cluster_exists;
        let serial =
            self.published.as_ref().filter(|_| keeps_serial).map_or(policy.serial, |published| published.serial);
        Published { mode: policy.mode, serial, roots: policy.roots.clone() }
    }

    fn without_secret(&self) -> Step {
        match &self.published {
            _ if self.own.is_some() && (self.has_keys || self.has_data) => self.publish(),
            Some(published) if published.serial > 0 && !published.roots.is_empty() => Step::CaMissing,
            Some(published) if published.serial > 0 => Step::Create(published.mode),
            // The cluster is older than this chart.
            _ => Step::Create(SecurityMode::Off),
        }
    }

    fn with_unconfirmed(&self, shared: &Shared) -> Step {
        match &self.own {
            // A member that saw no sign of this cluster has made the Secret, with the mode of a new one.
            Some(own) if own.serial > 0 || own.mode != shared.policy.mode => self.publish(),
            None if shared.policy.mode != SecurityMode::Off && !self.replaces_lost_ca() => {
                Step::Create(SecurityMode::Off)
            }
            own if own.as_ref() != Some(&shared.policy) => Step::Adopt,
            _ if shared.cluster.is_none() && self.cluster.is_some() => self.publish(),
            _ => Step::Done,
        }
    }

    /// A new CA for an existing cluster keeps the serial in the ConfigMap.
    fn replaces_lost_ca(&self) -> bool {
        self.published.as_ref().is_some_and(|published| published.serial > 0)
    }

    fn with_confirmed(&self, shared: &Shared) -> Step {
        if self.cluster.zip(shared.cluster).is_some_and(|(own, other)| own != other) {
            return Step::OtherCluster;
        }
        let Some(own) = &self.own else { return Step::Adopt };
        if own.serial >= shared.policy.serial {
            return if own.serial > shared.policy.serial { self.publish() } else { Step::Done };
        }
        // A running member gets the policy through Raft, unless the change has cut it off.
        let is_cut_off = !own.roots.iter().any(|root| root.id == shared.policy.signer)
            || (own.mode == SecurityMode::Off && shared.policy.mode == SecurityMode::Enforced);
        adopt_if(self.is_starting || is_cut_off)
    }

    /// A member that lacks a key gets it from its peers.
    fn publish(&self) -> Step {
        if self.has_keys { Step::Publish } else { Step::Done }
    }
}

fn adopt_if(is_behind: bool) -> Step {
    if is_behind { Step::Adopt } else { Step::Done }
}

#[cfg(test)]
mod tests {
    use SecurityMode::{Enforced, Off, Permissive};

    use super::*;

    const OURS: Option<Uuid> = Some(Uuid::from_u128(1));

    fn policy(serial: u64, mode: SecurityMode, root: &str) -> Policy {
        let roots = vec![Root { id: root.to_owned(), certificate: String::new() }];
        Policy { serial, mode, roots, signer: root.to_owned(), lifetime_s: 1 }
    }

    fn secret(policy: Policy, cluster: Option<Uuid>) -> Option<Shared> {
        Some(Shared { policy, cluster })
    }

    fn fresh() -> State {
        State {
            configured: Enforced,
            is_starting: true,
            cluster_exists: false,
            has_data: false,
            cluster: None,
            own: None,
            has_keys: false,
            shared: None,
            published: None,
        }
    }

    fn replacement() -> State {
        State { cluster_exists: true, ..fresh() }
    }

    fn member(own: Option<Policy>, shared: Option<Shared>) -> State {
        State { has_data: true, cluster: OURS, has_keys: own.is_some(), own, shared, ..replacement() }
    }

    #[test]
    fn a_new_cluster_has_the_configured_mode_whatever_was_left_behind() {
        let old = policy(7, Off, "old");
        assert_eq!(fresh().next_step(), Step::Create(Enforced));
        assert_eq!(State { configured: Off, ..fresh() }.next_step(), Step::Create(Off));
        assert_eq!(State { own: Some(old.clone()), has_keys: true, ..fresh() }.next_step(), Step::Create(Enforced));
        assert_eq!(State { shared: secret(old, OURS), ..fresh() }.next_step(), Step::Create(Enforced));
        assert_eq!(State { shared: secret(policy(0, Off, "a"), None), ..fresh() }.next_step(), Step::Create(Enforced));

        let first = policy(0, Enforced, "a");
        let second = State { shared: secret(first.clone(), None), ..fresh() };
        assert_eq!(second.next_step(), Step::Adopt);
        assert_eq!(State { own: Some(first), ..second }.next_step(), Step::Done);
    }

    #[test]
    fn an_upgraded_cluster_stays_off() {
        let (off, mistaken) = (policy(0, Off, "a"), secret(policy(0, Enforced, "b"), None));
        assert_eq!([member(None, None), replacement()].map(|state| state.next_step()), [Step::Create(Off); 2]);
        assert_eq!(member(None, secret(off.clone(), OURS)).next_step(), Step::Adopt);
        assert_eq!(State { shared: secret(off.clone(), OURS), ..replacement() }.next_step(), Step::Adopt);
        assert_eq!(member(None, mistaken.clone()).next_step(), Step::Create(Off));
        assert_eq!(member(Some(off.clone()), mistaken).next_step(), Step::Publish);
        assert_eq!(member(Some(off.clone()), secret(policy(0, Off, "b"), OURS)).next_step(), Step::Adopt);
        assert_eq!(member(Some(off.clone()), secret(off, OURS)).next_step(), Step::Done);
    }

    #[test]
    fn a_missing_secret_is_written_again_and_never_silently_replaced() {
        let own = policy(3, Enforced, "a");
        let published = |roots| Some(Published { mode: Enforced, serial: 3, roots });
        assert_eq!(member(Some(own.clone()), None).next_step(), Step::Publish);
        assert_eq!(member(Some(own.clone()), secret(policy(0, Off, "b"), None)).next_step(), Step::Publish);
        assert_eq!(State { published: published(own.roots), ..replacement() }.next_step(), Step::CaMissing);

        let declared_lost = State { published: published(Vec::new()), ..member(None, None) };
        assert_eq!(declared_lost.next_step(), Step::Create(Enforced));
        assert_eq!(State { shared: secret(policy(0, Enforced, "b"), OURS), ..declared_lost }.next_step(), Step::Adopt);
    }

    #[test]
    fn the_higher_serial_of_the_same_cluster_wins() {
        let running = |own, shared| State { is_starting: false, ..member(Some(own), secret(shared, OURS)) };
        assert_eq!(running(policy(2, Enforced, "a"), policy(1, Permissive, "a")).next_step(), Step::Publish);
        let behind = running(policy(1, Permissive, "a"), policy(2, Enforced, "a"));
        assert_eq!(behind.next_step(), Step::Done);
        assert_eq!(State { is_starting: true, ..behind }.next_step(), Step::Adopt);
        assert_eq!(running(policy(2, Enforced, "a"), policy(5, Enforced, "b")).next_step(), Step::Adopt);
        assert_eq!(running(policy(0, Off, "a"), policy(2, Enforced, "a")).next_step(), Step::Adopt);

        let ahead = running(policy(9, Enforced, "b"), policy(2, Enforced, "a"));
        assert_eq!(State { has_keys: false, ..ahead.clone() }.next_step(), Step::Done);
        assert_eq!(State { cluster: Some(Uuid::from_u128(2)), ..ahead.clone() }.next_step(), Step::OtherCluster);
        assert_eq!(State { has_data: false, cluster: None, ..ahead }.next_step(), Step::Adopt);
    }
}
