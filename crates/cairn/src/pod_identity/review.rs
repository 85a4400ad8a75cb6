//! Turns a pod's service account token into a principal, with a TokenReview.

use cairn_meta::TokenReviewer;
use cairn_types::security::{Principal, Role};
use futures::future::BoxFuture;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, TokenReviewStatus};
use kube::api::PostParams;
use kube::{Api, Client};
use tonic::Status;

use super::request;

/// The audience of the tokens that the chart projects. No other service accepts them, and a member accepts no others.
const AUDIENCE: &str = "enrol.cairn.dev";
/// The API server adds it to a token that is bound to a scheduled pod; by default since Kubernetes 1.30.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

/// The chart's service accounts.
const ROLES: [(&str, Role); 9] = [
    ("cairn-backup", Role::BackupWorker),
    ("cairn-osd", Role::Osd),
    ("cairn-attach", Role::Node),
    ("cairn-csi-node", Role::Node),
    ("cairn-csi-controller", Role::CsiController),
    ("cairn-csi-snapshotter", Role::CsiController),
    ("cairn-operator", Role::Operator),
    ("cairn-pool", Role::Operator),
    ("cairn-guard", Role::Viewer),
];

/// The member limits the size of a token, and how many are reviewed at once.
pub(super) struct Reviewer {
    pub(super) client: Client,
}

impl std::fmt::Debug for Reviewer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Reviewer").field(&self.client.default_namespace()).finish()
    }
}

impl TokenReviewer for Reviewer {
    fn review(&self, token: String) -> BoxFuture<'static, Result<Principal, Status>> {
        let client = self.client.clone();
        Box::pin(async move {
            let spec = TokenReviewSpec { audiences: Some(vec![AUDIENCE.to_owned()]), token: Some(token) };
            let (reviews, review) = (Api::all(client.clone()), TokenReview { spec, ..TokenReview::default() });
            let reviewed: TokenReview = request(reviews.create(&PostParams::default(), &review))
                .await
                .map_err(|error| Status::unavailable(format!("cannot check the service account token: {error}")))?;
            principal_of(client.default_namespace(), reviewed.status.unwrap_or_default())
        })
    }
}

fn principal_of(namespace: &str, review: TokenReviewStatus) -> Result<Principal, Status> {
    // An authenticator that knows no audiences accepts a token without naming any.
    if review.authenticated != Some(true) || !review.audiences.iter().flatten().any(|audience| audience == AUDIENCE) {
        let cause = review.error.unwrap_or_else(|| "it is not valid for this audience".to_owned());
        let remedy = format!("use a projected service account token with the audience {AUDIENCE}");
        return Err(Status::unauthenticated(format!("Kubernetes does not accept the token: {cause}; {remedy}")));
    }
    let user = review.user.unwrap_or_default();
    let name = user.username.unwrap_or_default();
    let account = name.strip_prefix(&format!("system:serviceaccount:{namespace}:"));
    let Some((_, role)) = ROLES.iter().find(|(known, _)| Some(*known) == account) else {
        return Err(Status::permission_denied(format!(
            "{name} may not enrol: it is not one of the chart's service accounts in the namespace {namespace}; give other \
             programs a credential from `kubectl cairn security issue`"
        )));
    };
    let Some([node]) = user.extra.as_ref().and_then(|extra| extra.get(NODE_NAME)).map(Vec::as_slice) else {
        return Err(Status::permission_denied(format!(
            "the token of {name} names no node; use one that the kubelet projects into a pod, and leave the feature gate \
             ServiceAccountTokenPodNodeInfo on"
        )));
    };
    Principal::new(*role, node).map_err(|error| Status::permission_denied(error.to_string()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tonic::Code;

    use super::*;

    fn outcome(change: impl FnOnce(&mut Value)) -> Result<String, Code> {
        let user = json!({"username": "system:serviceaccount:cairn:cairn-attach", "extra": {NODE_NAME: ["node-1"]}});
        let mut review = json!({"authenticated": true, "audiences": [AUDIENCE], "user": user});
        change(&mut review);
        let principal = principal_of("cairn", serde_json::from_value(review).unwrap());
        principal.map(|principal| principal.to_string()).map_err(|status| status.code())
    }

    #[test]
    fn only_a_pod_of_the_chart_gets_a_principal_and_it_is_named_after_the_node() {
        assert_eq!(outcome(|_| ()), Ok("node:node-1".to_owned()));
        assert_eq!(outcome(|review| review["authenticated"] = json!(false)), Err(Code::Unauthenticated));
        assert_eq!(outcome(|review| review["audiences"] = json!([])), Err(Code::Unauthenticated));
        assert_eq!(outcome(|review| review["user"]["extra"] = json!({})), Err(Code::PermissionDenied));
        for name in ["system:serviceaccount:other:cairn-osd", "system:serviceaccount:cairn:cairn-meta", "cairn-osd"] {
            assert_eq!(outcome(|review| review["user"]["username"] = json!(name)), Err(Code::PermissionDenied));
        }
    }

    #[test]
    fn the_chart_has_these_accounts_and_this_audience() {
        let chart = concat!(
            include_str!("../../../../deploy/kubernetes/cairn.yaml"),
            include_str!("../../../../deploy/kubernetes/backup.yaml"),
            include_str!("../../../../deploy/kubernetes/snapshots.yaml")
        );
        assert!(chart.contains(&format!("audience: {AUDIENCE},")));
        for (account, _) in ROLES {
            assert!(chart.contains(&format!("kind: ServiceAccount\nmetadata:\n  name: {account}\n")), "{account}");
        }
    }
}
