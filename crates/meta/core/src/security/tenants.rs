//! Tenants: their pools and quotas, and which volumes they own.

use cairn_proto::meta::{ErrorCode, SetOwner, Tenant, VolumeRecord};
use cairn_types::security::{Principal, Role};

use crate::capacity::human;
use crate::machine::{ApplyCtx, Machine};
use crate::pool;
use crate::refusal::{Outcome, Refusal};
use crate::volume::{data_of, describe_volume, required, shown};

const MAX_TENANTS: usize = 1024;
/// The most pools of one tenant.
const MAX_POOLS: usize = 64;

fn owner_name(tenant: &str) -> String {
    format!("{}:{tenant}", Role::Tenant)
}

impl Machine {
    /// A volume counts until it is purged, so also in the trash and while only its snapshots remain.
    pub(crate) fn note_owner(&mut self, record: &VolumeRecord) {
        match record.volume.as_ref().filter(|volume| !volume.owner.is_empty() && !record.deleting) {
            Some(volume) => self.security.owned.insert(data_of(record), (volume.owner.clone(), volume.size)),
            None => self.security.owned.remove(&data_of(record)),
        };
    }

    fn with_usage(&self, tenant: &Tenant) -> Tenant {
        let owner = owner_name(&tenant.name);
        let sizes = self.security.owned.values().filter(|(of, _)| *of == owner).map(|(_, size)| *size);
        let (volumes, provisioned) = sizes.fold((0, 0), |(count, sum), size| (count + 1, size.saturating_add(sum)));
        Tenant { provisioned, volumes, ..tenant.clone() }
    }

    pub(super) fn tenants(&self) -> Vec<Tenant> {
        self.security.record.tenants.iter().map(|tenant| self.with_usage(tenant)).collect()
    }

    /// A tenant with its usage.
    ///
    /// # Errors
    /// When there is none of this name.
    pub fn tenant(&self, name: &str) -> Result<Tenant, Refusal> {
        let found = self.security.record.tenants.iter().find(|tenant| tenant.name == name);
        found.map(|tenant| self.with_usage(tenant)).ok_or_else(|| {
            Refusal::not_found(format!("there is no tenant `{}`", name.escape_debug()))
                .remedy("an administrator creates one with `cairn tenant create`")
        })
    }

    /// A quota below the current usage is allowed, and blocks additions.
    pub(super) fn set_tenant(&mut self, ctx: &mut ApplyCtx<'_>, mut tenant: Tenant) -> Outcome<()> {
        Principal::new(Role::Tenant, &tenant.name).map_err(|error| Refusal::invalid(error.to_string()))?;
        tenant.pools.sort();
        tenant.pools.dedup();
        if tenant.pools.is_empty() || tenant.pools.len() > MAX_POOLS {
            return Err(Refusal::invalid(format!("a tenant needs 1 to {MAX_POOLS} pools")).remedy("use --pool").into());
        }
        tenant.pools.iter().try_for_each(|name| pool::named(&self.map, name).map(drop))?;
        (tenant.provisioned, tenant.volumes) = (0, 0);
        let tenants = &mut self.security.record.tenants;
        match tenants.binary_search_by(|known| known.name.cmp(&tenant.name)) {
            Ok(at) => tenants[at] = tenant,
            Err(_) if tenants.len() >= MAX_TENANTS => {
                let message = format!("a cluster has at most {MAX_TENANTS} tenants");
                return Err(Refusal::new(ErrorCode::QuotaExceeded, message).remedy("remove one first").into());
            }
            Err(at) => tenants.insert(at, tenant),
        }
        self.write_security(ctx);
        Ok(())
    }

    pub(super) fn remove_tenant(&mut self, ctx: &mut ApplyCtx<'_>, name: &str) -> Outcome<()> {
        let volumes = self.tenant(name)?.volumes;
        if volumes > 0 {
            let message =
                format!("tenant `{name}` owns volumes ({volumes}, with the trash and those that snapshots keep)");
            return Err(Refusal::precondition(message).remedy("assign them to another tenant, or delete them").into());
        }
        self.security.record.tenants.retain(|tenant| tenant.name != name);
        self.write_security(ctx);
        Ok(())
    }

    /// Clones and snapshots are refused because they share data with volumes of another owner.
    pub(super) fn set_owner(&mut self, ctx: &mut ApplyCtx<'_>, request: &SetOwner) -> Outcome<()> {
        let mut record = required(&ctx.state, request.volume.as_ref())?;
        let (volume, name) = (shown(&record), describe_volume(&record));
        let owner = if request.tenant.is_empty() { String::new() } else { owner_name(&request.tenant) };
        if volume.owner == owner {
            return Ok(());
        }
        let obstruction = match () {
            () if !volume.attachments.is_empty() => Some(("is attached", "detach it first")),
            () if !volume.parents.is_empty() => Some(("is a clone", "flatten it first")),
            () if !record.snapshots.is_empty() => Some(("has snapshots", "assign a flattened clone of it instead")),
            () => None,
        };
        if let Some((cause, remedy)) = obstruction {
            return Err(Refusal::precondition(format!("{name} {cause}, so its owner cannot change"))
                .remedy(remedy)
                .into());
        }
        if !request.tenant.is_empty() {
            let tenant = self.tenant(&request.tenant)?;
            Self::check_tenant_pool(&tenant, &volume.pool_name)?;
            Self::check_tenant_quota(&tenant, 1, volume.size)?;
        }
        record.volume.get_or_insert_default().owner = owner;
        record.granted_nodes.clear();
        self.write_volume(ctx, &record);
        Ok(())
    }

    pub(crate) fn check_tenant_pool(tenant: &Tenant, pool: &str) -> Result<(), Refusal> {
        if tenant.pools.iter().any(|granted| granted == pool) {
            return Ok(());
        }
        let message = format!("tenant `{}` may not use pool `{}`", tenant.name, pool.escape_debug());
        Err(Refusal::new(ErrorCode::PermissionDenied, message)
            .remedy(format!("its pools are {}", tenant.pools.join(", "))))
    }

    pub(crate) fn check_tenant_quota(tenant: &Tenant, volumes: u64, bytes: u64) -> Result<(), Refusal> {
        let Tenant { name, quota, max_volumes, provisioned, .. } = tenant;
        let message = if volumes > 0 && *max_volumes > 0 && tenant.volumes + volumes > *max_volumes {
            format!("tenant `{name}` may have {max_volumes} volumes, and has {}", tenant.volumes)
        } else if bytes > 0 && *quota > 0 && provisioned.saturating_add(bytes) > *quota {
            format!(
                "tenant `{name}` has {} of its quota of {}, and asks for {} more",
                human(*provisioned),
                human(*quota),
                human(bytes)
            )
        } else {
            return Ok(());
        };
        Err(Refusal::new(ErrorCode::QuotaExceeded, message)
            .remedy("delete volumes and purge the trash, or have the quota raised with `cairn tenant set`"))
    }
}
