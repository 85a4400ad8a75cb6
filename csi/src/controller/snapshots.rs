//! Implements the controller service's snapshot calls, and finds the source of a restore or clone.

use cairn_meta_client::MetaClient;
use cairn_proto::csi::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use cairn_proto::{csi, meta};
use cairn_types::handle::HandleScope;
use cairn_types::id::mix;
use cairn_types::{SnapId, VolumeId};
use tonic::Code;

use super::calls::{Calls, Outcome, signed};
use super::consistency::{self, WithConsistency};
use super::{backups, restore_size};
use crate::capacity::CapacityError;
use crate::error::CsiError;
use crate::fields::{checked_name, present};
use crate::handles::Handles;
use crate::parameters::SnapshotParameters;

const FOREIGN_SNAPSHOT_REMEDY: &str = "nothing was deleted, and the data may still exist in that cluster; to remove only the \
    VolumeSnapshotContent, set its deletionPolicy to Retain and delete it";

pub(super) fn by_id(snapshot: SnapId) -> meta::SnapshotRef {
    meta::SnapshotRef { by: Some(meta::snapshot_ref::By::Id(snapshot.0)) }
}

pub(super) fn of_volume(volume: VolumeId) -> meta::VolumeRef {
    meta::VolumeRef { by: Some(meta::volume_ref::By::Id(volume.0)) }
}

impl Calls {
    /// The snapshot from which a new volume is cloned. If the source is a volume, a temporary snapshot is taken, under a name
    /// that a retry finds again.
    pub(super) async fn content(
        &self,
        name: &str,
        source: Option<&csi::VolumeContentSource>,
        skip_freeze: bool,
    ) -> Outcome<Option<meta::Snapshot>> {
        match source.map(|source| &source.r#type) {
            None => Ok(None),
            Some(None) => Err(CsiError::Missing("volume_content_source.type")),
            Some(Some(Source::Snapshot(SnapshotSource { snapshot_id }))) => {
                let text = present("volume_content_source.snapshot.snapshot_id", snapshot_id)?;
                let Some(id) = backups::id_in(text) else { return Ok(Some(self.snapshot(text).await?)) };
                let backup = self.backup(id).await?.ok_or_else(|| CsiError::NoSnapshot(text.to_owned()))?;
                Ok(Some(backups::as_snapshot(&backup)))
            }
            Some(Some(Source::Volume(VolumeSource { volume_id }))) => {
                let text = present("volume_content_source.volume.volume_id", volume_id)?;
                Ok(Some(self.take(&temporary_name(name), self.handles.volume(text).await?, skip_freeze).await?))
            }
        }
    }

    /// Deletes the temporary snapshot of a clone. Its data is freed with the clone, or at once if there is no clone.
    pub(super) async fn release(&self, name: &str, source: Option<&csi::VolumeContentSource>) -> Outcome<()> {
        if let Some(Source::Volume(_)) = source.and_then(|source| source.r#type.as_ref()) {
            let by = Some(meta::snapshot_ref::By::Name(temporary_name(name)));
            let snapshot = Some(meta::SnapshotRef { by });
            self.meta.delete_snapshot(meta::DeleteSnapshotRequest { mutation: None, snapshot }).await?;
        }
        Ok(())
    }

    /// The volumes of a snapshot or group that exist. A repeated call succeeds although its sources are gone, so the
    /// metadata service decides about the missing ones.
    pub(super) async fn sources(&self, ids: &[VolumeId]) -> Outcome<Vec<meta::Volume>> {
        let mut volumes = Vec::with_capacity(ids.len());
        for id in ids {
            match self.meta.volume(*id).await {
                Err(error) if error.is_not_found() => {}
                found => volumes.push(found?),
            }
        }
        Ok(volumes)
    }

    async fn exists(&self, name: &str) -> Outcome<bool> {
        let snapshot = Some(meta::SnapshotRef { by: Some(meta::snapshot_ref::By::Name(name.to_owned())) });
        match self.meta.get_snapshot(meta::GetSnapshotRequest { snapshot }).await {
            Err(error) if error.is_not_found() => Ok(false),
            found => Ok(found.map(|_| true)?),
        }
    }

