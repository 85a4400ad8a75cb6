//! Cuts the cluster map and the list of pools down to what a tenant may see.

use cairn_meta_core::{Failure, Machine, query};
use cairn_proto::meta::{MapUpdate, PoolStatus};
use cairn_types::security::{Principal, Role};

/// A tenant needs the OSDs and the PGs to do I/O, but only its own volumes.
pub(super) fn map_of(tenant: Option<&str>, mut update: MapUpdate) -> MapUpdate {
    if let Some(tenant) = tenant {
        update.volumes.retain(|fence| fence.owner == tenant);
        if let Some(security) = &mut update.security {
            security.revoked.retain(|revoked| !revoked.principal.starts_with("tenant:") || revoked.principal == tenant);
        }
    }
    update
}

pub(super) fn pools_of(machine: &Machine, caller: Option<&Principal>) -> Result<Vec<PoolStatus>, Failure> {
    let mut pools = query::pools(machine);
    if let Some(caller) = caller.filter(|caller| caller.role() == Role::Tenant) {
        let granted = machine.tenant(caller.name())?.pools;
        pools.retain(|status| status.pool.as_ref().is_some_and(|pool| granted.contains(&pool.name)));
    }
    Ok(pools)
}
