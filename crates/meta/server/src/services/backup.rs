//! Streams a backup of the whole state to a client.

use std::time::Duration;

use cairn_meta_raft::StoreError;
use cairn_proto::meta::BackupPiece;
use tokio::sync::mpsc;
use tonic::{Code, Status};

use super::errors::{explained, status};
use super::meta::MetaService;

/// Pieces buffered for the client, and how long to wait for it to read one.
const BACKUP_PIECES: usize = 4;
const BACKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a backup stream ended early.
enum Unsent {
    /// The client disconnected or stopped reading.
    Gone,
    Store(StoreError),
}

impl From<StoreError> for Unsent {
    fn from(failure: StoreError) -> Self {
        Self::Store(failure)
    }
}

impl MetaService {
    pub(super) async fn start_backup(&self) -> Result<mpsc::Receiver<Result<BackupPiece, Status>>, Status> {
        let busy = || {
            let remedy = "try again when one of the running backups or large reads has finished";
            explained(
                Code::ResourceExhausted,
                "this metadata member is serving too many backups and large reads",
                remedy,
            )
        };
        let permit = self.gateway.aside().ok_or_else(busy)?;
        let view = self.gateway.read_node(|node| node.store().view()).await.map_err(status)?;
        let (pieces, receiver) = mpsc::channel(BACKUP_PIECES);
        let runtime = tokio::runtime::Handle::current();
        // A separate thread reads the whole state at the client's pace. A client that stops reading is dropped, because its
        // backup pins a snapshot of the state.
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let send = |piece| runtime.block_on(pieces.send_timeout(piece, BACKUP_TIMEOUT)).map_err(|_| Unsent::Gone);
            let sent = view.frozen_at(|state, at| {
                crate::backup::pieces(state, at, |piece| match view.failure() {
                    // Reading ended early: this piece may wrongly be marked as the last.
                    Some(failure) => Err(Unsent::Store(failure)),
                    None => send(Ok(piece)),
                })
            });
            if let Err(failure) | Ok(Err(Unsent::Store(failure))) = sent {
                let _ = send(Err(status(crate::gateway::CallError::Store(failure))));
            }
        });
        Ok(receiver)
    }
}
