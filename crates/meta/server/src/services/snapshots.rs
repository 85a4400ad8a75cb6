//! Waits for a snapshot or a snapshot group to complete. The state machine reports what each snapshot still needs. The member
//! that received the call waits for fences, and aborts the snapshot after a timeout.

use std::time::Duration;

use cairn_meta_core::query;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{
    CreateSnapshotGroupReply, CreateSnapshotReply, FinishSnapshot, Snapshot, SnapshotGroup, SnapshotGroupRef,
    SnapshotPhase, SnapshotRef, VolumeRef, snapshot_group_ref, snapshot_ref, volume_ref,
};
use cairn_types::{Epoch, PoolId, SnapId};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::errors::{explained, status};
use super::kv::unexpected_reply;
use super::meta::MetaService;
use crate::leader::command;

/// How long a snapshot waits for the attached node to freeze its filesystem and finish its writes.
const TAKING_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for several nodes, whose writes are paused meanwhile.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(7);

/// The result of one poll.
enum Progress {
    Complete(Vec<Snapshot>),
    /// Attached nodes have not finished their writes yet.
    Waiting,
    /// A snapshot was aborted or deleted.
    Lost,
}

impl MetaService {
    /// Waits until a snapshot is complete.
    pub(super) async fn wait_for_snapshot(&self, reply: &CreateSnapshotReply) -> Result<Snapshot, Status> {
        let snapshot = reply.snapshot.clone().unwrap_or_default();
        let what = format!("snapshot `{}`", snapshot.name);
        let mut complete = self.wait_for(&what, &[snapshot], Epoch(reply.epoch)).await?;
        complete.pop().ok_or_else(unexpected_reply)
    }

    /// Waits until all snapshots of a group are complete.
    pub(super) async fn wait_for_group(&self, reply: &CreateSnapshotGroupReply) -> Result<SnapshotGroup, Status> {
        let group = reply.group.clone().unwrap_or_default();
        let what = format!("group `{}`", group.name);
        let snapshots = self.wait_for(&what, &group.snapshots, Epoch(reply.epoch)).await?;
        Ok(SnapshotGroup { snapshots, ..group })
    }

    async fn wait_for(&self, what: &str, snapshots: &[Snapshot], epoch: Epoch) -> Result<Vec<Snapshot>, Status> {
        let halts = snapshots.iter().any(|snapshot| snapshot.phase() == SnapshotPhase::Halting);
        let timeout = if halts { QUIESCE_TIMEOUT } else { TAKING_TIMEOUT };
        let deadline = Instant::now() + timeout;
        let mut progresses = self.gateway.progresses();
        let mut given_up = false;
        loop {
            progresses.borrow_and_update();
            match self.poll_snapshots(snapshots, epoch, deadline).await? {
                Progress::Complete(all) => return Ok(all),
                Progress::Lost if given_up => return Err(self.timed_out(what, snapshots, timeout).await),
                Progress::Lost => {
                    let message = format!(
                        "{what} was not taken: {} was attached, detached or taken over meanwhile",
                        if snapshots.len() == 1 { "the volume" } else { "one of its volumes" }
                    );
                    return Err(explained(Code::Aborted, &message, "take it again"));
                }
                Progress::Waiting if given_up => return Err(self.timed_out(what, snapshots, timeout).await),
                Progress::Waiting => {}
            }
            if tokio::time::timeout_at(deadline, progresses.changed()).await.is_err() {
                // It may have completed just before the abort; then it stays complete.
                if let Some(first) = snapshots.first() {
                    self.finish_snapshot(SnapId(first.id), false).await?;
                }
                given_up = true;
            }
        }
    }

