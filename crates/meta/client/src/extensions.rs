//! The `Extensions` service: calls that need cluster version 4 or 5. A `_v2` call that uses no new option is sent as the
//! call that it extends, so callers need not know the cluster's version.

use cairn_proto::meta;
use cairn_proto::meta::extensions_client::ExtensionsClient;
use cairn_types::{BLOCK_SIZE, Feature, VolumeId};

use crate::calls::{ATTACH_ATTEMPT, ATTACH_TIMEOUT, ATTEMPT, TIMEOUT};
use crate::{MetaClient, MetaError};

/// One mutation of the service.
macro_rules! send {
    ($client:expr, $name:ident, $request:expr, $timeout:expr, $attempt:expr) => {{
        let call = |channel, request| async move { ExtensionsClient::new(channel).$name(request).await };
        $client.mutate($timeout, $attempt, $request, call).await
    }};
}

impl MetaClient {
    /// Creates a volume with a sector size or a data key.
    ///
    /// # Errors
    /// [`MetaError`]; 512-byte sectors and keys are refused until the upgrade is finalized.
    pub async fn create_volume_v2(
        &self,
        request: meta::CreateVolumeV2Request,
    ) -> Result<meta::CreateVolumeReply, MetaError> {
        let extended = match request.sector_size {
            _ if !request.backup.is_empty() => self.require_feature(Feature::Backups).await.map(|()| true)?,
            _ if request.key_id != 0 || !request.envelopes.is_empty() => {
                self.require_feature(Feature::Encryption).await.map(|()| true)?
            }
            0 => false,
            BLOCK_SIZE => self.cluster_version().await?.allows(Feature::SectorSize),
            _ => self.require_feature(Feature::SectorSize).await.map(|()| true)?,
        };
        if !extended {
            return self.create_volume(request.volume.unwrap_or_default()).await;
        }
        send!(self, create_volume_v2, request, TIMEOUT, ATTEMPT)
    }

    /// Changes the sector size of a volume that is not attached.
    ///
    /// # Errors
    /// [`MetaError`]; refused until the upgrade is finalized.
    pub async fn set_sector_size(
        &self,
        request: meta::SetSectorSizeRequest,
    ) -> Result<meta::ChangeVolumeReply, MetaError> {
        self.require_feature(Feature::SectorSize).await?;
        send!(self, set_sector_size, request, TIMEOUT, ATTEMPT)
    }

    /// Takes a snapshot. Until the upgrade is finalized, its name must be unique in the cluster despite
    /// `name_per_volume`.
    ///
    /// # Errors
    /// [`MetaError`]; `skip_freeze` is refused until the upgrade is finalized.
    pub async fn create_snapshot_v2(
        &self,
        request: meta::CreateSnapshotV2Request,
    ) -> Result<meta::CreateSnapshotReply, MetaError> {
        if request.skip_freeze {
            self.require_feature(Feature::FreezeOptions).await?;
        } else if !request.name_per_volume || !self.cluster_version().await?.allows(Feature::SnapshotNamesPerVolume) {
            return self.create_snapshot(request.snapshot.unwrap_or_default()).await;
        }
        send!(self, create_snapshot_v2, request, ATTACH_TIMEOUT, ATTACH_ATTEMPT)
    }

    /// Takes snapshots of several volumes as of one moment.
    ///
    /// # Errors
    /// [`MetaError`]; `skip_freeze` is refused until the upgrade is finalized.
    pub async fn create_snapshot_group_v2(
        &self,
        request: meta::CreateSnapshotGroupV2Request,
    ) -> Result<meta::CreateSnapshotGroupReply, MetaError> {
        if !request.skip_freeze {
            return self.create_snapshot_group(request.group.unwrap_or_default()).await;
        }
        self.require_feature(Feature::FreezeOptions).await?;
        send!(self, create_snapshot_group_v2, request, ATTACH_TIMEOUT, ATTACH_ATTEMPT)
    }

    /// Records what an attached node did about a mounted filesystem. The map must allow [`Feature::FreezeOptions`].
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn report_freeze(
        &self,
        mut request: meta::ReportFreezeRequest,
    ) -> Result<meta::ReportFreezeReply, MetaError> {
        if let Some(freeze) = &mut request.freeze {
            freeze.error = cairn_proto::announced_text(&freeze.error);
        }
        send!(self, report_freeze, request, TIMEOUT, ATTEMPT)
    }

    /// Raises a running OSD's capacity. The map must allow [`Feature::GrowingOsds`].
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn grow_osd(&self, request: meta::GrowOsdRequest) -> Result<meta::GrowOsdReply, MetaError> {
        send!(self, grow_osd, request, TIMEOUT, ATTEMPT)
    }

    /// The wrapped keys of an encrypted volume and its snapshots. `data` is the `data_id()` of either.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn volume_keys(&self, data: VolumeId) -> Result<meta::VolumeKeys, MetaError> {
        let call = |channel, request| async move { ExtensionsClient::new(channel).get_volume_keys(request).await };
        self.call_upgraded(TIMEOUT, ATTEMPT, meta::GetVolumeKeysRequest { data: data.0 }, call).await
    }

    /// A page of the encrypted volumes, with their wrapped keys. It is empty until the upgrade is finalized.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn list_volume_keys(
        &self,
        request: meta::ListVolumeKeysRequest,
    ) -> Result<meta::ListVolumeKeysReply, MetaError> {
        if !self.cluster_version().await?.allows(Feature::Encryption) {
            return Ok(meta::ListVolumeKeysReply::default());
        }
        let call = |channel, request| async move { ExtensionsClient::new(channel).list_volume_keys(request).await };
        self.call_upgraded(TIMEOUT, ATTEMPT, request, call).await
    }

    /// Replaces the wrapped keys of an encrypted volume, unless they have changed since they were read.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn rewrap_volume_keys(
        &self,
        request: meta::RewrapVolumeKeysRequest,
    ) -> Result<meta::RewrapVolumeKeysReply, MetaError> {
        send!(self, rewrap_volume_keys, request, TIMEOUT, ATTEMPT)
    }

    /// Switches an attached volume to a new data key. The map must allow [`Feature::Encryption`]. Use
    /// `cairn_client::Holding::rekey`, which handles a lost reply.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn rekey_volume(&self, request: meta::RekeyVolumeRequest) -> Result<meta::EnterPoolReply, MetaError> {
        send!(self, rekey_volume, request, ATTACH_TIMEOUT, ATTACH_ATTEMPT)
    }
}
