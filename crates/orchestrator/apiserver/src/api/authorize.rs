//! Authentication, impersonation and authorization of requests.
//!
//! A client is identified by its certificate, or else by a service account token. Except on the public paths, every request
//! is authorized before any other work is done.

use super::{Api, Served};
use crate::access::token::{ISSUER, TokenError, account_of, groups_of};
use crate::access::{Attributes, Policy};
use crate::error::{ApiError, Subject};
use crate::http::identity::User;
use crate::http::target::{Query, Target};
use crate::object;
use crate::registry::Resource;
use http::header::AUTHORIZATION;
use http::{HeaderMap, Method};
use serde_json::Value;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

/// The group of all authenticated users.
const AUTHENTICATED: &str = "system:authenticated";
/// How long a request waits for a new server to know the roles.
const SETTLING: Duration = Duration::from_secs(10);
/// The kinds of roles, then those of bindings.
pub(super) const RIGHTS: [&str; 4] = ["clusterroles", "roles", "clusterrolebindings", "rolebindings"];
/// Pod subresources that need more than read access, even if the request is a GET that opens a WebSocket.
const RUNNING: [&str; 3] = ["attach", "exec", "portforward"];

impl Api {
    /// The user that a request acts as. `None` if it is unauthenticated.
    pub(super) async fn user(&self, shown: Option<User>, headers: &HeaderMap) -> Result<Option<User>, ApiError> {
        let user = match (shown, bearer(headers)) {
            (Some(user), _) => known(user),
            (None, None) => return Ok(None),
            (None, Some(token)) => match self.authenticate_token(token, &[ISSUER]).await {
                Ok((user, _)) => user,
                Err(TokenError::Unchecked(error)) => return Err(error),
                Err(error) => {
                    tracing::debug!(%error, "refused");
                    return Ok(None);
                }
            },
        };
        if !user.is_master() || headers.contains_key("impersonate-user") {
            self.settled().await?;
        }
        self.impersonated(user, headers).map(Some)
    }

    /// Waits until the roles are known, which they are not in a server's first moments.
    pub(super) async fn settled(&self) -> Result<(), ApiError> {
        let mut bootstrapped = self.bootstrapped.subscribe();
        let done = async { bootstrapped.wait_for(|done| *done).await.is_ok() };
        match tokio::time::timeout(SETTLING, done).await {
            Ok(true) => Ok(()),
            _ => {
                Err(ApiError::Unavailable("the server has not read the roles yet: its object store is slow".to_owned()))
            }
        }
    }

    /// The user named by the `Impersonate-*` headers, if `user` may impersonate it.
    fn impersonated(&self, user: User, headers: &HeaderMap) -> Result<User, ApiError> {
        let all = |name: &str| -> Vec<String> {
            headers.get_all(name).iter().filter_map(|value| value.to_str().ok()).map(str::to_owned).collect()
        };
        if headers.keys().any(|name| name.as_str().starts_with("impersonate-extra-")) {
            let why = "Impersonate-Extra-*: extra user fields are not supported: remove these headers";
            return Err(ApiError::BadRequest(why.to_owned()));
        }
        let (name, groups, uid) =
            (all("impersonate-user").pop(), all("impersonate-group"), all("impersonate-uid").pop());
        let Some(name) = name else {
            if groups.is_empty() && uid.is_none() {
                return Ok(user);
            }
            return Err(ApiError::BadRequest(
                "a group or uid is impersonated without a user: add Impersonate-User".to_owned(),
            ));
        };
        let may = |group: &str, resource: &str, namespace: &str, name: &str| {
            let [group, resource, namespace, name] = [group, resource, namespace, name].map(str::to_owned);
            let verb = "impersonate".to_owned();
            self.permit(&user, &Attributes { verb, group, resource, namespace, name, path: String::new() })
        };
        let account = account_of(&name);
        match account {
            Some((namespace, name)) => may("", "serviceaccounts", namespace, name)?,
            None => may("", "users", "", &name)?,
        }
        for group in &groups {
            may("", "groups", "", group)?;
        }
        if let Some(uid) = &uid {
            may("authentication.k8s.io", "uids", "", uid)?;
        }
        let groups = match account {
            Some((namespace, _)) if groups.is_empty() => groups_of(namespace),
            _ => groups,
        };
        Ok(known(User { name, uid: uid.unwrap_or_default(), groups }))
    }

    /// Authorizes a request, or returns a Forbidden error.
    pub(super) fn permit(&self, user: &User, asked: &Attributes) -> Result<(), ApiError> {
        if user.is_master() || self.policy().allows(user, asked).is_some() {
            return Ok(());
        }
        let kind = asked.resource.split('/').next().unwrap_or_default().to_owned();
        let subject = Subject { group: asked.group.clone(), kind, name: asked.name.clone() };
        Err(ApiError::Forbidden { subject, why: format!("User {:?} cannot {asked}", user.name) })
    }

    /// Authorizes the creation of an object by an apply, which so far was only authorized as a patch.
    pub(super) fn permit_creation(&self, resource: &Resource, user: &User, new: &Value) -> Result<(), ApiError> {
        let asked = Attributes {
            verb: "create".to_owned(),
            group: resource.group.to_owned(),
            resource: resource.plural.to_owned(),
            namespace: object::namespace(new).to_owned(),
            name: object::name(new).to_owned(),
            path: String::new(),
        };
        self.permit(user, &asked)?;
        self.check_grant(resource, user, new, None)
    }