    async fn take(&self, name: &str, volume: VolumeId, skip_freeze: bool) -> Outcome<meta::Snapshot> {
        let sources = self.sources(&[volume]).await?;
        if let Err(error) = self.flatten_at_limit(&sources).await
            && !self.exists(name).await?
        {
            return Err(error);
        }
        let snapshot = Some(meta::CreateSnapshotRequest {
            mutation: None,
            name: name.to_owned(),
            volume: Some(of_volume(volume)),
            labels: restore_size::snapshot_labels(&sources),
        });
        let request = meta::CreateSnapshotV2Request { snapshot, skip_freeze, ..Default::default() };
        let mut taken = self.meta.create_snapshot_v2(request.clone()).await;
        if self.prepare_snapshot_retry(taken.as_ref().err(), &sources).await? {
            taken = self.meta.create_snapshot_v2(request).await;
        }
        let reply = taken.map_err(|error| match error.is_not_found() {
            true => self.handles.no_volume(volume),
            false => error.into(),
        })?;
        reply.snapshot.ok_or(CsiError::Unreadable("snapshot")).inspect(consistency::log)
    }

    async fn snapshot(&self, text: &str) -> Outcome<meta::Snapshot> {
        find(&self.meta, &self.handles, text).await?.snapshot.ok_or(CsiError::Unreadable("snapshot"))
    }

    pub(super) async fn create_snapshot(
        &self,
        request: csi::CreateSnapshotRequest,
    ) -> Outcome<WithConsistency<csi::CreateSnapshotResponse>> {
        let name = checked_name(&request.name)?;
        let volume = present("source_volume_id", &request.source_volume_id)?;
        let parameters = SnapshotParameters::parse("VolumeSnapshotClass", &request.parameters)?;
        let volume = self.handles.volume(volume).await?;
        let _guard = self.locks.lock(&format!("snapshot {name}")).await;
        if let Some(target) = &parameters.backup_target {
            let snapshot = Some(self.create_backup(name, volume, target, parameters.skip_freeze).await?);
            return Ok(WithConsistency { reply: csi::CreateSnapshotResponse { snapshot }, reason: None });
        }
        let snapshot = self.take(name, volume, parameters.skip_freeze).await?;
        tracing::info!(snapshot = snapshot.id, volume = volume.0, "snapshot taken");
        let reply = csi::CreateSnapshotResponse { snapshot: Some(shown(&self.handles.scope().await?, &snapshot)) };
        Ok(WithConsistency { reply, reason: consistency::reason(&snapshot) })
    }

    pub(super) async fn delete_snapshot(
        &self,
        request: csi::DeleteSnapshotRequest,
    ) -> Outcome<csi::DeleteSnapshotResponse> {
        let text = present("snapshot_id", &request.snapshot_id)?;
        if let Some(id) = backups::id_in(text) {
            return self.delete_backup(id).await.map(|()| csi::DeleteSnapshotResponse {});
        }
        let number = self.handles.number(text).await.map_err(|error| error.with_remedy(FOREIGN_SNAPSHOT_REMEDY))?;
        // A malformed id was never issued, so the snapshot counts as deleted.
        if let Some(id) = number {
            self.check_not_in_group(text).await?;
            let request = meta::DeleteSnapshotRequest { mutation: None, snapshot: Some(by_id(SnapId(id))) };
            match self.meta.delete_snapshot(request).await {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                _ => {}
            }
        }
        Ok(csi::DeleteSnapshotResponse {})
    }

