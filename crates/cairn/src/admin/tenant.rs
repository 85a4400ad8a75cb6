//! `cairn tenant create|set|ls|rm|assign`: tenants, their pools and their quotas.

use cairn_meta_client::MetaClient;
use cairn_proto::meta;
use cairn_proto::meta::change_security_request::Change;
use clap::{ArgGroup, Subcommand};
use serde_json::{Value, json};

use super::{Target, limits, report, volume};
use crate::failure::{Code, Failure, Outcome};
use crate::output::Format;
use crate::security::{change, read_status};
use crate::size;

/// Subcommands of `cairn tenant`.
#[derive(Subcommand)]
pub(crate) enum TenantVerb {
    /// Create a tenant. `cairn security issue tenant:NAME` then creates its credential.
    Create {
        /// Tenant name.
        name: String,
        /// Pools in which it may create volumes, separated by commas.
        #[arg(long, value_delimiter = ',', required = true)]
        pool: Vec<String>,
        /// Maximum total size of its volumes, such as 1Ti. Snapshots do not count. By default no limit.
        #[arg(long, value_name = "SIZE|none", value_parser = limits::bytes)]
        quota: Option<u64>,
        /// Maximum number of its volumes. By default no limit.
        #[arg(long, value_name = "N|none", value_parser = limits::count)]
        max_volumes: Option<u64>,
    },
    /// Change a tenant's pools or quotas. Its existing volumes are not affected.
    #[command(group(ArgGroup::new("changes").required(true).multiple(true)))]
    Set {
        /// Tenant name.
        name: String,
        /// All pools in which it may create volumes, separated by commas.
        #[arg(long, value_delimiter = ',', group = "changes")]
        pool: Vec<String>,
        /// Maximum total size of its volumes, such as 1Ti; `none` for no limit.
        #[arg(long, value_name = "SIZE|none", value_parser = limits::bytes, group = "changes")]
        quota: Option<u64>,
        /// Maximum number of its volumes; `none` for no limit.
        #[arg(long, value_name = "N|none", value_parser = limits::count, group = "changes")]
        max_volumes: Option<u64>,
    },
    /// List the tenants and their usage.
    Ls,
    /// Remove a tenant that has no volumes.
    Rm {
        /// Tenant name.
        name: String,
    },
    /// Give an existing volume to a tenant, or take it back. It must be detached, have no snapshots, and not be a clone.
    Assign {
        /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
        volume: String,
        /// The new owner.
        #[arg(required_unless_present = "none", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        tenant: Option<String>,
        /// Take the volume from its owner.
        #[arg(long, conflicts_with = "tenant")]
        none: bool,
    },
}

pub(crate) async fn run(verb: TenantVerb, target: &Target) -> Outcome {
    let (client, format) = (target.connect()?.0, target.output);
    match verb {
        TenantVerb::Create { name, pool, quota, max_volumes } => {
            let (quota, max_volumes) = (quota.unwrap_or(0), max_volumes.unwrap_or(0));
            create(&client, meta::Tenant { name, pools: pool, quota, max_volumes, ..Default::default() }, format)
                .await?;
        }
        TenantVerb::Set { name, pool, quota, max_volumes } => {
            let old = find(&client, &name).await?;
            let pools = if pool.is_empty() { old.pools } else { pool };
            let (quota, max_volumes) = (quota.unwrap_or(old.quota), max_volumes.unwrap_or(old.max_volumes));
            let tenant = meta::Tenant { name, pools, quota, max_volumes, ..Default::default() };
            store(&client, tenant, "changed", format).await?;
        }
        TenantVerb::Ls => list(&read_status(&client).await?.tenants, format),
        TenantVerb::Rm { name } => {
            let tenant = find(&client, &name).await?;
            change(&client, Change::RemoveTenant(name.clone()), false).await?;
            let text =
                format!("tenant {name} removed; also revoke its credentials: cairn security revoke tenant:{name}");
            report::print(format, to_json(&tenant), &[], &text);
        }
        TenantVerb::Assign { volume: name, tenant, .. } => {
            let volume = Some(volume::reference(&client, &name).await?);
            let owner = meta::SetOwner { volume, tenant: tenant.unwrap_or_default() };
            change(&client, Change::SetOwner(owner), false).await?;
            let volume = volume::find(&client, &name).await?;
            let owner = if volume.owner.is_empty() { "no tenant" } else { &volume.owner };
            report::print(format, volume::to_json(&volume), &[], &format!("volume {} belongs to {owner}", volume.name));
        }
    }
    Ok(())
}

async fn find(client: &MetaClient, name: &str) -> Result<meta::Tenant, Failure> {
    let found = read_status(client).await?.tenants.into_iter().find(|tenant| tenant.name == name);
    found.ok_or_else(|| Failure::new(Code::NotFound, format!("there is no tenant {name}; see `cairn tenant ls`")))
}

/// The same command may be repeated, but does not change a tenant that exists.
async fn create(client: &MetaClient, tenant: meta::Tenant, format: Format) -> Outcome {
    let settings = |tenant: &meta::Tenant| {
        (tenant.pools.iter().cloned().collect::<std::collections::BTreeSet<_>>(), tenant.quota, tenant.max_volumes)
    };
    match read_status(client).await?.tenants.iter().find(|known| known.name == tenant.name) {
        None => store(client, tenant, "created", format).await,
        Some(known) if settings(known) == settings(&tenant) => {
            print(known, "exists already", format);
            Ok(())
        }
        Some(_) => {
            let message =
                format!("there is a tenant {} with other settings; change them with `cairn tenant set`", tenant.name);
            Err(Failure::new(Code::Failed, message))
        }
    }
}

async fn store(client: &MetaClient, tenant: meta::Tenant, verb: &str, format: Format) -> Outcome {
    let name = tenant.name.clone();
    change(client, Change::SetTenant(tenant), false).await?;
    print(&find(client, &name).await?, verb, format);
    Ok(())
}

fn print(tenant: &meta::Tenant, verb: &str, format: Format) {
    let quota = if tenant.quota == 0 { "any size".to_owned() } else { size::show(tenant.quota) };
    let volumes = if tenant.max_volumes == 0 { "any number of".to_owned() } else { tenant.max_volumes.to_string() };
    let text =
        format!("tenant {} {verb}: {quota} in total, {volumes} volumes, in {}", tenant.name, tenant.pools.join(", "));
    report::print(format, to_json(tenant), &[], &text);
}

fn to_json(tenant: &meta::Tenant) -> Value {
    json!({
        "name": tenant.name, "pools": tenant.pools, "quota": tenant.quota, "max_volumes": tenant.max_volumes,
        "provisioned": tenant.provisioned, "volumes": tenant.volumes,
    })
}

fn list(tenants: &[meta::Tenant], format: Format) {
    if format.is_structured() {
        return format.print(&tenants.iter().map(to_json).collect::<Vec<_>>());
    }
    let usage = |used: u64, limit: u64, show: fn(u64) -> String| match limit {
        0 => show(used),
        limit => format!("{} of {}", show(used), show(limit)),
    };
    let row = |tenant: &meta::Tenant| {
        let volumes = usage(tenant.volumes, tenant.max_volumes, |count| count.to_string());
        let (provisioned, share) =
            (usage(tenant.provisioned, tenant.quota, size::show), size::percent(tenant.provisioned, tenant.quota));
        vec![tenant.name.clone(), tenant.pools.join(" "), volumes, provisioned, share]
    };
    format.table(&["TENANT", "POOLS", "VOLUMES", "PROVISIONED"], &["QUOTA USED%"], tenants.iter().map(row));
}
