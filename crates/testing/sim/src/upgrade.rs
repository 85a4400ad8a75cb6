//! A rolling upgrade amid the faults: each host has a version that changes when it restarts, and an administrator
//! upgrades, rolls back, uses a feature too early, aborts a finalize half way, and finalizes.
//!
//! There is only one build here. An old host is a member or an OSD that supports only the first cluster version.

use std::collections::{BTreeMap, VecDeque};

use cairn_meta_core::upgrade::{self, Build, Reports};
use cairn_proto::meta::change_member_request::Change;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{
    AddMember, AnnounceRequest, BeginMembers, ChangeMemberRequest, DaemonKind, Member, MuteHealthRequest,
    RaiseClusterVersion,
};
use cairn_types::ClusterVersion;

use crate::bus::{MS, Nanos, Node, SECOND};
use crate::check::Check;
use crate::meta::MetaHost;
use crate::rng::Rng;
use crate::world::World;
use crate::{faults, plan};

const OLD: ClusterVersion = ClusterVersion::FIRST;
const NEW: ClusterVersion = ClusterVersion::NEWEST;

/// How a run with a drawn plan begins. No random number is drawn for it, so other runs are the same without upgrades.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// An upgraded cluster that is never finalized.
    Unfinalized,
    /// A new cluster at the newest version.
    Newest,
    /// Old hosts, which are upgraded during the run.
    Upgrading,
}

impl Start {
    pub(crate) fn of(seed: u64) -> Self {
        match seed % 24 {
            9 | 10 | 16 | 21 => Self::Upgrading,
            0 | 8 | 18 | 22 => Self::Newest,
            _ => Self::Unfinalized,
        }
    }
}

/// One action of the administrator. It is tried at every pulse until it is done.
#[derive(Clone, Copy, Debug)]
enum Step {
    AddLearner,
    /// Restarts a host on this version.
    Install(Node, ClusterVersion),
    UseFeature,
    /// Gives up if a daemon is behind. With `interrupt`, it prepares only so many members and is then aborted.
    TryFinalize {
        interrupt: Option<usize>,
    },
    /// Waits until no daemon is behind.
    Finalize,
    Prepare(usize),
    Raise,
    Abort,
}

/// The administrator's state.
#[derive(Debug)]
pub(crate) struct Upgrade {
    dice: Rng,
    steps: VecDeque<Step>,
    /// No step is taken before this time, so that the steps spread over the faults.
    next_at: Nanos,
    /// Of the OSDs that have been restarted on another version, by index.
    osds: BTreeMap<usize, ClusterVersion>,
    /// A finalize has begun and was not aborted.
    finalizing: bool,
}

impl World {
    /// Before anything starts.
    pub(crate) fn draw_upgrade(&mut self, seed: u64) {
        match Start::of(seed) {
            Start::Unfinalized => return,
            Start::Newest => return self.metas.iter_mut().for_each(|member| member.initial_version = NEW),
            Start::Upgrading => {}
        }
        self.metas.push(MetaHost::new(self.options.members, self.options.members));
        self.metas.iter_mut().for_each(|member| member.supported = OLD);
        let mut dice = Rng::new(seed).fork(10);
        let mut hosts: Vec<Node> =
            (0..self.metas.len()).map(Node::Meta).chain((0..self.osds.len()).map(Node::Osd)).collect();
        for last in (1..hosts.len()).rev() {
            hosts.swap(last, dice.below(last as u64 + 1) as usize);
        }
        let mut steps = VecDeque::from([Step::AddLearner]);
        for (done, host) in hosts.iter().enumerate() {
            steps.extend((done + 1 == hosts.len()).then_some(Step::TryFinalize { interrupt: None }));
            steps.push_back(Step::Install(*host, NEW));
            steps.extend(dice.chance(300).then_some(Step::UseFeature));
            if dice.chance(150) {
                let back = *dice.pick(&hosts[..=done]);
                steps.extend([
                    Step::Install(back, OLD),
                    Step::TryFinalize { interrupt: None },
                    Step::Install(back, NEW),
                ]);
            }
        }
        if dice.chance(400) {
            let interrupt = Some(1 + dice.below(self.metas.len() as u64) as usize);
            let back = Node::Meta(dice.below(self.metas.len() as u64) as usize);
            steps.extend([Step::TryFinalize { interrupt }, Step::Install(back, OLD), Step::Install(back, NEW)]);
        }
        steps.extend([Step::Finalize, Step::UseFeature]);
        self.upgrade =
            Some(Upgrade { dice, steps, next_at: plan::START - SECOND, osds: BTreeMap::new(), finalizing: false });
    }

