//! Projected service account tokens: requested once, reused, and renewed before they expire.
//!
//! The renewal time is read from the existing token, so an agent restart requests no new tokens.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount, ServiceAccountTokenProjection, Volume};
use kube::api::PostParams;
use kube::{Api, Client};

use super::claim::api;
use super::error::VolumeError;
use super::service_account;
use crate::pod::PodKey;

/// A token is renewed after this at the latest.
const MAX_TOKEN_AGE_SECONDS: i64 = 24 * 3600;

/// The tokens that a volume's files hold.
pub(super) fn projections(volume: &Volume) -> Vec<&ServiceAccountTokenProjection> {
    let sources = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
    sources.filter_map(|source| source.service_account_token.as_ref()).collect()
}

/// Returns the existing token `there` if it is still fresh, otherwise a new one bound to the pod.
pub(super) async fn current(
    client: &Client,
    pod: &Pod,
    key: &PodKey,
    wanted: &ServiceAccountTokenProjection,
    there: Option<String>,
) -> Result<String, VolumeError> {
    if let Some(there) = there.filter(|there| is_fresh(there, Timestamp::now().as_second())) {
        return Ok(there);
    }
    let account = service_account(pod);
    let accounts: Api<ServiceAccount> = Api::namespaced(client.clone(), &key.namespace);
    let bound = BoundObjectReference {
        api_version: Some("v1".into()),
        kind: Some("Pod".into()),
        name: Some(key.name.clone()),
        uid: Some(key.uid.clone()),
    };
    let spec = TokenRequestSpec {
        audiences: wanted.audience.iter().cloned().collect(),
        bound_object_ref: Some(bound),
        expiration_seconds: wanted.expiration_seconds,
    };
    let request = TokenRequest { spec, ..TokenRequest::default() };
    let answer = accounts.create_token_request(&account, &PostParams::default(), &request).await;
    let given = answer.map_err(|error| api("a token of serviceaccount", &account, &error))?;
    Ok(given.status.map(|status| status.token).unwrap_or_default())
}

/// Whether less than 80% of a token's lifetime has passed. False for an invalid token, and for one issued while the API
/// server's clock was ahead.
fn is_fresh(token: &str, now: i64) -> bool {
    const MAX_CLOCK_SKEW_SECONDS: i64 = 60;
    let claims = token.split('.').nth(1).and_then(|claims| URL_SAFE_NO_PAD.decode(claims).ok());
    let claims = claims.and_then(|claims| serde_json::from_slice::<serde_json::Value>(&claims).ok());
    let time = |name: &str| claims.as_ref().and_then(|claims| claims[name].as_i64());
    let (Some(issued), Some(expires)) = (time("iat"), time("exp")) else { return false };
    issued <= now + MAX_CLOCK_SKEW_SECONDS && now < issued + ((expires - issued) / 5 * 4).min(MAX_TOKEN_AGE_SECONDS)
}

#[cfg(test)]
mod tests {
    use super::{URL_SAFE_NO_PAD, is_fresh};
    use base64::Engine as _;

    #[test]
    fn tokens_are_renewed_before_they_expire() {
        let token = |claims: &str| format!("x.{}.x", URL_SAFE_NO_PAD.encode(claims));
        let hour = token(r#"{"iat": 1000, "exp": 4600}"#);
        assert!(is_fresh(&hour, 3879) && !is_fresh(&hour, 3880));
        assert!(is_fresh(&hour, 940) && !is_fresh(&hour, 939), "issued in the future");
        let year = token(r#"{"iat": 0, "exp": 31536000}"#);
        assert!(is_fresh(&year, 86_399) && !is_fresh(&year, 86_400));
        assert!(!is_fresh("", 0) && !is_fresh(&token("{}"), 0));
    }
}
