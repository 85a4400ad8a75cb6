//! `cairn pool`: lists, creates and scrubs pools, and changes their replication, PG count, quotas and retention.

mod copies;
mod create;

use cairn_proto::meta;
use cairn_proto::meta::change_placement_request::Change;
use clap::Subcommand;
use serde_json::{Value, json};

use super::moving::{self, MoveArgs, PlacementChange};
use super::{Target, limits};
use crate::failure::{Code, Failure, Outcome};
use crate::output::Format;
use crate::{duration, size};
use copies::Copies;
use create::Create;

/// Subcommands of `cairn pool`.
#[derive(Subcommand)]
pub(crate) enum PoolVerb {
    /// List pools.
    Ls,
    /// Scrub every placement group of a pool.
    Scrub {
        /// Pool name.
        name: String,
        #[command(flatten)]
        scrub_args: super::pg::ScrubArgs,
    },
    /// Create a pool.
    Create(Create),
    /// Change a pool's replication, quotas, retention or number of placement groups.
    Set {
        /// Pool name.
        name: String,
        /// New number of placement groups, a power of two. They split while clients keep running. The number cannot be reduced.
        #[arg(long, conflicts_with_all = ["quota", "max_volumes", "retention"])]
        pgs: Option<u32>,
        /// Maximum total size of the pool's volumes, including the trash, such as 10Ti; `none` for no limit.
        #[arg(long, value_name = "SIZE|none", value_parser = limits::bytes)]
        quota: Option<u64>,
        /// Maximum number of volumes, including the trash; `none` for no limit.
        #[arg(long, value_name = "N|none", value_parser = limits::count)]
        max_volumes: Option<u64>,
        /// How long a deleted volume without its own retention stays in the trash, such as 24h; `0` skips the trash.
        #[arg(long, value_name = "DURATION", value_parser = duration::seconds)]
        retention: Option<u64>,
        #[command(flatten)]
        copies: Copies,
        #[command(flatten)]
        move_args: MoveArgs,
    },
}

pub(crate) async fn run(verb: PoolVerb, target: &Target) -> Outcome {
    let client = target.connect()?.0;
    match verb {
        PoolVerb::Ls => {
            let pools = client.list_pools(meta::ListPoolsRequest {}).await?.pools;
            if target.output.is_structured() {
                target.output.print(&pools.iter().map(status_json).collect::<Vec<_>>());
            } else {
                list(&pools, target.output);
            }
        }
        PoolVerb::Set { name, copies, move_args, .. } if copies.are_given() => {
            return moving::apply_change(copies.placement_change(name), &move_args).await;
        }
        PoolVerb::Set { name, pgs: None, quota, max_volumes, retention, move_args, .. } => {
            if (quota, max_volumes, retention) == (None, None, None) {
                let words = "nothing to set; pass --size, --min-size, --device-class, --quota, --max-volumes, \
                             --retention or --pgs";
                return Err(Failure::new(Code::Failed, words));
            }
            if move_args.dry_run || move_args.wait {
                let words = "--dry-run and --wait apply only to changes that move data; quotas and retention do not move or \
                     delete any";
                return Err(Failure::new(Code::Failed, words));
            }
            if move_args.force {
                eprintln!("warning: --force has no effect on quotas and retention");
            }
            let (pool, retention_s) = (name.clone(), retention);
            let request = meta::ChangePoolRequest { mutation: None, pool, quota, max_volumes, retention_s };
            let rules = client.change_pool(request).await?.rules.unwrap_or_default();
            match target.output {
                Format::Json | Format::Yaml => target.output.print(&rules_json(&rules)),
                Format::Table | Format::Wide => println!("pool {name}: {}", rules_shown(&rules)),
            }
        }
        PoolVerb::Set { name, pgs: Some(pgs), move_args, .. } => {
            let placement_change = PlacementChange {
                done: format!("the placement groups of pool {name} split until there are {pgs}"),
                would: format!("the placement groups of pool {name} would split until there are {pgs}"),
                change: Some(Change::SetPgs(meta::SetPgs { pool: name, pgs })),
                empties: None,
            };
            return moving::apply_change(placement_change, &move_args).await;
        }
        PoolVerb::Scrub { name, scrub_args } => return super::pg::scrub_pool(&name, &scrub_args, target).await,
        PoolVerb::Create(options) => return create::run(options, &client, target.output).await,
    }
    Ok(())
}

