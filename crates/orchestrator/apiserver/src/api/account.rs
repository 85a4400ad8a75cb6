//! Issues and authenticates service account tokens.

use super::authorize::known;
use super::{Api, Call, Served};
use crate::access::token::{Claims, ISSUER, Named, TokenError, groups_of};
use crate::error::{ApiError, Cause, Subject};
use crate::http::body;
use crate::http::identity::User;
use crate::http::respond::{self, Body};
use crate::object::{self, list, text};
use crate::schema;
use crate::store::Stored;
use crate::time;
use http::Response;
use jiff::Timestamp;
use serde_json::{Value, json};

const VERSION: &str = "authentication.k8s.io/v1";
const DEFAULT_LIFETIME: i64 = 3600;
const MIN_LIFETIME: i64 = 600;
const MAX_LIFETIME: i64 = 1 << 32;

impl Api {
    /// POST of `serviceaccounts/NAME/token`: a TokenRequest, which comes back with the token.
    pub(super) async fn issue(
        &self,
        served: &Served,
        namespace: &str,
        name: &str,
        call: &Call,
    ) -> Result<Response<Body>, ApiError> {
        let mut request = body::parse(call.media_type(), &call.body)?;
        let message = schema::message("TokenRequest").expect("the table has it");
        body::conform(message, VERSION, &mut request, &call.query)?;
        let account = self.load(served, &served.resource.key(namespace, name)).await?.object();
        let causes = check(&request["spec"]);
        if !causes.is_empty() {
            let subject = Subject {
                group: "authentication.k8s.io".to_owned(),
                kind: "TokenRequest".to_owned(),
                name: name.to_owned(),
            };
            return Err(ApiError::Invalid { subject, causes });
        }
        let pod = match request["spec"].get("boundObjectRef") {
            Some(reference) => Some(self.bound_pod(namespace, name, reference).await?),
            None => None,
        };
        let mut audiences: Vec<String> =
            list(&request, "/spec/audiences").iter().filter_map(Value::as_str).map(str::to_owned).collect();
        if audiences.is_empty() {
            audiences.push(ISSUER.to_owned());
        }
        let issued = Timestamp::now().as_second();
        let lifetime = request["spec"]["expirationSeconds"].as_i64().unwrap_or(DEFAULT_LIFETIME);
        let account = Named { name: name.to_owned(), uid: object::uid(&account).to_owned() };
        let claims =
            Claims { namespace: namespace.to_owned(), account, pod, audiences, issued, expires: issued + lifetime };
        let expires = Timestamp::from_second(claims.expires)
            .map_err(|error| ApiError::Internal(format!("the clock of this server is wrong: {error}")))?;
        request["apiVersion"] = json!(VERSION);
        request["kind"] = json!("TokenRequest");
        request["metadata"] = json!({"name": name, "namespace": namespace, "creationTimestamp": time::now()});
        request["spec"]["audiences"] = json!(claims.audiences);
        request["spec"]["expirationSeconds"] = json!(lifetime);
        request["status"] = json!({"token": self.tokens.sign(&claims), "expirationTimestamp": time::seconds(expires)});
        Ok(respond::json(201, &request))
    }

    /// The pod that a token is bound to. It must run as this service account.
    async fn bound_pod(&self, namespace: &str, account: &str, reference: &Value) -> Result<Named, ApiError> {
        let (name, meant) = (text(reference, "/name"), text(reference, "/uid"));
        let pods = self.core("pods");
        let pod = self.load(pods, &pods.resource.key(namespace, name)).await?.object();
        let uid = object::uid(&pod);
        if !meant.is_empty() && meant != uid {
            let why =
                format!("the UID in the bound object reference ({meant}) does not match the UID in record ({uid})");
            return Err(ApiError::Conflict { subject: pods.resource.subject(name), why });
        }
        let own = text(&pod, "/spec/serviceAccountName");
        if own != account && !(own.is_empty() && account == "default") {
            return Err(ApiError::BadRequest(format!(
                "cannot bind token for serviceaccount {account:?} to pod {name:?}, which runs with serviceaccount {own:?}"
            )));
        }
        Ok(Named { name: name.to_owned(), uid: uid.to_owned() })
    }

    /// Authenticates a token. Returns its user, and those of `audiences` that it is valid for.
    pub(super) async fn authenticate_token(
        &self,
        token: &str,
        audiences: &[&str],
    ) -> Result<(User, Vec<String>), TokenError> {
        let claims = self.tokens.open(token, Timestamp::now().as_second())?;
        let meant =
            claims.audiences.iter().filter(|own| audiences.contains(&own.as_str())).cloned().collect::<Vec<_>>();
        if meant.is_empty() {
            return Err(TokenError::Elsewhere);
        }
        self.still_there("serviceaccounts", &claims.namespace, &claims.account).await?;
        if let Some(pod) = &claims.pod {
            self.still_there("pods", &claims.namespace, pod).await?;
        }
        let (name, groups) = (claims.user(), groups_of(&claims.namespace));
        Ok((known(User { name, uid: claims.account.uid, groups }), meant))
    }

    async fn still_there(&self, plural: &str, namespace: &str, wanted: &Named) -> Result<(), TokenError> {
        let served = self.core(plural);
        let key = served.resource.key(namespace, &wanted.name);
        let same = |stored: &Stored| object::uid(&stored.object()) == wanted.uid;
        if served.cache.peek(&key).is_some_and(|seen| same(&seen)) {
            return Ok(());
        }
        // The cache may not have seen it yet.
        match self.load(served, &key).await {
            Ok(newest) if same(&newest) => Ok(()),
            Ok(_) | Err(ApiError::NotFound { .. }) => Err(TokenError::Gone),
            Err(error) => Err(error.into()),
        }
    }
}

fn check(spec: &Value) -> Vec<Cause> {
    let mut causes = Vec::new();
    let lifetime = &spec["expirationSeconds"];
    let limits = match lifetime.as_i64().unwrap_or(DEFAULT_LIFETIME) {
        ..MIN_LIFETIME => Some("may not specify a duration less than 10 minutes"),
        MIN_LIFETIME..=MAX_LIFETIME => None,
        _ => Some("may not specify a duration larger than 2^32 seconds"),
    };
    causes.extend(limits.map(|why| Cause::invalid("spec.expirationSeconds", lifetime, why)));
    if let Some(reference) = spec.get("boundObjectRef") {
        if text(reference, "/kind") != "Pod" {
            causes.push(Cause::not_supported("spec.boundObjectRef.kind", &reference["kind"], &["Pod"]));
        }
        if text(reference, "/name").is_empty() {
            causes.push(Cause::required("spec.boundObjectRef.name", ""));
        }
    }
    causes
}

#[cfg(test)]
mod tests {
    use super::check;
    use serde_json::{Value, json};

    #[test]
    fn lives_have_limits_and_only_pods_are_bound_to() {
        let fields = |spec: Value| check(&spec).into_iter().map(|cause| cause.field).collect::<Vec<_>>();
        assert_eq!(fields(json!({})), Vec::<String>::new());
        assert_eq!(fields(json!({"expirationSeconds": 600, "boundObjectRef": {"kind": "Pod", "name": "p"}})).len(), 0);
        assert_eq!(fields(json!({"expirationSeconds": 599})), ["spec.expirationSeconds"]);
        assert_eq!(fields(json!({"expirationSeconds": 1_i64 << 33})), ["spec.expirationSeconds"]);
        let refused = fields(json!({"boundObjectRef": {"kind": "Secret"}}));
        assert_eq!(refused, ["spec.boundObjectRef.kind", "spec.boundObjectRef.name"]);
    }
}
