//! Decisions of a rolling upgrade: who is behind, whether it may be finalized, and who is admitted afterwards.
//!
//! Which build a daemon runs is not replicated state, because release 0.1.0 would not store it. The caller passes in
//! what its member has been told.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::meta::{AnnounceRequest, DaemonKind, DaemonState, DaemonStatus, ErrorCode, HealthCheck, MemberRecord};
use cairn_types::ClusterVersion;

use crate::health::{counted, note};
use crate::machine::Machine;
use crate::planted::{Bug, planted};
use crate::refusal::Refusal;

/// The most daemons that one error message names.
const NAMED: usize = 8;

/// A member's build, from its hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Build {
    /// As `cairn --version` prints it; empty for release 0.1.0.
    pub name: String,
    /// The newest cluster version that it supports.
    pub supported: ClusterVersion,
}

/// What one member knows of the running daemons.
#[derive(Clone, Debug, Default)]
pub struct Reports {
    /// The members that run, by id, including the one that reports.
    pub members: BTreeMap<u64, Build>,
    /// The other daemons that have announced themselves.
    pub daemons: Vec<AnnounceRequest>,
}

impl Reports {
    /// The newest version that any daemon supports, which is what the upgrade leads to.
    #[must_use]
    pub fn target(&self) -> ClusterVersion {
        let daemons = self.daemons.iter().map(|daemon| ClusterVersion::from_wire(daemon.supported_version));
        self.members.values().map(|build| build.supported).chain(daemons).max().unwrap_or_default()
    }
}

/// The members that must support a version, and record that they do, before the cluster is raised to it. Learners apply
/// the log too.
pub fn participants(machine: &Machine) -> impl Iterator<Item = &MemberRecord> {
    machine.members.members.iter().filter(|member| !(member.learner && planted(Bug::FinalizeSkipsLearner)))
}

/// Every daemon that the cluster knows or that has announced itself, compared with the `target` version.
#[must_use]
pub fn survey(machine: &Machine, reports: &Reports, target: ClusterVersion) -> Vec<DaemonStatus> {
    let mut survey = Survey::new(machine, reports, target);
    survey.members();
    survey.osds();
    survey.nodes();
    survey.rows
}

struct Survey<'a> {
    machine: &'a Machine,
    members: &'a BTreeMap<u64, Build>,
    /// By kind, host and address.
    announced: BTreeMap<(DaemonKind, &'a str, &'a str), &'a AnnounceRequest>,
    target: ClusterVersion,
    rows: Vec<DaemonStatus>,
}

impl<'a> Survey<'a> {
    fn new(machine: &'a Machine, reports: &'a Reports, target: ClusterVersion) -> Self {
        let mut announced = BTreeMap::new();
        for daemon in &reports.daemons {
            // The stream of an earlier process may not have ended yet. The older build counts.
            let known =
                announced.entry((daemon.kind(), daemon.host.as_str(), daemon.address.as_str())).or_insert(daemon);
            if daemon.supported_version < known.supported_version {
                *known = daemon;
            }
        }
        Self { machine, members: &reports.members, announced, target, rows: Vec::new() }
    }

    fn members(&mut self) {
        for member in participants(self.machine) {
            let build = self.members.get(&member.id).cloned();
            let name = format!("meta-{}", member.id);
            self.add(DaemonKind::Meta, name, &member.address, build.ok_or(DaemonState::Down), true);
        }
    }

    /// An OSD that is down does not block: it is checked when it registers again.
    fn osds(&mut self) {
        for osd in self.machine.map.osds.values() {
            let host = &osd.location.host;
            let build = match osd.up {
                true => {
                    osd.addresses.iter().find_map(|at| self.take(DaemonKind::Osd, host, at)).ok_or(DaemonState::Silent)
                }
                false => Err(DaemonState::Down),
            };
            self.add(DaemonKind::Osd, osd.id.to_string(), host, build, osd.up);
        }
    }

    /// Nodes are never unregistered, so silence blocks only where the node has volumes.
    fn nodes(&mut self) {
        let machine = self.machine;
        let published: BTreeSet<&String> = machine.published.values().flatten().collect();
        for node in machine.nodes.keys() {
            let uses_csi = published.contains(node);
            let in_use = uses_csi || machine.index.attachments_of(node) > 0;
            let attach = self.take(DaemonKind::Attach, node, "");
            let blocks = in_use || attach.is_some();
            self.add(DaemonKind::Attach, "attach".to_owned(), node, attach.ok_or(DaemonState::Silent), blocks);
            let csi = self.take(DaemonKind::Csi, node, "");
            if uses_csi || csi.is_some() {
                self.add(DaemonKind::Csi, "csi".to_owned(), node, csi.ok_or(DaemonState::Silent), true);
            }
        }
        for daemon in
            std::mem::take(&mut self.announced).into_values().filter(|daemon| daemon.kind() == DaemonKind::Csi)
        {
            self.add(DaemonKind::Csi, "csi".to_owned(), &daemon.host, Ok(build_of(daemon)), true);
        }
    }

    fn take(&mut self, kind: DaemonKind, host: &'a str, address: &'a str) -> Option<Build> {
        self.announced.remove(&(kind, host, address)).map(build_of)
    }