    /// Rejects a member of a snapshot group, which can only be deleted with its group.
    async fn check_not_in_group(&self, text: &str) -> Outcome<()> {
        match self.snapshot(text).await {
            Ok(snapshot) if snapshot.group != 0 => {
                let group = self.handles.scope().await?.snapshot(snapshot.group).to_string();
                Err(CsiError::Grouped { snapshot: text.to_owned(), group })
            }
            Ok(_) | Err(CsiError::NoSnapshot(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn get_snapshot(&self, request: csi::GetSnapshotRequest) -> Outcome<csi::GetSnapshotResponse> {
        if let Some(id) = backups::id_in(&request.snapshot_id) {
            let found =
                self.backup_as_snapshot(id).await?.ok_or_else(|| CsiError::NoSnapshot(request.snapshot_id.clone()))?;
            return Ok(csi::GetSnapshotResponse { snapshot: Some(found) });
        }
        let snapshot = self.snapshot(present("snapshot_id", &request.snapshot_id)?).await?;
        Ok(csi::GetSnapshotResponse { snapshot: Some(shown(&self.handles.scope().await?, &snapshot)) })
    }

    pub(super) async fn list_snapshots(
        &self,
        request: csi::ListSnapshotsRequest,
    ) -> Outcome<WithConsistency<csi::ListSnapshotsResponse>> {
        let page_size = u32::try_from(request.max_entries)
            .map_err(|_| CsiError::Capacity(CapacityError::Negative(request.max_entries.into())))?;
        if let Some(id) = backups::id_in(&request.snapshot_id) {
            let is_of_source =
                |found: &csi::Snapshot| ["", &found.source_volume_id].contains(&request.source_volume_id.as_str());
            let found = self.backup_as_snapshot(id).await?.filter(is_of_source);
            let entries =
                Vec::from_iter(found.map(|found| csi::list_snapshots_response::Entry { snapshot: Some(found) }));
            return Ok(WithConsistency {
                reply: csi::ListSnapshotsResponse { entries, next_token: String::new() },
                reason: None,
            });
        }
        let source = self.handles.number(&request.source_volume_id).await?;
        if !request.snapshot_id.is_empty() {
            let found = match self.snapshot(&request.snapshot_id).await {
                Ok(snapshot) => Some(snapshot),
                Err(CsiError::NoSnapshot(_)) => None,
                Err(error) => return Err(error),
            };
            let found = found.filter(|snapshot| request.source_volume_id.is_empty() || source == Some(snapshot.volume));
            let reason = found.as_ref().and_then(consistency::reason);
            return Ok(WithConsistency { reply: self.page(found.as_slice(), String::new()).await?, reason });
        }
        if source.is_none() && !request.source_volume_id.is_empty() {
            return Ok(WithConsistency { reply: csi::ListSnapshotsResponse::default(), reason: None });
        }
        let volume = source.map(VolumeId).map(of_volume);
        let page_token = request.starting_token.clone();
        let list = meta::ListSnapshotsRequest { page_size, page_token, volume };
        let reply = self.meta.list_snapshots(list).await.map_err(|error| match error.code() {
            Code::InvalidArgument | Code::OutOfRange if !request.starting_token.is_empty() => {
                CsiError::PageToken(request.starting_token.clone())
            }
            _ => error.into(),
        })?;
        Ok(WithConsistency { reply: self.page(&reply.snapshots, reply.next_page_token).await?, reason: None })
    }

    /// Lists the snapshots that are ready.
    async fn page(&self, snapshots: &[meta::Snapshot], next_token: String) -> Outcome<csi::ListSnapshotsResponse> {
        let scope = self.handles.scope().await?;
        let ready = snapshots.iter().filter(|snapshot| snapshot.phase() == meta::SnapshotPhase::Ready);
        let entry = |snapshot| csi::list_snapshots_response::Entry { snapshot: Some(shown(&scope, snapshot)) };
        Ok(csi::ListSnapshotsResponse { entries: ready.map(entry).collect(), next_token })
    }
}

/// The snapshot with this id, and what is needed to read it.
pub(crate) async fn find(meta: &MetaClient, handles: &Handles, text: &str) -> Outcome<meta::GetSnapshotReply> {
    let missing = || CsiError::NoSnapshot(text.chars().take(128).collect());
    let id = handles.number(text).await?.ok_or_else(missing)?;
    let request = meta::GetSnapshotRequest { snapshot: Some(by_id(SnapId(id))) };
    meta.get_snapshot(request).await.map_err(|error| if error.is_not_found() { missing() } else { error.into() })
}

/// The name of the temporary snapshot from which a volume is cloned.
fn temporary_name(clone: &str) -> String {
    match format!("clone:{clone}") {
        name if name.len() <= 128 => name,
        // Two long names may have the same prefix.
        _ => format!("clone:{:016x}", clone.bytes().fold(0, |hash, byte| mix(hash ^ u64::from(byte)))),
    }
}

pub(super) fn shown(scope: &HandleScope, snapshot: &meta::Snapshot) -> csi::Snapshot {
    csi::Snapshot {
        size_bytes: signed(restore_size::of_snapshot(snapshot)),
        snapshot_id: scope.snapshot(snapshot.id).to_string(),
        source_volume_id: scope.volume(snapshot.volume).to_string(),
        creation_time: Some(at(snapshot.created_at_s)),
        ready_to_use: snapshot.phase() == meta::SnapshotPhase::Ready,
        group_snapshot_id: match snapshot.group {
            0 => String::new(),
            group => scope.snapshot(group).to_string(),
        },
    }
}

/// Converts Unix seconds to a protobuf timestamp.
pub(super) fn at(seconds: u64) -> prost_types::Timestamp {
    prost_types::Timestamp { seconds: i64::try_from(seconds).unwrap_or(i64::MAX), nanos: 0 }
}
