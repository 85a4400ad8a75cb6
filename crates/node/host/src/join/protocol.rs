//! The join protocol: one request and one reply over TLS, each a length followed by JSON.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use cairn_types::UnsupportedFormat;
use ipnet::Ipv4Net;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::enrolment::{Enrolment, EnrolmentRequest};
use crate::cluster::{Member, Network};
use crate::format::{self, ParseError};
use crate::orchestrator::{Networks, Orchestrator};
use crate::pki::Credentials;

/// The format of both messages that this build writes, and those that it reads.
pub(super) const FORMAT: u32 = 2;
const SUPPORTED: RangeInclusive<u32> = 2..=FORMAT;

/// The server name in the join endpoint's certificate. It is the same for every cluster and address.
pub(super) const SERVER_NAME: &str = "cairn-join";

/// Maximum message size in bytes.
const MAX_MESSAGE_LEN: usize = 64 << 10;

/// A host that wants to join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoiningHost {
    /// The host's name.
    pub node: String,
    /// The address at which other hosts reach it.
    pub address: IpAddr,
    /// Whether it asks to run the control plane even if it is not a metadata member yet.
    #[serde(default)]
    pub control_plane: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct JoinRequest {
    pub(super) format: u32,
    pub(super) secret: Vec<u8>,
    /// The host that asks to join.
    #[serde(rename = "newcomer")] // The key that release 0.1.0 sends and expects.
    pub(super) host: JoiningHost,
    /// Absent from a release without mutual TLS, and when a host is readdressed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) enrolment: Option<EnrolmentRequest>,
}

/// What an admitted host receives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// Every metadata member. The joining host finds itself by its address.
    pub members: Vec<Member>,
    /// The CA certificate (PEM).
    pub authority: String,
    /// The host's part of the orchestrator. Present if the cluster runs pods.
    pub seat: Option<NodeAssignment>,
    /// The host's storage certificates. Present unless security is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enrolment: Option<Enrolment>,
}

/// A joining host's part of the orchestrator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAssignment {
    pub(super) control_plane: bool,
    pub(super) pods: Ipv4Net,
    pub(super) networks: Networks,
    pub(super) load_balancer_pool: Option<String>,
    /// The host's certificates and keys.
    pub credentials: Credentials,
}

impl NodeAssignment {
    /// The orchestrator section of the joining host's configuration.
    #[must_use]
    pub fn orchestrator(&self, network: &Network) -> Orchestrator {
        let like_the_first = Orchestrator::first(network, self.networks, self.load_balancer_pool.clone());
        Orchestrator { control_plane: self.control_plane, pods: self.pods, ..like_the_first }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct JoinReply {
    pub(super) format: u32,
    /// Present if the host is admitted.
    pub(super) welcome: Option<Admission>,
    /// The reason for the refusal, if `welcome` is absent.
    pub(super) refused: String,
}

pub(super) async fn write<T: Serialize>(stream: &mut (impl AsyncWriteExt + Unpin), message: &T) -> std::io::Result<()> {
    let text = serde_json::to_vec(message).map_err(std::io::Error::other)?;
    stream.write_u32_le(text.len() as u32).await?;
    stream.write_all(&text).await?;
    stream.flush().await
}

/// `what` names the message if its format is not supported.
pub(super) async fn read<T: DeserializeOwned>(
    stream: &mut (impl AsyncReadExt + Unpin),
    what: &str,
) -> std::io::Result<Result<T, UnsupportedFormat>> {
    let len = stream.read_u32_le().await? as usize;
    if len > MAX_MESSAGE_LEN {
        return Err(std::io::Error::other(format!(
            "the join message has {len} bytes; at most {MAX_MESSAGE_LEN} are allowed"
        )));
    }
    let mut text = vec![0; len];
    stream.read_exact(&mut text).await?;
    match format::parse(&text, SUPPORTED, what) {
        Ok(message) => Ok(Ok(message)),
        Err(ParseError::Unsupported(error)) => Ok(Err(error)),
        Err(ParseError::Malformed(error)) => Err(std::io::Error::other(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_length_beyond_the_bound_is_refused_before_it_is_believed() {
        let mut bytes = &u32::MAX.to_le_bytes()[..];
        let error = read::<JoinReply>(&mut bytes, "the reply").await.err().unwrap();
        assert!(error.to_string().contains("at most"), "{error}");
    }

    #[tokio::test]
    async fn a_reply_of_another_format_is_not_used_although_it_parses() {
        let mut bytes = Vec::new();
        let welcome = Some(Admission { members: Vec::new(), authority: String::new(), seat: None, enrolment: None });
        write(&mut bytes, &JoinReply { format: 99, welcome, refused: String::new() }).await.unwrap();
        let error = read::<JoinReply>(&mut &bytes[..], "the reply").await.unwrap().err().unwrap();
        format::assert_names_versions(error, FORMAT);
    }
}
