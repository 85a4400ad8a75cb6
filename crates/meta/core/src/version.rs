//! The cluster version in the state machine: which version a command needs, and how the version rises.

use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{
    ClusterRecord, Command, ErrorCode, RaiseClusterVersion, RaiseClusterVersionReply, VersionStep,
};
use cairn_types::{ClusterVersion, Feature, NotFinalized};
use prost::Message;

use crate::machine::{ApplyCtx, Machine};
use crate::planted::{Bug, planted};
use crate::refusal::{Corrupt, Outcome, Refusal};
use crate::state::StateRead;
use crate::{keys, mutes, record};

/// The newest feature that a command uses. A new command, or a new field of one, needs an arm here.
#[must_use]
pub fn feature_of(payload: &Payload) -> Option<Feature> {
    match payload {
        Payload::MuteHealth(request) if !mutes::FIRST_CODES.contains(&request.code.as_str()) => {
            Some(Feature::MuteNewChecks)
        }
        Payload::CreateVolumeV2(request) if !request.backup.is_empty() => Some(Feature::Backups),
        Payload::ChangeBackups(_) | Payload::AttachRestoring(_) => Some(Feature::Backups),
        Payload::CreateVolumeV2(request) if request.key_id != 0 || !request.envelopes.is_empty() => {
            Some(Feature::Encryption)
        }
        Payload::RewrapVolumeKeys(_) | Payload::RekeyVolume(_) => Some(Feature::Encryption),
        Payload::CreateVolumeV2(_) | Payload::SetSectorSize(_) => Some(Feature::SectorSize),
        Payload::CreateSnapshotV2(request) if !request.skip_freeze => Some(Feature::SnapshotNamesPerVolume),
        Payload::CreateSnapshotV2(_) | Payload::CreateSnapshotGroupV2(_) | Payload::ReportFreeze(_) => {
            Some(Feature::FreezeOptions)
        }
        Payload::GrowOsd(_) => Some(Feature::GrowingOsds),
        Payload::AdvanceUptime(_) => Some(Feature::ObservedRetention),
        Payload::ChangeSecurity(_)
        | Payload::RecordCredential(_)
        | Payload::GrantAttach(_)
        | Payload::RecordAuditEvent(_)
        | Payload::AdoptPolicy(_) => Some(Feature::MutualTls),
        _ => None,
    }
}

/// The value of `Command.version` for this payload.
#[must_use]
pub fn needed_by(payload: &Payload) -> ClusterVersion {
    set_by(payload).or(feature_of(payload).map(Feature::version)).unwrap_or(ClusterVersion::FIRST)
}

/// The version that a command gives the cluster, if it is one of the two that do.
fn set_by(payload: &Payload) -> Option<ClusterVersion> {
    match payload {
        Payload::InitCluster(init) => Some(ClusterVersion::from_wire(init.cluster_version)),
        Payload::RaiseClusterVersion(raise) => Some(ClusterVersion::from_wire(raise.version)),
        _ => None,
    }
}

/// The first field of `Command`, which every release can read.
#[derive(Message)]
struct CommandHeader {
    #[prost(uint32, tag = "1")]
    version: u32,
}

/// The version that a member must support to apply an encoded command. Every build refuses unreadable bytes alike.
#[must_use]
pub fn of_command(command: &[u8]) -> ClusterVersion {
    ClusterVersion::from_wire(CommandHeader::decode(command).map_or(0, |header| header.version))
}

/// The cluster version of a state, read without interpreting anything else in it.
///
/// # Errors
/// When the cluster's record is damaged.
pub fn of_state(state: &dyn StateRead) -> Result<ClusterVersion, Corrupt> {
    Ok(record::load(state, keys::CLUSTER)?.map_or(ClusterVersion::FIRST, |cluster| of_cluster(&cluster)))
}

/// The same from one record of a snapshot; `None` unless it is the cluster's record.
#[must_use]
pub fn of_record(key: &[u8], value: &[u8]) -> Option<ClusterVersion> {
    (key == keys::CLUSTER).then(|| ClusterRecord::decode(value).ok().as_ref().map(of_cluster)).flatten()
}

pub(crate) fn of_cluster(cluster: &ClusterRecord) -> ClusterVersion {
    ClusterVersion::from_wire(cluster.cluster_version.max(cluster.format))
}

impl From<NotFinalized> for Refusal {
    fn from(error: NotFinalized) -> Self {
        Self::new(ErrorCode::FailedPrecondition, error.cause()).remedy(NotFinalized::REMEDY)
    }
}

impl Machine {
    /// The version that gates features.
    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        self.map.cluster_version
    }

    /// When the cluster reached each version above the first.
    #[must_use]
    pub fn version_steps(&self) -> &[VersionStep] {
        &self.cluster.version_steps
    }

    /// Whether an encoded command may enter the log of a member whose directory requires version `required`. Only a
    /// command that sets the version may be ahead of the cluster, and only once the member has been prepared for it.
    #[must_use]
    pub fn may_propose(&self, command: &[u8], required: ClusterVersion) -> bool {
        let needed = of_command(command);
        let sets_version = || Command::decode(command).ok().and_then(|command| set_by(&command.payload?)).is_some();
        needed <= self.version() || (needed <= required && sets_version()) || planted(Bug::UngatedCommand)
    }

    pub(crate) fn check_version(&self, command: &Command) -> Result<(), Refusal> {
        let (needed, cluster) = (ClusterVersion(command.version), self.version());
        let set = command.payload.as_ref().and_then(set_by);
        if command.version == 0 || set.is_some_and(|set| set > needed) {
            let message = format!("the command has version {needed}, which is too low for what it carries");
            return Err(Refusal::new(ErrorCode::UnsupportedVersion, message));
        }
        if needed > cluster && set.is_none() {
            let cause = NotFinalized { what: "this command", needed, cluster }.cause();
            return Err(Refusal::new(ErrorCode::UnsupportedVersion, cause).remedy(NotFinalized::REMEDY));
        }
        Ok(())
    }

    pub(crate) fn raise_cluster_version(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: RaiseClusterVersion,
    ) -> Outcome<RaiseClusterVersionReply> {
        ctx.touched.settings |= self.reach(ClusterVersion::from_wire(request.version));
        Ok(RaiseClusterVersionReply { version: self.cluster.cluster_version })
    }

    /// Raises the version to at least `version`; whether it rose.
    pub(crate) fn reach(&mut self, version: ClusterVersion) -> bool {
        if version <= self.version() {
            return false;
        }
        // Release 0.1.0 ignores the cluster version of a state, but refuses another format.
        (self.cluster.format, self.cluster.cluster_version) = (version.0, version.0);
        let (first_volume, first_snapshot) = (self.cluster.next_volume, self.cluster.next_snapshot.max(1));
        self.cluster.version_steps.push(VersionStep { version: version.0, first_volume, first_snapshot });
        self.map.cluster_version = version;
        true
    }
}