    /// Checks the invariants, and takes the next step.
    pub(crate) fn poll_upgrade(&mut self) {
        let Some(mut admin) = self.upgrade.take() else { return };
        self.check_versions(&admin);
        if self.bus.now >= admin.next_at
            && let Some(step) = admin.steps.pop_front()
        {
            if self.take_step(&mut admin, step) {
                self.bus.say(|| format!("upgrade: {step:?}"));
                admin.next_at = self.bus.now + admin.dice.below(600 * MS);
            } else {
                admin.steps.push_front(step);
            }
        }
        self.upgrade = Some(admin);
    }

    /// Once everything is healed the upgrade must complete, and every member must reach the new version.
    pub(crate) fn finish_upgrade(&mut self) {
        let done = |world: &Self| {
            let raised = || world.metas.iter().all(|member| member.map().cluster_version == NEW);
            world.upgrade.as_ref().is_none_or(|admin| admin.steps.is_empty() && raised())
        };
        if !done(self) && !self.until(self.bus.now + self.options.liveness, done) {
            self.fail(Check::Liveness, |w| {
                format!("the upgrade did not finish: {:?}", w.upgrade.as_ref().map(|u| &u.steps))
            });
        }
    }

    /// Whether two members' greetings let them exchange Raft messages.
    pub(crate) fn members_may_talk(&self, one: usize, other: usize) -> bool {
        let admits = |a: &MetaHost, b: &MetaHost| upgrade::admit("", b.supported, a.required_version()).is_ok();
        let (one, other) = (&self.metas[one], &self.metas[other]);
        self.upgrade.is_none() || (admits(one, other) && admits(other, one))
    }

    fn check_versions(&mut self, admin: &Upgrade) {
        let raised = self.newest_map().cluster_version > OLD;
        if let Some(index) = self.metas.iter().position(|member| !admin.finalizing && member.required_version() > OLD) {
            self.fail(Check::Versions, |_| format!("member {index} cannot be rolled back, and no finalize has begun"));
        }
        if let Some(index) = self.metas.iter().position(|member| raised && member.supported < NEW) {
            self.fail(Check::Versions, |_| {
                format!("the upgrade was finalized while member {index} ran the old version")
            });
        }
    }

    fn is_awake(&self, index: usize) -> bool {
        self.metas[index].is_alive() && !self.paused.contains_key(&Node::Meta(index))
    }

    fn awake_leader(&self) -> Option<usize> {
        (0..self.metas.len()).find(|index| self.is_awake(*index) && self.metas[*index].leads())
    }

    /// Whether the step is done.
    fn take_step(&mut self, admin: &mut Upgrade, step: Step) -> bool {
        match step {
            Step::AddLearner => self.add_learner(),
            Step::Install(_, OLD) if admin.finalizing => true,
            Step::Install(host, version) => self.install(admin, host, version),
            Step::UseFeature => {
                let request = MuteHealthRequest { code: "UPGRADE_MIXED_VERSIONS".to_owned(), ..Default::default() };
                if self.propose_on_a_new_member(admin, Payload::MuteHealth(request)) && !admin.finalizing {
                    self.bus.stats.sometimes("a feature is used before the upgrade is finalized");
                }
                true
            }
            Step::TryFinalize { .. } | Step::Finalize if admin.finalizing => true,
            Step::TryFinalize { interrupt } => {
                let Some(leader) = self.awake_leader() else { return false };
                if !self.begin_finalize(admin, leader, interrupt) {
                    self.bus.stats.sometimes("a finalize is refused");
                }
                true
            }
            Step::Finalize => self.awake_leader().is_some_and(|leader| self.begin_finalize(admin, leader, None)),
            Step::Prepare(index) => self.is_awake(index) && self.metas[index].require_version(NEW) == NEW,
            Step::Raise if self.newest_map().cluster_version == NEW => {
                if !self.healed {
                    self.bus.stats.sometimes("an upgrade is finalized amid faults");
                }
                true
            }
            Step::Raise => {
                self.propose_on_a_new_member(
                    admin,
                    Payload::RaiseClusterVersion(RaiseClusterVersion { version: NEW.0 }),
                );
                false
            }
            Step::Abort => {
                let members = 0..self.metas.len();
                admin.finalizing = !(members.clone().all(|index| self.is_awake(index))
                    && members.into_iter().all(|index| self.metas[index].require_version(OLD) == OLD));
                if !admin.finalizing {
                    self.bus.stats.sometimes("a finalize is aborted");
                }
                !admin.finalizing
            }
        }
    }

