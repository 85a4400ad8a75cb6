//! Checks the handles in a request against the cluster, and gives the scope that prints those of a reply.

use std::sync::OnceLock;

use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::meta::{StatusRequest, VersionStep};
use cairn_types::handle::{FirstIds, Handle, HandleScope};
use cairn_types::{ClusterVersion, VolumeId};

use crate::error::CsiError;
use crate::fields::present;

/// Reads how the cluster spells its handles. Call it after reading the objects whose handles are to be printed.
///
/// # Errors
/// [`MetaError`].
pub async fn handle_scope(meta: &MetaClient) -> Result<HandleScope, MetaError> {
    let status = meta.status(StatusRequest { confirmed: true }).await?;
    if status.cluster_id.is_empty() {
        let (message, remedy) = ("the cluster is still being created; try again".to_owned(), "try again".to_owned());
        return Err(MetaError::Refused { code: tonic::Code::Unavailable, message, remedy, reason: String::new() });
    }
    let invalid = |_| MetaError::Unreadable(format!("`{}` is not a cluster id", status.cluster_id));
    let cluster = status.cluster_id.parse().map_err(invalid)?;
    let first_ids = |step: &VersionStep| FirstIds {
        version: ClusterVersion(step.version),
        volume: step.first_volume,
        snapshot: step.first_snapshot,
    };
    let version = ClusterVersion::from_wire(status.cluster_version);
    Ok(HandleScope::new(cluster, version, status.version_steps.iter().map(first_ids)))
}

/// The handles of one CSI call. Nothing is kept between calls: the cluster may be reinstalled under a running driver.
///
/// A call reads the scope at most once. A numeric handle needs none, and a scoped handle is accepted only by a scope that
/// is final and so also prints the reply.
pub(crate) struct Handles {
    meta: MetaClient,
    enabled: OnceLock<HandleScope>,
}

impl Handles {
    pub(crate) fn new(meta: MetaClient) -> Self {
        Self { meta, enabled: OnceLock::new() }
    }

    /// The scope that prints the objects read so far.
    pub(crate) async fn scope(&self) -> Result<HandleScope, CsiError> {
        if let Some(scope) = self.enabled.get() {
            return Ok(*scope);
        }
        let scope = handle_scope(&self.meta).await?;
        Ok(if scope.is_enabled() { *self.enabled.get_or_init(|| scope) } else { scope })
    }

    /// The id of a handle's object in this cluster.
    pub(crate) async fn resolve(&self, handle: Handle) -> Result<u64, CsiError> {
        match handle.cluster {
            None => Ok(handle.number),
            Some(_) => Ok(self.scope().await?.resolve(handle)?),
        }
    }

    /// The same from text. `None`: it is malformed, so no cluster ever issued it.
    pub(crate) async fn number(&self, text: &str) -> Result<Option<u64>, CsiError> {
        match Handle::parse(text) {
            Some(handle) => self.resolve(handle).await.map(Some),
            None => Ok(None),
        }
    }

    /// The id of a volume that must exist.
    pub(crate) async fn volume(&self, text: &str) -> Result<VolumeId, CsiError> {
        self.resolve(volume_handle(text)?).await.map(VolumeId)
    }

    /// The same for each handle in the repeated field `field`.
    pub(crate) async fn volumes(&self, field: &'static str, texts: &[String]) -> Result<Vec<VolumeId>, CsiError> {
        let mut volumes = Vec::with_capacity(texts.len());
        for text in texts {
            volumes.push(self.volume(present(field, text)?).await?);
        }
        Ok(volumes)
    }

    /// The error for a volume that does not exist. It costs no call to the metadata service.
    pub(crate) fn no_volume(&self, VolumeId(number): VolumeId) -> CsiError {
        let handle = self.enabled.get().map_or(Handle { cluster: None, number }, |scope| scope.volume(number));
        CsiError::NoVolume(handle.to_string())
    }
}

/// Parses the handle of a volume that must exist. The result is not checked against the cluster.
pub(crate) fn volume_handle(text: &str) -> Result<Handle, CsiError> {
    Handle::parse(text).ok_or_else(|| CsiError::NoVolume(text.chars().take(128).collect()))
}
