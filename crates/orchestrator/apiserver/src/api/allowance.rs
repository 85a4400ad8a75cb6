//! Enforces LimitRanges (per object) and ResourceQuotas (per namespace).
//!
//! A quota is charged in the transaction that writes the object. So every admitted object is charged, a failed write is not,
//! and of two requests that race for the last unit, one retries.

use super::Api;
use super::list::Selection;
use crate::error::ApiError;
use crate::object;
use crate::registry::{self, Refusal, Resource};
use crate::store::Stored;
use crate::store::encode;
use crate::store::etcd::ExtraKey;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long to wait for the controllers to compute a new quota's usage.
const COUNTED_WITHIN: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(50);

impl Api {
    /// Completes an object with the defaults of its namespace, and refuses one beyond the limits.
    pub(super) async fn hold_to_limits(&self, resource: &Resource, object: &mut Value) -> Result<(), ApiError> {
        if !registry::is_limited(resource) {
            return Ok(());
        }
        let ranges = self.all_within("limitranges", object::namespace(object)).await?;
        let ranges: Vec<Value> = ranges.iter().map(|range| range.object()).collect();
        registry::hold_to_limits(resource, object, &ranges).map_err(|why| forbidden(resource, object, why))
    }

    /// The quotas after charging for replacing `old` with `new`. Fails if one would be exceeded.
    pub(super) async fn charge(
        &self,
        resource: &Resource,
        new: &Value,
        old: Option<&Value>,
    ) -> Result<Vec<ExtraKey>, ApiError> {
        if !registry::costs_otherwise(resource, new, old) {
            return Ok(Vec::new());
        }
        let begun = Instant::now();
        loop {
            let quotas = self.all_within("resourcequotas", object::namespace(new)).await?;
            match charge_all(&quotas, resource, new, old) {
                Ok(charged) => {
                    let prefix = self.core("resourcequotas").resource.prefix();
                    let along = |(quota, value): (&Stored, Value)| ExtraKey {
                        key: format!("{prefix}{}", quota.key),
                        seen: quota.revision,
                        value: Some(encode(&value)),
                    };
                    return Ok(charged.into_iter().map(along).collect());
                }
                Err(Refusal::Uncounted(_)) if begun.elapsed() < COUNTED_WITHIN => tokio::time::sleep(PAUSE).await,
                Err(Refusal::Full(why) | Refusal::Uncounted(why)) => return Err(forbidden(resource, new, why)),
            }
        }
    }

    /// Every object of a core kind in a namespace, as new as can be.
    async fn all_within(&self, plural: &str, namespace: &str) -> Result<Vec<Arc<Stored>>, ApiError> {
        let selection = Selection { namespace: Some(namespace.to_owned()), ..Selection::everything() };
        Ok(self.newest(self.core(plural), &selection).await?.items)
    }
}

/// Those that pay, each as it is afterwards. A quota that is being deleted still counts, until it is gone.
fn charge_all<'a>(
    quotas: &'a [Arc<Stored>],
    resource: &Resource,
    new: &Value,
    old: Option<&Value>,
) -> Result<Vec<(&'a Stored, Value)>, Refusal> {
    let mut charged = Vec::new();
    for quota in quotas {
        if let Some(value) = registry::charge(&quota.object(), resource, new, old)? {
            charged.push((quota.as_ref(), value));
        }
    }
    Ok(charged)
}

fn forbidden(resource: &Resource, object: &Value, why: String) -> ApiError {
    ApiError::Forbidden { subject: resource.subject(object::name(object)), why }
}
