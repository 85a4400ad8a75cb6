//! Provisioning: the pool that a class selects, and the command that resolves a refusal to create or grow a volume.

use std::collections::BTreeSet;

use cairn_proto::meta::PoolStatus;
use cairn_quantity::bytes;
use cairn_types::map::Pool;
use serde_json::Value;

use crate::input::{Input, Kind, Storage};
use crate::object::{class_name, text};
use crate::storage::status;

const GIB: u64 = 1 << 30;

/// The class that a claim names, if there is one.
pub(crate) fn class_of<'a>(input: &'a Input, claim: &Value) -> Option<&'a Value> {
    input.objects.named(Kind::Class, class_name(claim)?)
}

/// A class's requirements for the pool of its volumes.
struct PoolRequirements<'a> {
    /// The pool's name; empty for any pool that fits.
    pool: &'a str,
    copies: Option<u32>,
    domain: Option<&'a str>,
}

impl<'a> PoolRequirements<'a> {
    fn of(class: &'a Value) -> Self {
        let domain = Some(text(class, "/parameters/failureDomain")).filter(|domain| !domain.is_empty());
        let copies = text(class, "/parameters/replicas").parse().ok();
        Self { pool: text(class, "/parameters/pool"), copies, domain }
    }

    fn fits(&self, pool: &Pool) -> bool {
        self.copies.is_none_or(|copies| copies == pool.size)
            && self.domain.is_none_or(|domain| domain == pool.failure_domain.as_str())
    }
}

/// Where the claim's volume would go, as the driver chooses: the pool that its class names, the only one that fits, or the
/// default.
pub(crate) fn pool_for<'a>(input: &Input, storage: &'a Storage, claim: &Value) -> Option<&'a Pool> {
    let class = class_of(input, claim).filter(|class| text(class, "/provisioner") == input.driver)?;
    let wanted = PoolRequirements::of(class);
    let mut pools = storage.map.pools.values();
    if !wanted.pool.is_empty() {
        return pools.find(|pool| pool.name == wanted.pool);
    }
    let fitting: Vec<&Pool> = pools.filter(|pool| wanted.fits(pool)).collect();
    match fitting[..] {
        [only] => Some(only),
        _ => fitting.into_iter().find(|pool| pool.name == "default"),
    }
}

/// The command that lets Cairn create or grow the claim's volume, chosen from the pools and their quotas. For any other cause
/// it is `kubectl describe`, which shows the event.
pub(crate) fn provisioning_remedy(input: &Input, claim: &Value) -> String {
    let describe = || {
        let (namespace, name) = (text(claim, "/metadata/namespace"), text(claim, "/metadata/name"));
        format!("kubectl -n {namespace} describe pvc {name}")
    };
    let (Some(storage), Some(class)) = (input.metadata(), class_of(input, claim)) else { return describe() };
    if text(class, "/provisioner") != input.driver {
        return describe();
    }
    let pool = pool_for(input, storage, claim);
    if let Some(remedy) = pool_remedy(input, storage, class, pool) {
        return remedy;
    }
    let Some((pool, status)) = pool.and_then(|pool| Some((pool, status(storage, pool)?))) else { return describe() };
    let asked = bytes(text(claim, "/spec/resources/requests/storage")).unwrap_or(0);
    let has = bytes(text(claim, "/status/capacity/storage")).unwrap_or(0);
    capacity_remedy(pool, status, asked.saturating_sub(has), has == 0).unwrap_or_else(describe)
}

/// The command that provides a pool that meets the class's requirements, if none does.
fn pool_remedy(input: &Input, storage: &Storage, class: &Value, pool: Option<&Pool>) -> Option<String> {
    let wanted = PoolRequirements::of(class);
    if pool.is_some_and(|pool| wanted.fits(pool)) {
        return None;
    }
    let hosts: BTreeSet<&str> =
        storage.map.osds.values().filter(|osd| osd.placed).map(|osd| osd.location.host.as_str()).collect();
    let apart = wanted.domain.is_none_or(|domain| domain == "host");
    if apart && wanted.copies.is_some_and(|copies| hosts.len() < copies as usize) {
        // It prints the token with which another host joins.
        return Some(if input.up.is_some() { "cairn token create" } else { "cairn osd tree" }.to_owned());
    }
    let size = wanted.copies.map(|copies| format!(" --size {copies}")).unwrap_or_default();
    let domain = wanted.domain.map(|domain| format!(" --failure-domain {domain}")).unwrap_or_default();
    let name = match wanted.pool {
        "" if size.is_empty() && domain.is_empty() => "default",
        "" => text(class, "/metadata/name"),
        named => named,
    };
    match pool {
        None => Some(format!("cairn pool create {name}{size}{domain}")),
        // A pool's failure domain cannot be changed.
        Some(pool) if wanted.domain.is_some_and(|domain| domain != pool.failure_domain.as_str()) => None,
        Some(_) => Some(format!("cairn pool set {name}{size}")),
    }
}

/// The command that provides space for `more` bytes and, if `new`, for one more volume.
fn capacity_remedy(pool: &Pool, status: &PoolStatus, more: u64, new: bool) -> Option<String> {
    let (name, rules) = (&pool.name, status.rules.unwrap_or_default());
    let needed = status.provisioned.saturating_add(more);
    if rules.quota > 0 && needed > rules.quota {
        return Some(format!("cairn pool set {name} --quota {}Gi", needed.div_ceil(GIB)));
    }
    if new && rules.max_volumes > 0 && status.volumes >= rules.max_volumes {
        return Some(format!("cairn pool set {name} --max-volumes {}", status.volumes + 1));
    }
    (more > status.available).then(|| match status.trashed_bytes {
        0 => "cairn osd create /dev/DISK".to_owned(),
        _ => "cairn trash purge --all".to_owned(),
    })
}

/// Formats bytes in the largest unit that divides them.
pub(crate) fn human(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let power = if bytes == 0 { 0 } else { (bytes.trailing_zeros() / 10).min(5) };
    format!("{} {}", bytes >> (10 * power), UNITS[power as usize])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_and_shown() {
        assert_eq!((bytes("10Gi"), bytes("500M"), bytes("7")), (Some(10 * GIB), Some(500_000_000), Some(7)));
        assert_eq!((bytes(""), bytes("1.5Gi"), bytes("99999999999Ti")), (None, Some(1536 << 20), None));
        assert_eq!((human(3 * GIB), human(1536 << 20), human(0)), ("3 GiB".into(), "1536 MiB".into(), "0 B".into()));
    }
}
