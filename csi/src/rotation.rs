//! CSI-Addons key rotation. Its controller calls the node that has the volume, but any plugin can do the work: only the
//! envelopes in the metadata service change.

use cairn_keys::KeyError;
use cairn_meta_client::MetaClient;
use cairn_proto::csi_addons::encryptionkeyrotation::encryption_key_rotation_controller_server::EncryptionKeyRotationController;
use cairn_proto::csi_addons::encryptionkeyrotation::{EncryptionKeyRotateRequest, EncryptionKeyRotateResponse};
use tonic::{Request, Response, Status};

use crate::call;
use crate::error::CsiError;
use crate::fields::present;
use crate::handles::Handles;
use crate::keys::{EncryptionError, KeySource};

/// Serves `encryptionkeyrotation.EncryptionKeyRotationController`.
pub(crate) struct RotationService {
    /// `None` in a node plugin without `--meta`. It still answers, because CSI-Addons takes `UNIMPLEMENTED` for success.
    pub(crate) meta: Option<MetaClient>,
    pub(crate) keys: KeySource,
}

#[tonic::async_trait]
impl EncryptionKeyRotationController for RotationService {
    async fn encryption_key_rotate(
        &self,
        request: Request<EncryptionKeyRotateRequest>,
    ) -> Result<Response<EncryptionKeyRotateResponse>, Status> {
        let id = call::request_id(&request);
        let request = request.into_inner();
        let meta = self.meta.as_ref().map(|meta| meta.with_request_id(&id));
        let (subject, keys) = (request.volume_id.clone(), self.keys.with_secrets(&request.secrets));
        call::run("rotate_key", &id, &subject, rotate(meta, keys, request)).await
    }
}

async fn rotate(
    meta: Option<MetaClient>,
    keys: KeySource,
    request: EncryptionKeyRotateRequest,
) -> Result<EncryptionKeyRotateResponse, CsiError> {
    let handle = present("volume_id", &request.volume_id)?;
    if !request.encryption_key.is_empty() {
        return Err(EncryptionError::KeyInRequest.into());
    }
    let meta = meta.ok_or(EncryptionError::NoMeta)?;
    let volume = meta.volume(Handles::new(meta.clone()).volume(handle).await?).await?;
    if volume.key_id == 0 {
        return Err(EncryptionError::from(KeyError::NotEncrypted(volume.name)).into());
    }
    let rotated = keys.store().await?.rotate(&meta, volume.data_id(), None).await.map_err(EncryptionError::from)?;
    let version = rotated.envelopes.iter().map(|envelope| envelope.version).min();
    tracing::info!(
        volume = volume.id,
        wrapping_key_version = version,
        "data keys wrapped with the current wrapping key"
    );
    Ok(EncryptionKeyRotateResponse {})
}
