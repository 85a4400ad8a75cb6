//! Maps the daemon's errors to gRPC status codes.

use tonic::{Code, Status};

use crate::choice::ChoiceError;
use crate::daemon::DaemonError;
use crate::exporter::ExportError;
use crate::source::SourceError;

impl From<DaemonError> for Status {
    fn from(error: DaemonError) -> Self {
        let code = match &error {
            DaemonError::Choice(ChoiceError::Unknown { .. }) => Code::InvalidArgument,
            DaemonError::Choice(_) => Code::FailedPrecondition,
            DaemonError::ConflictingExport { .. } => Code::AlreadyExists,
            DaemonError::NotExported { .. } => Code::NotFound,
            DaemonError::NotExclusive { .. } => Code::FailedPrecondition,
            DaemonError::TooMany | DaemonError::TooManyKeys { .. } => Code::ResourceExhausted,
            DaemonError::Source(SourceError::Ended { .. } | SourceError::MissingKey(_)) => Code::FailedPrecondition,
            DaemonError::Source(SourceError::Unreachable(_)) => Code::Unavailable,
            DaemonError::Source(SourceError::Refused { code, .. }) => *code,
            DaemonError::Export(ExportError::InUse { .. } | ExportError::FixedSize(_)) => Code::FailedPrecondition,
            DaemonError::Export(ExportError::Keeper(_)) => Code::Unavailable,
            DaemonError::Export(ExportError::Unavailable { .. } | ExportError::Format(_)) => Code::FailedPrecondition,
            DaemonError::Export(_) | DaemonError::Record(_) => Code::Internal,
        };
        Self::new(code, error.to_string())
    }
}
