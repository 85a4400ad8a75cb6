//! Access control, in the runs of a new cluster: principals without cryptography, a change of mode amid the faults, and the
//! revocation of a node that is writing to a volume of its own.

use std::collections::VecDeque;

use cairn_proto::meta::change_security_request::Change;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{self, ChangeSecurityRequest, CreateVolumeRequest, Principals, Root, SecurityPolicy};
use cairn_types::{BLOCK_SIZE, Epoch, PoolId, VolumeId};

use crate::bus::{Body, MS, Nanos, Node, SECOND};
use crate::check::Check;
use crate::client::{BLOCKS, ClientHost};
use crate::plan::START;
use crate::profile::Profile;
use crate::rng::Rng;
use crate::upgrade::Start;
use crate::world::{Setup, World};

/// The id of the only root.
pub(crate) const ROOT: &str = "0123456789abcdef";

/// How a run uses security.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Security {
    /// Not at all: every client is local.
    #[default]
    Off,
    /// From the start.
    Enforced,
    /// From off through permissive to enforced, during the faults.
    Migrating,
}

/// One action of the administrator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    CreateVolume,
    Enable,
    Enforce,
    Revoke,
    AwaitFence(PoolId, Epoch),
}

/// The administrator's state.
#[derive(Debug, Default)]
pub(crate) struct SecurityAdmin {
    /// Each with its earliest time.
    steps: VecDeque<(Nanos, Step)>,
    /// The first step awaits its reply.
    asked: bool,
    /// The client that is revoked.
    victim: usize,
}

fn root() -> Root {
    Root { id: ROOT.to_owned(), certificate: "simulated".to_owned() }
}

fn change(change: Change) -> Payload {
    // Enrolment is not simulated, so nothing has acknowledged the policy.
    Payload::ChangeSecurity(ChangeSecurityRequest { mutation: None, force: true, change: Some(change) })
}

impl World {
    /// Before anything starts. The seed's remainder decides, so other runs draw the same random numbers as without this.
    pub(crate) fn draw_security(&mut self, seed: u64) {
        if Start::of(seed) != Start::Newest {
            return;
        }
        let security = if seed.is_multiple_of(3) { Security::Enforced } else { Security::Migrating };
        // Blocks that imitate an OSD's structures must reach the disks unchanged.
        let encrypts = !seed.is_multiple_of(crate::world::IMITATE_EVERY);
        for profile in self.clients.iter_mut().map(|client| &mut client.profile).chain([&mut self.profile]) {
            (profile.security, profile.encrypts) = (security, encrypts);
        }
        let mut dice = Rng::new(seed).fork(11);
        let mut at = START + dice.below(6 * SECOND);
        let admin = &mut self.security;
        if dice.chance(500) {
            admin.victim = self.clients.len();
            let profile = Profile { snapshots: 0, writes_until: Nanos::MAX, ..self.profile.clone() };
            self.clients.push(ClientHost::new(admin.victim, self.options.members, profile));
            admin.steps.push_back((0, Step::CreateVolume));
        }
        if security == Security::Migrating {
            admin.steps.push_back((at, Step::Enable));
            at += dice.between(100 * MS, 5 * SECOND);
            admin.steps.push_back((at, Step::Enforce));
        } else {
            let (mode, signer) = (meta::SecurityMode::Enforced.into(), ROOT.to_owned());
            let policy = SecurityPolicy { serial: 0, mode, roots: vec![root()], signer, lifetime_s: 3600 };
            self.metas.iter_mut().for_each(|member| member.initial_security = Some(policy.clone()));
        }
        if admin.steps.front().is_some_and(|(_, step)| *step == Step::CreateVolume) {
            admin.steps.push_back((at + dice.below(5 * SECOND), Step::Revoke));
        }
    }

    /// Takes the next step.
    pub(crate) fn poll_security(&mut self) {
        let admin = &mut self.security;
        let Some(&(at, step)) = admin.steps.front() else { return };
        if admin.asked || self.bus.now < at || self.volumes.is_empty() {
            return;
        }
        let payload = match step {
            Step::AwaitFence(pool, epoch) => {
                let member = Node::Meta(self.bus.rng.below(self.metas.len() as u64) as usize);
                return self.bus.send(Node::Keeper, member, Body::Fence { pool, epoch, ask: 0 });
            }
            _ if self.healed => return,
            Step::CreateVolume => Payload::CreateVolume(CreateVolumeRequest {
                name: "revoked".into(),
                pool: "pool".into(),
                size: BLOCKS * u64::from(BLOCK_SIZE),
                ..Default::default()
            }),
            Step::Enable => change(Change::Enable(root())),
            Step::Enforce => change(Change::Enforce(true)),
            Step::Revoke if !self.clients[admin.victim].is_working() => return,
            Step::Revoke => {
                let principals = vec![self.clients[admin.victim].expect_revocation()];
                change(Change::Revoke(Principals { principals }))
            }
        };
        admin.asked = true;
        self.keeper.call(&mut self.bus, payload, Setup::Security);
    }

    pub(crate) fn handle_security_answer(&mut self, answer: Option<Answer>) {
        let admin = &mut self.security;
        admin.asked = false;
        match (admin.steps.pop_front().map(|(_, step)| step), answer) {
            (Some(Step::CreateVolume), Some(Answer::CreateVolume(reply))) => {
                let volume = VolumeId(reply.volume.map_or(0, |volume| volume.id));
                self.clients[admin.victim].take(&mut self.bus, volume, false);
            }
            (Some(Step::Enable), Some(Answer::ChangeSecurity(_))) => {}
            (Some(Step::Enforce), Some(Answer::ChangeSecurity(_))) => {
                self.bus.stats.sometimes("TLS is enforced amid faults")
            }
            (Some(Step::Revoke), Some(Answer::ChangeSecurity(reply))) if reply.fenced_pools.len() == 1 => {
                admin.steps.push_front((0, Step::AwaitFence(PoolId(reply.fenced_pools[0]), Epoch(reply.epoch))));
            }
            (step, answer) => self.fail(Check::Access, |_| format!("{step:?} was answered with {answer:?}")),
        }
    }

    /// The fence of the revocation is in effect.
    pub(crate) fn handle_revocation_fence(&mut self) {
        let admin = &mut self.security;
        if admin.steps.pop_front_if(|(_, step)| matches!(step, Step::AwaitFence(..))).is_some() {
            self.clients[admin.victim].begin_replays(self.bus.now);
        }
    }
}
