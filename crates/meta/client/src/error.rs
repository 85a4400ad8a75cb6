//! Errors of calls to the metadata service.

use tonic::{Code, Status};

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    /// No member answered before the deadline. A mutation may or may not have been applied; repeat it with the same name to
    /// find out.
    #[error(
        "the metadata service did not answer within {waited_ms} ms (asked {endpoints}): {last}; \
         check that a majority of its members runs"
    )]
    Unreachable {
        /// The addresses that were tried.
        endpoints: String,
        /// Milliseconds spent trying.
        waited_ms: u64,
        /// The error of the last attempt.
        last: String,
    },
    /// The service understood and refused.
    #[error("{message}")]
    Refused {
        /// gRPC code, for programs.
        code: Code,
        /// Cause and remedy, for people.
        message: String,
        /// The remedy alone; empty if the service gave none.
        remedy: String,
        /// The state machine's reason code, if the state machine refused.
        reason: String,
    },
    /// An endpoint is not of the form host:port.
    #[error("`{0}` is not an endpoint of the metadata service; write host:port")]
    BadEndpoint(String),
    /// A member sent a response that cannot be decoded.
    #[error("a metadata member sent an unreadable answer: {0}")]
    Unreadable(String),
}

impl MetaError {
    /// The equivalent gRPC code, for passing the error on.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Unreachable { .. } => Code::Unavailable,
            Self::Refused { code, .. } => *code,
            Self::BadEndpoint(_) => Code::InvalidArgument,
            Self::Unreadable(_) => Code::Internal,
        }
    }

    /// The suggested remedy; empty if there is none.
    #[must_use]
    pub fn remedy(&self) -> &str {
        match self {
            Self::Refused { remedy, .. } => remedy,
            Self::Unreachable { .. } => "check that a majority of the metadata members runs",
            Self::BadEndpoint(_) => "write host:port",
            Self::Unreadable(_) => "run the same version everywhere",
        }
    }

    /// Whether a quota of a pool or a node was exceeded, as opposed to running out of space.
    #[must_use]
    pub fn is_quota_exceeded(&self) -> bool {
        matches!(self, Self::Refused { reason, .. } if reason == "QUOTA_EXCEEDED")
    }

    /// Whether the service definitely refused the request, so that it was not applied. After any other error it may have been
    /// applied, or may still be.
    #[must_use]
    pub fn is_decided(&self) -> bool {
        let decided = [
            Code::InvalidArgument,
            Code::NotFound,
            Code::FailedPrecondition,
            Code::ResourceExhausted,
            Code::OutOfRange,
            Code::PermissionDenied,
        ];
        matches!(self, Self::Refused { code, .. } if decided.contains(code))
    }

    /// Whether the requested object does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.code() == Code::NotFound
    }
}

impl From<Status> for MetaError {
    fn from(status: Status) -> Self {
        let text =
            |name| status.metadata().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned();
        let (remedy, reason) = (text(REMEDY), text(REASON));
        Self::Refused { code: status.code(), message: status.message().to_owned(), remedy, reason }
    }
}

/// The trailers that carry the remedy and the reason code.
const REMEDY: &str = "cairn-remedy";
const REASON: &str = "cairn-reason";

/// Whether the service has evicted the client's session. The command may have been applied earlier.
pub(crate) fn is_session_expired(status: &Status) -> bool {
    status.metadata().get(REASON).is_some_and(|reason| reason == "SESSION_EXPIRED")
}

/// Whether the service itself timed out and explains why, as opposed to a broken connection.
pub(crate) fn is_explained(status: &Status) -> bool {
    status.code() == Code::DeadlineExceeded && status.metadata().contains_key(REMEDY)
}

/// Whether a retry, at this member or another, may succeed.
pub(crate) fn is_transient(status: &Status) -> bool {
    // tonic reports its own timeouts and broken connections as `Cancelled` and `Unknown`. `DataLoss` comes from a member
    // whose disk has failed; the other members still have the data.
    let transient = [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled, Code::Unknown, Code::DataLoss];
    transient.contains(&status.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_service_decides() {
        let refused = |code| MetaError::from(Status::new(code, "")).is_decided();
        assert!(refused(Code::FailedPrecondition) && refused(Code::NotFound));
        // After a session has expired, the outcome is unknown.
        assert!(!refused(Code::Aborted) && !refused(Code::Unavailable) && !refused(Code::Internal));
    }

    #[test]
    fn a_member_with_a_broken_disk_is_passed_over() {
        assert!(is_transient(&Status::data_loss("the store failed")));
        assert!(!is_transient(&Status::internal("a bug")));
    }
}