    /// Polls the snapshots. If only an earlier attachment could still write, waits for its fence and finishes the snapshot.
    async fn poll_snapshots(
        &self,
        snapshots: &[Snapshot],
        epoch: Epoch,
        deadline: Instant,
    ) -> Result<Progress, Status> {
        let ids: Vec<SnapId> = snapshots.iter().map(|snapshot| SnapId(snapshot.id)).collect();
        let asked = ids.clone();
        let found = self.gateway.query_here(move |_, state| {
            Ok(asked.iter().map(|id| query::snapshot_progress(state, *id)).collect::<Result<Vec<_>, _>>()?)
        });
        let mut complete = Vec::new();
        let mut fenced = false;
        for found in found.await.map_err(status)? {
            let Some((snapshot, unfenced)) = found else { return Ok(Progress::Lost) };
            match snapshot.phase() {
                SnapshotPhase::Ready => complete.push(snapshot),
                SnapshotPhase::Taking | SnapshotPhase::Halting if unfenced => {
                    let pool = PoolId(snapshot.pool);
                    if let Err(error) = self.wait_for_fence(pool, epoch, deadline, "take it again").await {
                        // Abort, because other attached nodes, also those of other volumes, may have paused their writes.
                        self.finish_snapshot(SnapId(snapshot.id), false).await?;
                        return Err(error);
                    }
                    self.finish_snapshot(SnapId(snapshot.id), true).await?;
                    fenced = true;
                }
                SnapshotPhase::Taking | SnapshotPhase::Halting => {}
                SnapshotPhase::Going | SnapshotPhase::Unspecified => return Ok(Progress::Lost),
            }
        }
        match complete.len() == ids.len() {
            true => Ok(Progress::Complete(complete)),
            // Poll again now: there may be no further event to wake the waiter.
            false if fenced => Box::pin(self.poll_snapshots(snapshots, epoch, deadline)).await,
            false => Ok(Progress::Waiting),
        }
    }

    async fn timed_out(&self, what: &str, snapshots: &[Snapshot], timeout: Duration) -> Status {
        let mut attached = Vec::new();
        for snapshot in snapshots {
            let by = VolumeRef { by: Some(volume_ref::By::Id(snapshot.volume)) };
            let volume = self.gateway.query_here(move |_, state| Ok(query::volume(state, &by)?)).await;
            let volume = volume.ok().flatten().unwrap_or_default();
            attached.extend(volume.attachments.iter().map(|a| format!("`{}` on node {}", volume.name, a.node)));
        }
        let message = format!(
            "{what} was not taken: not all attached nodes ({}) finished their writes within {} s",
            attached.join(", "),
            timeout.as_secs()
        );
        let remedy = "see `cairn health` for placement groups that serve no writes, and whether those nodes are up";
        explained(Code::Aborted, &message, remedy)
    }

    /// Finishes or aborts a snapshot and returns it. `None`: it no longer exists.
    async fn finish_snapshot(&self, id: SnapId, taken: bool) -> Result<Option<Snapshot>, Status> {
        let payload = Payload::FinishSnapshot(FinishSnapshot { snapshot: id.0, taken });
        match self.gateway.propose_once(command(payload, String::new())).await.map_err(status) {
            Ok(Answer::FinishSnapshot(reply)) => Ok(reply.snapshot),
            Ok(_) => Err(unexpected_reply()),
            Err(error) if error.code() == Code::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Describes a snapshot reference in a message.
pub(super) fn named_snapshot(by: &SnapshotRef) -> String {
    match &by.by {
        Some(snapshot_ref::By::Id(id)) => format!("with id {id}"),
        Some(snapshot_ref::By::Name(name)) => format!("`{name}`"),
        None => "without a name".to_owned(),
    }
}

/// Describes a snapshot group reference in a message.
pub(super) fn named_group(by: &SnapshotGroupRef) -> String {
    match &by.by {
        Some(snapshot_group_ref::By::Id(id)) => format!("with id {id}"),
        Some(snapshot_group_ref::By::Name(name)) => format!("`{name}`"),
        None => "without a name".to_owned(),
    }
}
