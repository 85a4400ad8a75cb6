//! The review APIs: identity, access, rules and token reviews. They use the same functions that authorize requests.

use super::{Api, Call};
use crate::access::token::{ISSUER, TokenError};
use crate::access::{Attributes, Rule};
use crate::error::{ApiError, Cause, Subject};
use crate::http::body;
use crate::http::identity::User;
use crate::http::respond::{self, Body};
use crate::http::target::Objects;
use crate::object::{list, text};
use crate::schema;
use http::Response;
use serde_json::{Value, json};

/// The review kinds, which are never stored: group, plural, kind, and whether it is namespaced.
pub(super) const REVIEWS: [(&str, &str, &str, bool); 6] = [
    ("authentication.k8s.io", "selfsubjectreviews", "SelfSubjectReview", false),
    ("authentication.k8s.io", "tokenreviews", "TokenReview", false),
    ("authorization.k8s.io", "localsubjectaccessreviews", "LocalSubjectAccessReview", true),
    ("authorization.k8s.io", "selfsubjectaccessreviews", "SelfSubjectAccessReview", false),
    ("authorization.k8s.io", "selfsubjectrulesreviews", "SelfSubjectRulesReview", false),
    ("authorization.k8s.io", "subjectaccessreviews", "SubjectAccessReview", false),
];

impl Api {
    /// The kind of review that a path names, if it names one: its group and kind.
    pub(super) fn review_at(objects: &Objects) -> Option<(&'static str, &'static str)> {
        let found = REVIEWS.iter().find(|(group, plural, _, namespaced)| {
            let named = *group == objects.group && *plural == objects.plural && objects.version == "v1";
            named && objects.name.is_none() && *namespaced == objects.namespace.is_some()
        });
        found.map(|(group, _, kind, _)| (*group, *kind))
    }

    /// POST of a review.
    pub(super) async fn review(
        &self,
        (group, kind): (&str, &str),
        namespace: Option<&str>,
        call: &Call,
    ) -> Result<Response<Body>, ApiError> {
        self.settled().await?;
        self.catch_up_on_rights().await?;
        let api_version = format!("{group}/v1");
        let mut review = body::parse(call.media_type(), &call.body)?;
        let message = schema::message(kind).expect("the table has the reviews");
        body::conform(message, &api_version, &mut review, &call.query)?;
        review["apiVersion"] = json!(api_version);
        review["kind"] = json!(kind);
        let refused = |cause: Cause| {
            let subject = Subject { group: group.to_owned(), kind: kind.to_owned(), name: String::new() };
            ApiError::Invalid { subject, causes: vec![cause] }
        };
        let spec = &review["spec"];
        let status = match kind {
            "SelfSubjectReview" => json!({"userInfo": info(&call.user)}),
            "TokenReview" => self.token_status(spec).await?,
            "SelfSubjectRulesReview" => self.rules_status(&call.user, text(spec, "/namespace"))?,
            "SelfSubjectAccessReview" => self.access_status(&call.user, &asked(spec, namespace).map_err(refused)?),
            _ => self.access_status(&subject(spec).map_err(refused)?, &asked(spec, namespace).map_err(refused)?),
        };
        review["status"] = status;
        Ok(respond::json(201, &review))
    }

    fn access_status(&self, user: &User, asked: &Attributes) -> Value {
        match self.policy().allows(user, asked) {
            Some(reason) => json!({"allowed": true, "reason": reason}),
            None => json!({"allowed": false}),
        }
    }

    fn rules_status(&self, user: &User, namespace: &str) -> Result<Value, ApiError> {
        if namespace.is_empty() {
            return Err(ApiError::BadRequest("no namespace on request".to_owned()));
        }
        let rules = self.policy().rules(user, namespace);
        let resources: Vec<Value> = rules.iter().filter_map(Rule::on_resources).collect();
        let paths: Vec<Value> = rules.iter().filter_map(Rule::on_paths).collect();
        Ok(json!({"resourceRules": resources, "nonResourceRules": paths, "incomplete": false}))
    }

    async fn token_status(&self, spec: &Value) -> Result<Value, ApiError> {
        let mut audiences: Vec<&str> = list(spec, "/audiences").iter().filter_map(Value::as_str).collect();
        if audiences.is_empty() {
            audiences.push(ISSUER);
        }
        match self.authenticate_token(text(spec, "/token"), &audiences).await {
            Ok((user, meant)) => Ok(json!({"authenticated": true, "user": info(&user), "audiences": meant})),
            Err(TokenError::Unchecked(error)) => Err(error),
            Err(error) => Ok(json!({"authenticated": false, "error": error.to_string()})),
        }
    }
}

fn info(user: &User) -> Value {
    let mut info = json!({"username": user.name, "groups": user.groups});
    if !user.uid.is_empty() {
        info["uid"] = json!(user.uid);
    }
    info
}

/// The user that a review is about.
fn subject(spec: &Value) -> Result<User, Cause> {
    let groups: Vec<String> = list(spec, "/groups").iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let user = User { name: text(spec, "/user").to_owned(), uid: text(spec, "/uid").to_owned(), groups };
    if user.name.is_empty() && user.groups.is_empty() {
        return Err(Cause::invalid("spec.user", &json!(""), "at least one of user or group must be specified"));
    }
    Ok(user)
}

/// The attributes that a review asks about. `within` is the request's namespace.
fn asked(spec: &Value, within: Option<&str>) -> Result<Attributes, Cause> {
    let (on, path) = match (spec.get("resourceAttributes"), spec.get("nonResourceAttributes")) {
        (Some(on), None) => (on, None),
        (None, Some(on)) if within.is_none() => (on, Some(text(on, "/path").to_owned())),
        (given, _) => {
            let why = "exactly one of nonResourceAttributes or resourceAttributes must be specified, the latter in a namespace";
            return Err(Cause::invalid("spec.resourceAttributes", given.unwrap_or(&Value::Null), why));
        }
    };
    let [verb, group, resource, part, namespace, name] =
        ["/verb", "/group", "/resource", "/subresource", "/namespace", "/name"].map(|field| text(on, field).to_owned());
    if let Some(within) = within.filter(|within| !namespace.is_empty() && *within != namespace) {
        let why = format!("must be the namespace of the request, {within:?}");
        return Err(Cause::invalid("spec.resourceAttributes.namespace", &json!(namespace), why));
    }
    let resource = if part.is_empty() { resource } else { format!("{resource}/{part}") };
    let namespace = within.map_or(namespace, str::to_owned);
    Ok(Attributes { verb, group, resource, namespace, name, path: path.unwrap_or_default() })
}

#[cfg(test)]
mod tests {
    use super::asked;
    use serde_json::json;

    #[test]
    fn one_thing_is_asked_in_one_place() {
        let spec =
            json!({"resourceAttributes": {"verb": "get", "resource": "pods", "subresource": "log", "name": "p"}});
        let here = asked(&spec, Some("team")).expect("a question");
        assert_eq!(here.to_string(), r#"get resource "pods/log" in API group "" in the namespace "team""#);
        assert_eq!(here.name, "p");
        let path = json!({"nonResourceAttributes": {"verb": "get", "path": "/logs"}});
        assert_eq!(asked(&path, None).map(|asked| asked.path), Ok("/logs".to_owned()));
        assert!(asked(&path, Some("team")).is_err() && asked(&json!({}), None).is_err());
        let elsewhere = json!({"resourceAttributes": {"namespace": "other"}});
        assert_eq!(
            asked(&elsewhere, Some("team")).map_err(|cause| cause.field),
            Err("spec.resourceAttributes.namespace".to_owned())
        );
    }
}
