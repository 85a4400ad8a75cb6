//! Request bodies: how much is read, and in which encodings.

use super::respond::BoxError;
use super::target::Query;
use crate::decode;
use crate::error::ApiError;
use crate::limits::{self, MAX_BODY_BYTES, ParseError, Size};
use crate::pb;
use crate::schema::Message;
use bytes::Bytes;
use http::HeaderMap;
use http_body_util::{BodyExt, Limited};
use serde_json::Value;
use std::time::Duration;

/// A request holds one of the server's in-flight slots while its body arrives. This is Kubernetes' request timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads a body whole.
pub(crate) async fn read(body: hyper::body::Incoming) -> Result<Bytes, ApiError> {
    read_within(body, READ_TIMEOUT).await
}

async fn read_within(
    body: impl hyper::body::Body<Error: Into<BoxError>>,
    timeout: Duration,
) -> Result<Bytes, ApiError> {
    match tokio::time::timeout(timeout, Limited::new(body, MAX_BODY_BYTES).collect()).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<http_body_util::LengthLimitError>() => {
            Err(ApiError::TooLarge(format!("limit is {MAX_BODY_BYTES}")))
        }
        Ok(Err(error)) => Err(ApiError::BadRequest(format!("the body could not be read: {error}"))),
        Err(_) => Err(ApiError::Timeout(format!("the request body did not arrive within {timeout:?}; send it again"))),
    }
}

/// The media type of a body, without parameters.
pub(crate) fn media_type(headers: &HeaderMap) -> &str {
    let value = headers.get(http::header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim()
}

/// A body as JSON, whatever it came in.
pub(crate) fn parse(media_type: &str, body: &[u8]) -> Result<Value, ApiError> {
    match media_type {
        "" | "application/json" | "*/*" => limits::parse_json(body)
            .map_err(|error| refused("the object provided is unrecognized (must be of type Object)", error)),
        "application/yaml" | "application/apply-patch+yaml" => match limits::parse_json(body) {
            Err(ParseError::Syntax(_)) => limits::parse_yaml(body),
            json => json,
        }
        .map_err(|error| refused("error decoding YAML", error)),
        "application/vnd.kubernetes.protobuf" => {
            let object = pb::to_json(body).map_err(|error| match error {
                pb::PbError::UnknownKind(_) => ApiError::UnsupportedMediaType(error.to_string()),
                pb::PbError::TooLarge => ApiError::TooLarge(error.to_string()),
                _ => ApiError::BadRequest(error.to_string()),
            })?;
            // Embedded JSON adds values and levels that the transcoder does not count.
            Size::of(&object).check(MAX_BODY_BYTES, Size::default())?;
            Ok(object)
        }
        other => Err(ApiError::UnsupportedMediaType(format!(
            "the body of the request was in an unknown format - accepted media types include: application/json, application/yaml, application/vnd.kubernetes.protobuf; got {other:?}"
        ))),
    }
}

/// The body of a JSON patch, a merge patch or a strategic merge patch.
pub(crate) fn parse_patch(body: &[u8]) -> Result<Value, ApiError> {
    limits::parse_json(body).map_err(|error| refused("the patch is not JSON", error))
}

fn refused(context: &str, error: ParseError) -> ApiError {
    match error {
        ParseError::Syntax(why) => ApiError::BadRequest(format!("{context}: {why}")),
        ParseError::Exceeded(exceeded) => exceeded.into(),
    }
}

/// Brings an object into the shape of its kind. Returns warnings, or fails, as `fieldValidation` asks.
pub(crate) fn conform(
    message: &Message,
    api_version: &str,
    object: &mut Value,
    query: &Query,
) -> Result<Vec<String>, ApiError> {
    let kind = message.name;
    let version = api_version.rsplit('/').next().unwrap_or_default();
    let refused = |why: String| {
        ApiError::BadRequest(format!("{kind} in version {version:?} cannot be handled as a {kind}: {why}"))
    };
    let unknown = decode::conform(message, object).map_err(refused)?;
    match query.one("fieldValidation").unwrap_or("Warn") {
        "Strict" if !unknown.is_empty() => Err(refused(format!("strict decoding error: {}", unknown.join(", ")))),
        "Warn" => Ok(unknown),
        "Strict" | "Ignore" => Ok(Vec::new()),
        other => Err(ApiError::BadRequest(format!(
            "fieldValidation parameter: Unsupported value: {other:?}: supported values: \"Ignore\", \"Strict\", \"Warn\""
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::{BoxError, Bytes, Duration, read_within};

    #[tokio::test]
    async fn a_body_that_never_ends_times_out() {
        let stalled = futures::stream::pending::<Result<hyper::body::Frame<Bytes>, BoxError>>();
        let error = read_within(http_body_util::StreamBody::new(stalled), Duration::ZERO).await.unwrap_err();
        assert_eq!(error.code(), 504);
    }
}
