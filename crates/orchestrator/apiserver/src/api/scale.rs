//! The `scale` subresource: the number of pods alone, in one form for every kind that has one.

use super::change::{Edit, Part, patched};
use super::{Api, Call, Served};
use crate::error::ApiError;
use crate::http::body;
use crate::http::respond::{self, Body};
use crate::object;
use crate::patch;
use crate::registry::Resource;
use crate::schema;
use crate::selector::spelled;
use http::{Method, Response};
use serde_json::{Value, json};

const VERSION: &str = "autoscaling/v1";
const REPLICAS: &str = "/spec/replicas";

impl Api {
    /// GET, PUT and PATCH of `NAME/scale`.
    pub(super) async fn scale(
        &self,
        served: &Served,
        method: &Method,
        namespace: &str,
        name: &str,
        call: &Call,
    ) -> Result<Response<Body>, ApiError> {
        let resource = served.resource;
        let key = resource.key(namespace, name);
        if *method == Method::GET {
            return Ok(respond::json(200, &scale_of(resource, &self.load(served, &key).await?.object())));
        }
        let message = schema::message("Scale").expect("the table has it");
        let given: Value = if *method == Method::PATCH {
            body::parse_patch(&call.body)?
        } else {
            body::parse(call.media_type(), &call.body)?
        };
        let manager = call.manager(resource, "scale");
        let edit = Edit { key, part: Part::Main, manager: Some(&manager), dry_run: call.dry_run()? };
        let changed = self
            .change(served, &edit, |old| {
                let mut scale = if *method == Method::PATCH { scale_of(resource, old) } else { given.clone() };
                if *method == Method::PATCH {
                    patched(resource, name, message, call.media_type(), &mut scale, &given)?;
                }
                body::conform(message, VERSION, &mut scale, &call.query)?;
                Ok(resized(resource, old, &scale))
            })
            .await?;
        Ok(respond::json(200, &scale_of(resource, &changed.object())))
    }
}

fn scale_of(resource: &Resource, object: &Value) -> Value {
    let mut metadata = json!({});
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = object["metadata"].get(field) {
            metadata[field] = value.clone();
        }
    }
    let number = |pointer: &str| object.pointer(pointer).and_then(Value::as_i64).unwrap_or(0);
    let (wanted, current, selector) = match resource.custom.and_then(|custom| custom.scale.as_ref()) {
        None => (number(REPLICAS), number("/status/replicas"), spelled(&object["spec"]["selector"])),
        Some(own) => {
            let selector = own.selector.as_deref().map_or("", |at| object::text(object, at));
            (number(&own.wanted), number(&own.current), selector.to_owned())
        }
    };
    json!({"kind": "Scale", "apiVersion": VERSION, "metadata": metadata, "spec": {"replicas": wanted},
        "status": {"replicas": current, "selector": selector}})
}

/// `old` with the number that the scale says, at the revision that it names.
fn resized(resource: &Resource, old: &Value, scale: &Value) -> Value {
    let mut new = old.clone();
    let replicas = scale.pointer(REPLICAS).and_then(Value::as_i64).unwrap_or(0);
    let own = resource.custom.and_then(|custom| custom.scale.as_ref());
    let steps = own.map_or(REPLICAS, |own| own.wanted.as_str()).rsplit('/').filter(|step| !step.is_empty());
    patch::merge(&mut new, &steps.fold(json!(replicas), |inner, step| json!({step: inner})));
    for field in ["uid", "resourceVersion"] {
        let meant = object::text(&scale["metadata"], &format!("/{field}"));
        if !meant.is_empty() {
            object::metadata(&mut new).insert(field.to_owned(), json!(meant));
        }
    }
    new
}

#[cfg(test)]
mod tests {
    use super::{patched, resized, scale_of};
    use crate::{registry, schema};
    use serde_json::{Value, json};

    fn sets() -> &'static registry::Resource {
        registry::find("apps", "v1", "statefulsets").expect("served")
    }

    fn set() -> Value {
        json!({"metadata": {"name": "web", "uid": "u", "resourceVersion": "7", "labels": {"a": "b"}},
            "spec": {"replicas": 3, "paused": true, "selector": {"matchLabels": {"app": "web"}}}, "status": {"replicas": 2}})
    }

    #[test]
    fn a_scale_tells_what_is_wanted_and_what_is() {
        let scale = scale_of(sets(), &set());
        assert_eq!(scale["metadata"], json!({"name": "web", "uid": "u", "resourceVersion": "7"}));
        assert_eq!(scale["spec"], json!({"replicas": 3}));
        assert_eq!(scale["status"], json!({"replicas": 2, "selector": "app=web"}));
    }

    #[test]
    fn only_the_number_changes() {
        let old = set();
        assert_eq!(resized(sets(), &old, &scale_of(sets(), &old)), old);
        let message = schema::message("Scale").expect("the table has it");
        let patch = |kind: &str| {
            let mut scale = scale_of(sets(), &old);
            patched(sets(), "web", message, kind, &mut scale, &json!({"spec": {"replicas": 5}})).map(|()| scale)
        };
        let mut wanted = old.clone();
        wanted["spec"]["replicas"] = json!(5);
        for kind in ["application/merge-patch+json", "application/strategic-merge-patch+json"] {
            assert_eq!(resized(sets(), &old, &patch(kind).expect(kind)), wanted);
        }
        assert!(patch("application/apply-patch+yaml").is_err());
    }

    /// `kubectl scale --current-replicas` puts a whole scale, whose revision must still be the newest.
    #[test]
    fn whoever_names_a_revision_means_it() {
        let new = resized(sets(), &set(), &json!({"metadata": {"name": "web", "resourceVersion": "6"}, "spec": {}}));
        assert_eq!((&new["spec"]["replicas"], &new["metadata"]["resourceVersion"]), (&json!(0), &json!("6")));
    }
}
