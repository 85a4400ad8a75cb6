//! The status socket, on which one process says whether it is ready, or why not.
//!
//! The gRPC socket cannot do that for a pod: the old and the new pod of a node share its path. The answer to a connection is one
//! line, `ready` or the reason.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use crate::daemon::{Daemon, RECONNECTING};

const READY: &str = "ready";
/// Bytes of an answer that are read.
const MAX_ANSWER: u64 = 16 << 10;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) enum Phase {
    /// Not ready, for this reason.
    Waiting(String),
    /// Another process serves this node's volumes, and this one takes them over when that one exits.
    Standby,
    /// It has the directory and accepts requests.
    Started(Arc<Daemon>),
}

#[derive(Clone)]
pub(crate) struct Readiness(Arc<Mutex<Phase>>);

impl Readiness {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(Phase::Waiting("the attach daemon is starting".into()))))
    }

    pub(crate) fn set(&self, phase: Phase) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = phase;
    }

    /// Answers one connection at a time, for ever.
    pub(crate) async fn serve(self, listener: UnixListener) {
        loop {
            let Ok((mut peer, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            };
            let line = self.check().await.err().unwrap_or_else(|| READY.into()) + "\n";
            // A probe that has given up needs no answer.
            let _ = peer.write_all(line.as_bytes()).await;
        }
    }

    /// A volume that was fenced or lost counts as done: waiting does not change it, and would stop a rolling update for ever.
    async fn check(&self) -> Result<(), String> {
        let phase = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let daemon = match phase {
            Phase::Waiting(reason) => return Err(reason),
            Phase::Standby => return Ok(()),
            Phase::Started(daemon) => daemon,
        };
        let pending: Vec<_> = daemon.list().await.into_iter().filter(|export| export.state == RECONNECTING).collect();
        if let Some(first) = pending.first() {
            let cause = daemon.takeover_error(first.volume).map(|(_, error)| format!(": {error}")).unwrap_or_default();
            return Err(format!(
                "{} of its volumes are not served yet, such as `{}`{cause}",
                pending.len(),
                first.record.name
            ));
        }
        daemon.exporters.choose("", None).await.map(drop).map_err(|error| error.to_string())
    }
}

/// Asks the daemon behind a status socket whether it is ready.
///
/// # Errors
/// Why it is not.
pub async fn attach_readiness(status_socket: &Path) -> Result<(), String> {
    let ask = async {
        let mut answer = String::new();
        UnixStream::connect(status_socket).await?.take(MAX_ANSWER).read_to_string(&mut answer).await?;
        if answer.is_empty() { Err(std::io::Error::from(std::io::ErrorKind::UnexpectedEof)) } else { Ok(answer) }
    };
    match tokio::time::timeout(ANSWER_TIMEOUT, ask).await.unwrap_or_else(|late| Err(late.into())) {
        Ok(answer) if answer.trim_end() == READY => Ok(()),
        Ok(answer) => Err(answer.trim_end().to_owned()),
        Err(error) => Err(format!("{} does not answer: {error}", status_socket.display())),
    }
}
