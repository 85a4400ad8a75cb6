//! Common handling of CSI calls. Each has a request id that links its log lines to those of the services it calls, and runs
//! in its own task, so that a disconnecting caller does not interrupt it.

use std::time::Duration;

use tonic::{Request, Response, Status};
use tracing::{Instrument, info_span};
use uuid::Uuid;

use crate::error::CsiError;

/// The metadata key under which request ids travel.
const REQUEST_ID: &str = "x-request-id";

/// The caller's id, or a new one.
pub(crate) fn request_id<T>(request: &Request<T>) -> String {
    let given = request.metadata().get(REQUEST_ID).and_then(|value| value.to_str().ok());
    given.filter(|id| !id.is_empty()).map_or_else(|| format!("csi-{}", Uuid::new_v4().simple()), str::to_owned)
}

/// How long the caller waits for the reply, if it says so: up to eight digits and a unit in `grpc-timeout`.
pub(crate) fn timeout<T>(request: &Request<T>) -> Option<Duration> {
    let text = request.metadata().get("grpc-timeout")?.to_str().ok()?;
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(count.parse().ok()?)
}

/// Runs the body of a call. Each of its log lines has `subject`, a volume's id or name. Secrets and mount flags are never logged.
pub(crate) async fn run<T, F>(
    call: &'static str,
    request_id: &str,
    subject: &str,
    body: F,
) -> Result<Response<T>, Status>
where
    T: Send + 'static,
    F: Future<Output = Result<T, CsiError>> + Send + 'static,
{
    let span = info_span!("csi", call, request_id, subject);
    let logged = async move {
        let outcome = body.await;
        match &outcome {
            Ok(_) => tracing::info!("CSI call done"),
            Err(error) => tracing::warn!(code = ?error.code(), %error, "CSI call refused"),
        }
        outcome
    };
    match tokio::spawn(logged.instrument(span)).await {
        Ok(outcome) => outcome.map(Response::new).map_err(Status::from),
        Err(error) => Err(Status::internal(format!("a bug in the CSI driver: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_is_read_from_the_header() {
        let read = |text: &'static str| {
            let mut request = Request::new(());
            request.metadata_mut().insert("grpc-timeout", text.parse().unwrap());
            timeout(&request).map(|timeout| timeout.as_millis())
        };
        assert_eq!(["119999m", "2M", "5000u"].map(read), [Some(119_999), Some(120_000), Some(5)]);
        assert_eq!(["", "S", "5", "-1S", "5s", "99999999999S"].map(read), [None; 6]);
        assert_eq!(timeout(&Request::new(())), None);
    }
}