fn pool_json(pool: &meta::Pool) -> Value {
    json!({
        "id": pool.id, "name": pool.name, "size": pool.size, "min_size": pool.min_size,
        "failure_domain": pool.failure_domain, "device_class": pool.device_class,
        "object_size": pool.object_size, "pg_count": pool.pg_count, "pg_target": pool.pg_target.max(pool.pg_count),
    })
}

fn status_json(status: &meta::PoolStatus) -> Value {
    let mut value = pool_json(&status.pool.clone().unwrap_or_default());
    value["volumes"] = json!(status.volumes);
    value["provisioned"] = json!(status.provisioned);
    value["available"] = json!(status.available);
    value["active_pgs"] = json!(status.active_pgs);
    value["degraded_pgs"] = json!(status.degraded_pgs);
    value["misplaced_pgs"] = json!(status.misplaced_pgs);
    value["target_pgs"] = json!(status.target_pgs);
    let rules = status.rules.unwrap_or_default();
    value["min_size_target"] = json!(rules.min_size.max(status.pool.as_ref().map_or(0, |pool| pool.min_size)));
    value["rules"] = rules_json(&rules);
    value["trashed"] = json!({"volumes": status.trashed, "bytes": status.trashed_bytes});
    value
}

fn rules_json(rules: &meta::PoolRules) -> Value {
    json!({"quota": rules.quota, "max_volumes": rules.max_volumes, "retention_s": rules.retention_s})
}

fn rules_shown(rules: &meta::PoolRules) -> String {
    let quota = if rules.quota == 0 { "any size".to_owned() } else { size::show(rules.quota) };
    let volumes = if rules.max_volumes == 0 { "any number of".to_owned() } else { rules.max_volumes.to_string() };
    let kept = match rules.retention_s {
        0 => "deleted at once".to_owned(),
        seconds => format!("kept for {} after deletion", duration::show(seconds)),
    };
    format!("{quota} in total, {volumes} volumes, {kept}")
}

/// `3 of 10`.
fn bounded(there: String, most: Option<String>) -> String {
    most.map_or(there.clone(), |most| format!("{there} of {most}"))
}

/// A pool's device class, as `pool set --device-class` takes it.
pub(super) fn class_shown(class: String) -> String {
    if class.is_empty() { "any".to_owned() } else { class }
}

fn list(pools: &[meta::PoolStatus], format: Format) {
    let rows = pools.iter().map(|status| {
        let pool = status.pool.clone().unwrap_or_default();
        let rules = status.rules.unwrap_or_default();
        vec![
            pool.name,
            if rules.min_size > 0 {
                format!("{}/{} (on the way to {})", pool.size, pool.min_size, rules.min_size)
            } else {
                format!("{}/{}", pool.size, pool.min_size)
            },
            pool.failure_domain,
            format!(
                "{} of {} active, {} degraded, {} misplaced",
                status.active_pgs,
                if pool.pg_target > pool.pg_count {
                    format!("{} (on the way to {})", pool.pg_count, pool.pg_target)
                } else {
                    pool.pg_count.to_string()
                },
                status.degraded_pgs,
                status.misplaced_pgs
            ),
            status.target_pgs.to_string(),
            bounded(status.volumes.to_string(), (rules.max_volumes > 0).then(|| rules.max_volumes.to_string())),
            bounded(size::show(status.provisioned), (rules.quota > 0).then(|| size::show(rules.quota))),
            size::show(status.available),
            pool.id.to_string(),
            class_shown(pool.device_class),
            size::show(pool.object_size.into()),
            duration::show(rules.retention_s),
            status.trashed.to_string(),
        ]
    });
    let heading = ["POOL", "COPIES", "DOMAIN", "PGS", "TARGET", "VOLUMES", "PROVISIONED", "AVAILABLE"];
    format.table(&heading, &["ID", "CLASS", "OBJECT SIZE", "RETENTION", "IN TRASH"], rows);
}
