//! The `eviction` subresource: a pod is deleted if its disruption budget allows that.
//!
//! The budget is charged with a compare-and-swap before the pod is deleted, so of two evictions that race for the last
//! allowed disruption, only one succeeds. The budget controller checks that the pod was really deleted.

use super::change::{Edit, Part};
use super::delete::Options;
use super::list::Selection;
use super::{Api, Call, Served};
use crate::error::ApiError;
use crate::http::body;
use crate::http::respond::{self, Body};
use crate::object;
use crate::schema;
use crate::selector::{Labels, spelled};
use crate::time;
use http::Response;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Maximum attempts if the pod keeps changing.
const TRIES: usize = 32;
/// Evicted pods that a budget remembers until they are seen to go.
const REMEMBERED: usize = 2000;

/// What the eviction of a pod costs.
#[derive(Debug, PartialEq, Eq)]
enum Price {
    /// Free: the pod has terminated, is terminating, or has no budget.
    Nothing,
    /// Free as long as the pod is unchanged: it is not ready.
    NothingAsSeen,
    /// One disruption of the budget of this name.
    Disruption(String),
}

impl Api {
    /// POST of `pods/NAME/eviction`.
    pub(super) async fn evict(
        &self,
        served: &Served,
        namespace: &str,
        name: &str,
        call: &Call,
    ) -> Result<Response<Body>, ApiError> {
        let mut eviction = body::parse(call.media_type(), &call.body)?;
        let message = schema::message("Eviction").expect("the table has it");
        let warnings = body::conform(message, "policy/v1", &mut eviction, &call.query)?;
        let given = object::name(&eviction);
        if given != name {
            return Err(ApiError::BadRequest(format!(
                "the name of the eviction ({given}) does not match the name on the URL ({name})"
            )));
        }
        let options = Options::read(&eviction["deleteOptions"], call)?;
        self.evict_pod(served, namespace, name, &options).await?;
        let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
        let mut response = respond::json(201, &status);
        respond::warn(&mut response, &warnings);
        Ok(response)
    }

    async fn evict_pod(&self, served: &Served, namespace: &str, name: &str, options: &Options) -> Result<(), ApiError> {
        let budgets = self.served("policy", "v1", "poddisruptionbudgets").expect("pods are served with their budgets");
        let here = Selection { namespace: Some(namespace.to_owned()), ..Selection::everything() };
        let key = served.resource.key(namespace, name);
        for _ in 0..TRIES {
            let pod = self.load(served, &key).await?.object();
            options.check(served.resource, &pod)?;
            let listed = self.newest(budgets, &here).await?;
            let all: Vec<Value> = listed.items.iter().map(|stored| stored.object()).collect();
            let mut exactly = options.clone();
            match price(&pod, &all)? {
                Price::Nothing => {}
                Price::NothingAsSeen => exactly.pin(&pod),
                Price::Disruption(budget) => {
                    let key = budgets.resource.key(namespace, &budget);
                    let edit = Edit { key, part: Part::Decided, manager: None, dry_run: options.dry_run };
                    match self.change(budgets, &edit, |budget| charged(budget, name, &time::now())).await {
                        // The budget was deleted, so the pod may have none now.
                        Err(ApiError::NotFound { .. }) => continue,
                        result => drop(result?),
                    }
                }
            }
            match self.remove(served, key.clone(), &exactly).await {
                // The pod changed and may be ready now.
                Err(ApiError::Conflict { .. }) if exactly != *options => {}
                result => return result.map(drop),
            }
        }
        Err(ApiError::Disrupts { why: format!("The pod {name} has too many concurrent changes.") })
    }
}

fn price(pod: &Value, budgets: &[Value]) -> Result<Price, ApiError> {
    let phase = object::text(pod, "/status/phase");
    if object::is_deleting(pod) || matches!(phase, "Succeeded" | "Failed") {
        return Ok(Price::Nothing);
    }
    if phase == "Pending" {
        return Ok(Price::NothingAsSeen);
    }
    let labels = object::labels(pod);
    let guards: Vec<&Value> = budgets.iter().filter(|budget| selects(budget, &labels)).collect();
    let budget = match guards.as_slice() {
        [] => return Ok(Price::Nothing),
        [one] => *one,
        several => {
            let names: Vec<&str> = several.iter().map(|budget| object::name(budget)).collect();
            return Err(ApiError::Internal(format!(
                "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support: \
                 keep only one of {}",
                names.join(", ")
            )));
        }
    };
    let ready = |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
    let serves = object::list(pod, "/status/conditions").iter().any(ready);
    let number = |field: &str| budget["status"][field].as_i64().unwrap_or(0);
    let enough = number("desiredHealthy") > 0 && number("currentHealthy") >= number("desiredHealthy");
    let always = object::text(budget, "/spec/unhealthyPodEvictionPolicy") == "AlwaysAllow";
    if !serves && (always || enough) {
        return Ok(Price::NothingAsSeen);
    }
    Ok(Price::Disruption(object::name(budget).to_owned()))
}

