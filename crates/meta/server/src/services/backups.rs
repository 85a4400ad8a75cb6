//! The `Backups` gRPC service: the backups of volumes. `backup` streams the backup of the metadata itself.

use std::time::Duration;

use cairn_meta_core::backups;
use cairn_proto::meta::backups_server::Backups;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{
    AttachReply, AttachRequest, BackupInfo, BackupState, ChangeBackupsReply, ChangeBackupsRequest, GetBackupRequest,
    GetBackupStateRequest, ListBackupsReply, ListBackupsRequest,
};
use cairn_types::{Epoch, PoolId};
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use super::Origin;
use super::errors::status;
use super::kv::unexpected_reply;
use super::meta::{FENCE_TIMEOUT, MetaService, RETRY_REMEDY};
use crate::clock;

type Reply<T> = Result<Response<T>, Status>;

const MAX_WAIT: Duration = Duration::from_secs(5);

#[tonic::async_trait]
impl Backups for MetaService {
    async fn get_backup_state(&self, request: Request<GetBackupStateRequest>) -> Reply<BackupState> {
        let GetBackupStateRequest { after_serial, wait_ms } = request.into_inner();
        let deadline = Instant::now() + Duration::from_millis(wait_ms.into()).min(MAX_WAIT);
        let mut progresses = self.gateway.progresses();
        while Instant::now() < deadline {
            progresses.borrow_and_update();
            let serial = self.gateway.local(|machine, _| machine.backup_serial()).await.map_err(status)?;
            if serial != after_serial || !matches!(timeout_at(deadline, progresses.changed()).await, Ok(Ok(()))) {
                break;
            }
        }
        let state = self.gateway.query(|machine, state| Ok(backups::state(machine, state, clock::now_s())?));
        state.await.map(Response::new).map_err(status)
    }

    async fn get_backup(&self, request: Request<GetBackupRequest>) -> Reply<BackupInfo> {
        let id = request.into_inner().id;
        self.gateway.query(move |_, state| backups::get(state, &id)).await.map(Response::new).map_err(status)
    }

    async fn list_backups(&self, request: Request<ListBackupsRequest>) -> Reply<ListBackupsReply> {
        let request = request.into_inner();
        self.gateway.query(move |_, state| backups::list(state, &request)).await.map(Response::new).map_err(status)
    }

    async fn change_backups(&self, request: Request<ChangeBackupsRequest>) -> Reply<ChangeBackupsReply> {
        let (origin, mut request) = (Origin::of(&request), request.into_inner());
        let mutation = request.mutation.take();
        match self.carry_out("ChangeBackups", Payload::ChangeBackups(request), mutation, origin).await? {
            Answer::ChangeBackups(reply) => Ok(Response::new(reply)),
            _ => Err(unexpected_reply()),
        }
    }

    async fn attach_restoring(&self, request: Request<AttachRequest>) -> Reply<AttachReply> {
        let address = request.remote_addr().map(|from| from.ip().to_canonical().to_string()).unwrap_or_default();
        let (origin, mut request) = (Origin::of(&request), AttachRequest { address, ..request.into_inner() });
        let mutation = request.mutation.take();
        let answer = self.carry_out("AttachRestoring", Payload::AttachRestoring(request), mutation, origin).await?;
        let Answer::Attach(reply) = answer else { return Err(unexpected_reply()) };
        let pool = PoolId(reply.volume.as_ref().map_or(0, |volume| volume.pool));
        self.wait_for_fence(pool, Epoch(reply.epoch), Instant::now() + FENCE_TIMEOUT, RETRY_REMEDY).await?;
        Ok(Response::new(reply))
    }
}
