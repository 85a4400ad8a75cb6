//! Joins a running cluster. A new member requests an id under its directory id, and starts from the cluster's initial
//! configuration. The log or a snapshot then brings it up to date.
//!
//! The directory id is saved before the first request. So a member that crashes while joining resumes as the same member, and
//! a wiped member never does.

use std::path::Path;
use std::time::Duration;

use cairn_meta_raft::StoreError;
use cairn_proto::meta::change_member_request::Change;
use cairn_proto::meta::meta_client::MetaClient;
use cairn_proto::meta::{AddMember, ChangeMemberReply, ChangeMemberRequest, ErrorCode};
use tokio::time::Instant;
use tonic::Code;
use tonic::transport::Endpoint;
use uuid::Uuid;

use crate::config::Config;
use crate::disk::{self, Beginning};
use crate::services::errors;

/// How long to retry before giving up.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const ATTEMPT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(200);

/// Why a member could not join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The cluster refused the request.
    #[error("the cluster rejected this metadata member: {0}")]
    Refused(String),
    /// No member answered.
    #[error(
        "no metadata member answered at {asked} within {waited_s} s ({last}); check --join, and that the cluster has a leader"
    )]
    Unreachable {
        /// The addresses that were tried.
        asked: String,
        /// Seconds spent trying.
        waited_s: u64,
        /// The last failure.
        last: String,
    },
    /// The assigned id differs from the configured one.
    #[error("the cluster knows this member as {found}, but the command line says {wanted}; omit --id")]
    OtherId {
        /// The id that the cluster assigned.
        found: u64,
        /// The configured id.
        wanted: u64,
    },
    /// The directory cannot be written.
    #[error(transparent)]
    Disk(#[from] StoreError),
}

/// Asks a running cluster to add this member. Returns the assigned id and the directory's initial contents.
pub(crate) async fn join(config: &Config) -> Result<(u64, Beginning), JoinError> {
    let directory = disk::announced(Path::new(&config.dir))?;
    let address = if config.advertise.is_empty() { config.listen.clone() } else { config.advertise.clone() };
    let add = AddMember {
        address: address.clone(),
        replaces: config.replace,
        directory: directory.as_bytes().to_vec().into(),
        ..AddMember::default()
    };
    let reply = ask(config, &add).await?;
    let id = reply.member.as_ref().map_or(0, |member| member.id);
    if config.id != 0 && config.id != id {
        return Err(JoinError::OtherId { found: id, wanted: config.id });
    }
    tracing::info!(member = id, address, reply = %reply.words, "joining the cluster as a new metadata member");
    let addresses = reply.members.iter().map(|m| (m.id, m.address.clone())).collect();
    let cluster = Uuid::from_slice(&reply.cluster).unwrap_or_default();
    Ok((id, Beginning { genesis: reply.genesis, addresses, cluster, directory: Some(directory) }))
}

/// Whether a retry may succeed: no member answered, the member list is not recorded yet, or another member is being added.
fn is_retryable(status: &tonic::Status) -> bool {
    match errors::refused(status) {
        Some(refusal) => matches!(refusal.code(), ErrorCode::Conflict | ErrorCode::FailedPrecondition),
        None => matches!(
            status.code(),
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown | Code::Aborted
        ),
    }
}

async fn ask(config: &Config, add: &AddMember) -> Result<ChangeMemberReply, JoinError> {
    let (members, supported) = (&config.join, config.supported_version);
    let began = Instant::now();
    let (mut last, mut refused) = (String::new(), false);
    while began.elapsed() < JOIN_TIMEOUT {
        for address in members {
            let endpoint = match Endpoint::from_shared(format!("http://{address}")) {
                Ok(endpoint) => endpoint.connect_timeout(Duration::from_secs(1)).timeout(ATTEMPT),
                Err(error) => return Err(JoinError::Refused(format!("`{address}` is not a valid address: {error}"))),
            };
            let change = Some(Change::Add(add.clone()));
            let mut request = tonic::Request::new(ChangeMemberRequest { change, ..ChangeMemberRequest::default() });
            request.metadata_mut().insert(cairn_proto::VERSION_HEADER, supported.0.into());
            let channel = cairn_identity::grpc::channel(&endpoint, config.credentials.clone());
            match MetaClient::new(channel).change_member(request).await {
                Ok(reply) => return Ok(reply.into_inner()),
                Err(status) if is_retryable(&status) => {
                    (last, refused) = (status.message().to_owned(), errors::refused(&status).is_some());
                }
                Err(status) => return Err(JoinError::Refused(status.message().to_owned())),
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
    if refused {
        return Err(JoinError::Refused(last));
    }
    Err(JoinError::Unreachable { asked: members.join(", "), waited_s: JOIN_TIMEOUT.as_secs(), last })
}
