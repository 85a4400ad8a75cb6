//! Pools: replication, placement groups, space and quotas.

use std::sync::Arc;

use axum::extract::{Query, State};
use cairn_proto::meta::PoolStatus;
use cairn_types::PoolId;
use cairn_view::text::{duration, size};
use maud::{Markup, html};

use super::{Pages, Paging, parts};
use crate::Commands;
use crate::data::cluster::{Cluster, PgCounts};
use crate::html::format::{self, count, counted, url_encoded};
use crate::html::layout::{Document, Section};
use crate::html::pager::Pager;
use crate::html::{command, empty, fact, pg_bar};

const PAGE_SIZE: usize = 12;

pub(crate) async fn page(State(pages): State<Arc<Pages>>, Query(paging): Query<Paging>) -> Document {
    pages.frame().await.page(Section::Pools, "Pools", |cluster| {
        let pager = Pager::new(paging.page, PAGE_SIZE, cluster.pools.len());
        html! {
            @if cluster.pools.is_empty() {
                section.card {
                    (empty("No pools yet", command("Create a pool", &pages.commands.cairn(&["pool", "create", "default"]))))
                }
            }
            @for status in &cluster.pools[pager.range()] { (pool(cluster, status, &pages.commands)) }
            (pager.links("/pools?"))
        }
    })
}

fn pool(cluster: &Cluster, status: &PoolStatus, commands: &Commands) -> Markup {
    let (pool, rules) = (status.pool.clone().unwrap_or_default(), status.rules.unwrap_or_default());
    let class = if pool.device_class.is_empty() { "any" } else { &pool.device_class };
    let retention = if rules.retention_s == 0 { "none".to_owned() } else { duration(rules.retention_s) };
    html! {
        section.card.pool id={ "pool-" (pool.id) } {
            header {
                h2 { (pool.name) }
                a href={ "/volumes?q=" (url_encoded(&format!("pool:{}", pool.name))) } {
                    (counted(status.volumes.saturating_sub(status.trashed), "volume"))
                }
            }
            div.thirds {
                div {
                    p.figure { (size(status.available)) small { "available" } }
                    dl.facts {
                        (fact("Provisioned", size(status.provisioned)))
                        (fact("In the trash", format!("{}, {}", counted(status.trashed, "volume"), size(status.trashed_bytes))))
                        @if rules.quota == 0 { (fact("Quota", "none")) } @else {
                            @let used = format::fraction(status.provisioned, rules.quota);
                            (fact("Quota", html! {
                                div.space { (parts::space_meter(used)) (format::percent(used)) " of " (size(rules.quota)) }
                            }))
                        }
                        @if rules.max_volumes > 0 {
                            (fact("Volume limit", format!("{} of {}", count(status.volumes), count(rules.max_volumes))))
                        }
                    }
                }
                div {
                    p.figure {
                        (pool.size)
                        small { @if pool.size == 1 { "copy" } @else { "copies, one per " (pool.failure_domain) } }
                    }
                    dl.facts {
                        (fact("Copies needed for I/O", html! {
                            (pool.min_size) @if rules.min_size > 0 { ", soon " (rules.min_size) }
                        }))
                        (fact("Device class", class))
                        (fact("Trash retention", retention))
                    }
                }
                div {
                    p.figure {
                        (count(pool.pg_count.into()))
                        small { "placement groups" @if pool.pg_target > pool.pg_count { ", splitting to " (pool.pg_target) } }
                    }
                    (pg_bar(cluster.pgs_by_pool.get(&PoolId(pool.id)).unwrap_or(&PgCounts::new())))
                    @if status.misplaced_pgs > 0 {
                        p { a href="/movement" { (count(status.misplaced_pgs.into())) " misplaced" } }
                    }
                }
            }
            details.drawer { summary { "Commands" } div.commands { (actions(status, &pool.name, commands)) } }
        }
    }
}

fn actions(status: &PoolStatus, name: &str, commands: &Commands) -> Markup {
    let pool = format!("--pool={name}");
    let quota = format!("{}Gi", (status.provisioned.saturating_mul(2)).div_ceil(1 << 30).max(100));
    html! {
        (command("Create a volume", &commands.cairn(&["volume", "create", "data", "--size", "1Gi", &pool])))
        (command("List its placement groups", &commands.cairn(&["pg", "ls", &pool])))
        // Such a name would be read as a flag.
        @if !name.starts_with('-') {
            (command("Set a quota", &commands.cairn(&["pool", "set", name, "--quota", &quota])))
            (command("Verify all its data", &commands.cairn(&["pool", "scrub", name, "--deep", "--wait"])))
        }
    }
}