/// Whether a budget guards pods with these labels. An empty selector is for every pod of the namespace, none for no pod.
fn selects(budget: &Value, labels: &BTreeMap<String, String>) -> bool {
    let selector = budget.pointer("/spec/selector").map(|selector| Labels::parse(&spelled(selector)));
    selector.is_some_and(|selector| selector.is_ok_and(|selector| selector.matches(labels)))
}

/// The budget with one disruption less, and with the pod that it was for.
fn charged(budget: &Value, pod: &str, now: &str) -> Result<Value, ApiError> {
    let name = object::name(budget);
    let number = |pointer: &str| budget.pointer(pointer).and_then(Value::as_i64).unwrap_or(0);
    let refused = |why: String| Err(ApiError::Disrupts { why });
    if number("/status/observedGeneration") < number("/metadata/generation") {
        return refused(format!("The disruption budget {name} is still being processed by the server."));
    }
    let allowed = number("/status/disruptionsAllowed");
    if allowed <= 0 {
        let (needs, has) = (number("/status/desiredHealthy"), number("/status/currentHealthy"));
        return refused(format!("The disruption budget {name} needs {needs} healthy pods and has {has} currently"));
    }
    if object::map(budget, "/status/disruptedPods").is_some_and(|pods| pods.len() >= REMEMBERED) {
        return refused(format!(
            "The disruption budget {name} is waiting for {REMEMBERED} evicted pods to be deleted."
        ));
    }
    let mut new = budget.clone();
    let status = object::child(&mut new, "status");
    status.insert("disruptionsAllowed".to_owned(), json!(allowed - 1));
    status.entry("disruptedPods").or_insert_with(|| json!({}))[pod] = json!(now);
    Ok(new)
}

#[cfg(test)]
mod tests {
    use super::{Price, charged, price};
    use serde_json::{Value, json};

    fn pod(phase: &str, ready: &str) -> Value {
        json!({"metadata": {"name": "web-0", "labels": {"app": "web"}},
            "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]}})
    }

    fn budget(spec: Value, healthy: i64) -> Value {
        json!({"metadata": {"name": "web", "generation": 2}, "spec": spec, "status": {"observedGeneration": 2,
            "disruptionsAllowed": healthy - 2, "currentHealthy": healthy, "desiredHealthy": 2, "expectedPods": 3}})
    }

    #[test]
    fn only_pods_that_serve_cost_something() {
        let web = json!({"selector": {"matchLabels": {"app": "web"}}});
        let costs = |phase: &str, ready: &str, healthy: i64| price(&pod(phase, ready), &[budget(web.clone(), healthy)]);
        let one = || Ok(Price::Disruption("web".to_owned()));
        assert_eq!(costs("Running", "True", 3), one());
        assert_eq!(costs("Running", "False", 2), Ok(Price::NothingAsSeen), "the others are enough");
        assert_eq!(costs("Running", "False", 1), one(), "it may be needed");
        assert_eq!(costs("Pending", "False", 1), Ok(Price::NothingAsSeen));
        assert_eq!(costs("Failed", "False", 1), Ok(Price::Nothing));
        let mut always = web.clone();
        always["unhealthyPodEvictionPolicy"] = json!("AlwaysAllow");
        assert_eq!(price(&pod("Running", "False"), &[budget(always, 1)]), Ok(Price::NothingAsSeen));
        let mut deleting = pod("Running", "True");
        deleting["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        assert_eq!(price(&deleting, &[budget(web, 2)]), Ok(Price::Nothing));
    }

    #[test]
    fn a_pod_has_one_budget_at_most() {
        let runs = pod("Running", "True");
        let other = json!({"selector": {"matchLabels": {"app": "db"}}});
        assert_eq!(price(&runs, &[budget(other, 3), budget(json!({}), 3)]), Ok(Price::Nothing));
        let everything = budget(json!({"selector": {}}), 3);
        assert_eq!(price(&runs, std::slice::from_ref(&everything)), Ok(Price::Disruption("web".to_owned())));
        let both = price(&runs, &[everything.clone(), everything]).expect_err("refused");
        assert!(both.code() == 500 && both.to_string().ends_with("keep only one of web, web"), "{both}");
    }

    #[test]
    fn a_budget_is_charged_until_it_is_empty() {
        let full = budget(json!({}), 3);
        let empty = charged(&full, "web-0", "2026-01-01T00:00:00Z").expect("one is allowed");
        assert_eq!(empty["status"]["disruptionsAllowed"], 0);
        assert_eq!(empty["status"]["disruptedPods"], json!({"web-0": "2026-01-01T00:00:00Z"}));
        let refused = charged(&empty, "web-1", "2026-01-01T00:00:00Z").expect_err("none is left");
        let status = refused.to_status();
        assert_eq!((&status["code"], &status["reason"]), (&json!(429), &json!("TooManyRequests")));
        assert_eq!(status["message"], "Cannot evict pod as it would violate the pod's disruption budget.");
        let cause = json!({"reason": "DisruptionBudget",
            "message": "The disruption budget web needs 2 healthy pods and has 3 currently"});
        assert_eq!(status["details"]["causes"], json!([cause]));
        let mut changed = full;
        changed["metadata"]["generation"] = json!(3);
        assert!(charged(&changed, "web-0", "2026-01-01T00:00:00Z").is_err(), "its numbers are of before the change");
    }
}