    fn add(&mut self, kind: DaemonKind, name: String, host: &str, build: Result<Build, DaemonState>, needed: bool) {
        let state = match &build {
            Ok(build) if build.supported >= self.target => DaemonState::Current,
            Ok(_) => DaemonState::Behind,
            Err(state) => *state,
        };
        let (build, supported_version) = build.map(|build| (build.name, build.supported.0)).unwrap_or_default();
        let blocks_finalize = needed && state != DaemonState::Current && self.machine.version() < self.target;
        let (kind, host, state) = (kind.into(), host.to_owned(), state.into());
        self.rows.push(DaemonStatus { kind, name, host, build, supported_version, state, blocks_finalize });
    }
}

fn build_of(daemon: &AnnounceRequest) -> Build {
    Build { name: daemon.build.clone(), supported: ClusterVersion::from_wire(daemon.supported_version) }
}

/// One daemon and its state, for messages.
#[must_use]
pub fn describe(daemon: &DaemonStatus) -> String {
    let state = match daemon.state() {
        DaemonState::Down => "is down".to_owned(),
        DaemonState::Silent | DaemonState::Unspecified => "runs release 0.1.0 or does not run".to_owned(),
        _ if daemon.build.is_empty() => "runs release 0.1.0".to_owned(),
        _ => format!("runs {}", daemon.build),
    };
    match daemon.host.is_empty() {
        true => format!("{} {state}", daemon.name),
        false => format!("{} on {} {state}", daemon.name, daemon.host),
    }
}

/// Whether the cluster may be raised to `target`.
///
/// # Errors
/// Names the daemons that are in the way.
pub fn check_finalize(
    daemons: &[DaemonStatus],
    target: ClusterVersion,
    ignore_nodes: &[String],
) -> Result<(), Refusal> {
    let of_node = |daemon: &DaemonStatus| matches!(daemon.kind(), DaemonKind::Attach | DaemonKind::Csi);
    let ignored = |daemon: &DaemonStatus| of_node(daemon) && ignore_nodes.contains(&daemon.host);
    let blocking: Vec<&DaemonStatus> =
        daemons.iter().filter(|daemon| daemon.blocks_finalize && !ignored(daemon)).collect();
    if blocking.is_empty() {
        return Ok(());
    }
    let mut named: Vec<String> = blocking.iter().take(NAMED).map(|daemon| describe(daemon)).collect();
    named.extend((blocking.len() > NAMED).then(|| format!("and {} more", blocking.len() - NAMED)));
    let mut remedies = vec!["start or upgrade them (`cairn upgrade host`, or `helm upgrade`)"];
    if blocking.iter().any(|daemon| daemon.state() == DaemonState::Down) {
        remedies.push("remove a permanently lost member with `cairn meta remove ID`");
    }
    if blocking.iter().any(|daemon| of_node(daemon)) {
        remedies.push("pass --ignore-node NAME for a permanently lost node");
    }
    let message = format!("cannot finalize the upgrade to cluster version {target}: {}", named.join(", "));
    Err(Refusal::precondition(message).remedy(remedies.join("; ")))
}

/// Whether an OSD or a member whose build supports versions up to `supported` may take part in a cluster that requires
/// `required`. `who` names it in the message.
///
/// # Errors
/// When the build is too old.
pub fn admit(who: &str, supported: ClusterVersion, required: ClusterVersion) -> Result<(), Refusal> {
    if supported >= required {
        return Ok(());
    }
    let message =
        format!("{who} supports cluster versions up to {supported}, and this cluster requires version {required}");
    let remedy = "run it with the release that the rest of the cluster runs; its data is unchanged";
    Err(Refusal::new(ErrorCode::UnsupportedVersion, message).remedy(remedy))
}

/// The health checks of an upgrade. They are notes: a cluster may serve in either state for any length of time.
#[must_use]
pub fn checks(machine: &Machine, daemons: &[DaemonStatus], target: ClusterVersion) -> Vec<HealthCheck> {
    let mut checks = Vec::new();
    let runs = |daemon: &&DaemonStatus| {
        daemon.supported_version != 0 || (daemon.blocks_finalize && daemon.state() != DaemonState::Down)
    };
    let mut builds: BTreeMap<&str, usize> = BTreeMap::new();
    for daemon in daemons.iter().filter(runs) {
        *builds.entry(if daemon.build.is_empty() { "release 0.1.0" } else { &daemon.build }).or_default() += 1;
    }
    if builds.len() > 1 {
        let details = builds.iter().map(|(build, count)| format!("{build}: {}", counted(*count, "daemon", "daemons")));
        let summary = format!("daemons run {} different builds", builds.len());
        let remedy = "`cairn upgrade status` lists them; finish the upgrade or roll it back";
        checks.push(note("UPGRADE_MIXED_VERSIONS", summary, remedy, details.collect()));
    }
    if machine.version() < target {
        let summary =
            format!("the cluster is at version {}, and upgraded daemons support version {target}", machine.version());
        let remedy = "when every daemon is upgraded and no rollback is needed, run `cairn upgrade finalize`";
        let details = daemons.iter().filter(|daemon| daemon.blocks_finalize).map(describe).collect();
        checks.push(note("UPGRADE_NOT_FINALIZED", summary, remedy, details));
    }
    checks
}