    /// The policy from the cached roles and bindings. Rebuilt only when one of them changes.
    pub(super) fn policy(&self) -> Arc<Policy> {
        let kinds = RIGHTS.map(|plural| self.rights(plural));
        let marks = kinds.map(|served| served.cache.mark());
        let mut kept = self.policy.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((at, policy)) = &*kept
            && *at == marks
        {
            return policy.clone();
        }
        let objects = |kinds: &[&Served]| -> Vec<Value> {
            kinds.iter().flat_map(|served| served.cache.snapshot("").0).map(|stored| stored.object()).collect()
        };
        let policy = Policy::new(&objects(&kinds[..2]), &objects(&kinds[2..]));
        kept.insert((marks, Arc::new(policy))).1.clone()
    }
}

/// Adds the user to `system:authenticated`.
pub(super) fn known(mut user: User) -> User {
    let anonymous = user.name == "system:anonymous";
    if !anonymous && !user.groups.iter().any(|group| group == AUTHENTICATED) {
        user.groups.push(AUTHENTICATED.to_owned());
    }
    user
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// A request's authorization attributes.
pub(super) fn attributes(target: &Target, path: &str, method: &Method, query: &Query) -> Attributes {
    let Target::Objects(objects) = target else {
        let verb = method.as_str().to_lowercase();
        return Attributes { verb, path: path.to_owned(), ..Attributes::default() };
    };
    let (plural, part) = (objects.plural.as_str(), objects.subresource.as_deref());
    let verb = match (method.as_str(), objects.name.is_some()) {
        _ if plural == "pods" && part.is_some_and(|part| RUNNING.contains(&part)) => "create",
        ("GET" | "HEAD", true) => "get",
        ("GET" | "HEAD", false) if query.flag("watch") => "watch",
        ("GET" | "HEAD", false) => "list",
        ("POST", _) => "create",
        ("PUT", _) => "update",
        ("PATCH", _) => "patch",
        ("DELETE", true) => "delete",
        ("DELETE", false) => "deletecollection",
        (other, _) => other,
    };
    // Of many objects selected down to one, only that one must be allowed.
    let many = matches!(verb, "list" | "watch" | "deletecollection");
    let selector = query.one("fieldSelector").filter(|_| many);
    let selected = || selector?.strip_prefix("metadata.name=").filter(|name| !name.contains(','));
    let name = objects.name.as_deref().or_else(selected).unwrap_or_default();
    // A role in a namespace may be about the namespace itself.
    let own = objects.name.as_deref().filter(|_| plural == "namespaces" && objects.group.is_empty());
    Attributes {
        verb: verb.to_owned(),
        group: objects.group.clone(),
        resource: part.map_or_else(|| plural.to_owned(), |part| format!("{plural}/{part}")),
        namespace: objects.namespace.as_deref().or(own).unwrap_or_default().to_owned(),
        name: name.to_owned(),
        path: String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::{attributes, bearer};
    use crate::http::target::{Query, Target};
    use http::{HeaderMap, Method};

    #[test]
    fn requests_in_the_words_of_rules() {
        let asked = |method: Method, uri: &str| {
            let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
            attributes(&Target::parse(path), path, &method, &Query::parse(query)).to_string()
        };
        let pods = "/api/v1/namespaces/n/pods";
        for (method, uri, expect) in [
            (Method::GET, pods.to_owned(), r#"list resource "pods" in API group "" in the namespace "n""#),
            (Method::GET, format!("{pods}?watch=1"), r#"watch resource "pods" in API group "" in the namespace "n""#),
            (Method::GET, format!("{pods}/p"), r#"get resource "pods" in API group "" in the namespace "n""#),
            (Method::GET, format!("{pods}/p/log"), r#"get resource "pods/log" in API group "" in the namespace "n""#),
            (
                Method::GET,
                format!("{pods}/p/exec"),
                r#"create resource "pods/exec" in API group "" in the namespace "n""#,
            ),
            (
                Method::DELETE,
                pods.to_owned(),
                r#"deletecollection resource "pods" in API group "" in the namespace "n""#,
            ),
            (
                Method::GET,
                "/api/v1/namespaces/n".into(),
                r#"get resource "namespaces" in API group "" in the namespace "n""#,
            ),
            (Method::PATCH, "/apis/g/v1/xs/x".into(), r#"patch resource "xs" in API group "g" at the cluster scope"#),
            (Method::GET, "/apis/g/v1".into(), r#"get path "/apis/g/v1""#),
        ] {
            assert_eq!(asked(method, &uri), expect, "{uri}");
        }
        let one = |query: &str| attributes(&Target::parse(pods), pods, &Method::GET, &Query::parse(query)).name;
        assert_eq!(one("fieldSelector=metadata.name%3Dp"), "p");
        assert_eq!(one("fieldSelector=metadata.name%3Dp,spec.nodeName%3Dn"), "");
    }

    #[test]
    fn tokens_come_with_their_scheme() {
        let header = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("authorization", value.parse().expect("a header"));
            bearer(&headers).map(str::to_owned)
        };
        assert_eq!(header("Bearer a.b.c").as_deref(), Some("a.b.c"));
        assert_eq!(header("Basic YTpi"), None);
    }
}