    fn add_learner(&mut self) -> bool {
        let Some(leader) = self.awake_leader() else { return false };
        let known = self.metas[leader].machine().map_or(0, |machine| machine.members().members.len());
        let (voters, address) = (self.options.members as u64, |id: u64| format!("member:{id}"));
        let payload = match known {
            0 => {
                let members = (1..=voters).map(|id| Member { id, address: address(id), ..Member::default() }).collect();
                Payload::BeginMembers(BeginMembers { members, lineage: vec![1; 16].into() })
            }
            _ if known == self.metas.len() => return true,
            _ => {
                let add = AddMember {
                    id: voters + 1,
                    address: address(voters + 1),
                    stay_learner: true,
                    ..AddMember::default()
                };
                Payload::ChangeMember(ChangeMemberRequest { change: Some(Change::Add(add)), ..Default::default() })
            }
        };
        self.metas[leader].propose_now(&mut self.bus, payload);
        false
    }

    /// One host at a time, and not while a lost disk is being replaced.
    fn install(&mut self, admin: &mut Upgrade, host: Node, version: ClusterVersion) -> bool {
        if self.is_replacing_disk() || self.paused.contains_key(&host) || self.bus.boot(host).is_none() {
            return false;
        }
        let back = admin.dice.between(50 * MS, SECOND / 2);
        match host {
            Node::Meta(index) => {
                self.metas[index].doom(&mut self.bus, faults::Step::Now, back);
                self.metas[index].supported = version;
            }
            Node::Osd(index) => {
                self.kill_osd(index, false, back, Some(5 * MS));
                admin.osds.insert(index, version);
            }
            Node::Client(_) | Node::Keeper => unreachable!("only members and OSDs have versions"),
        }
        if version == OLD {
            self.bus.stats.sometimes("a host is rolled back");
        }
        true
    }

    fn propose_on_a_new_member(&mut self, admin: &mut Upgrade, payload: Payload) -> bool {
        let able = |index: &usize| self.is_awake(*index) && self.metas[*index].supported == NEW;
        let able: Vec<usize> = (0..self.metas.len()).filter(able).collect();
        if !able.is_empty() {
            self.metas[*admin.dice.pick(&able)].propose_now(&mut self.bus, payload);
        }
        !able.is_empty()
    }

    /// Asks the product whether every daemon is ready and, if so, queues the steps of a finalize.
    fn begin_finalize(&mut self, admin: &mut Upgrade, leader: usize, interrupt: Option<usize>) -> bool {
        let machine = self.metas[leader].machine().expect("it leads");
        let build =
            |index: usize| (index as u64 + 1, Build { name: String::new(), supported: self.metas[index].supported });
        let members = (0..self.metas.len()).filter(|index| self.is_awake(*index)).map(build).collect();
        let announcement = |(index, version): (&usize, &ClusterVersion)| {
            let host = &self.osds[*index];
            let osd = machine.map().osds.get(&host.id().filter(|_| host.alive && *version > OLD)?)?;
            let (kind, host, address) = (DaemonKind::Osd.into(), osd.location.host.clone(), osd.addresses[0].clone());
            Some(AnnounceRequest { kind, host, address, supported_version: version.0, ..AnnounceRequest::default() })
        };
        let reports = Reports { members, daemons: admin.osds.iter().filter_map(announcement).collect() };
        // The clients are libraries here, with no attach daemon to announce them.
        let nodes: Vec<String> = (0..self.clients.len()).map(|index| format!("node{index}")).collect();
        if upgrade::check_finalize(&upgrade::survey(machine, &reports, NEW), NEW, &nodes).is_err() {
            return false;
        }
        admin.finalizing = true;
        admin.steps.push_front(if interrupt.is_some() { Step::Abort } else { Step::Raise });
        for member in upgrade::participants(machine).take(interrupt.unwrap_or(usize::MAX)) {
            admin.steps.push_front(Step::Prepare(member.id as usize - 1));
        }
        true
    }
}
