//! Data movement: the progress of recovery and rebalancing, moves between pools, and deletions.

use std::sync::Arc;

use axum::extract::{Query, State};
use cairn_proto::meta::PgMove;
use cairn_types::{OsdId, PgId};
use cairn_view::text::{duration, size};
use cairn_view::volume::is_rekeying;
use maud::{Markup, html};

use super::{Pages, Paging, parts};
use crate::Commands;
use crate::data::activity::Subject;
use crate::data::cluster::{Cluster, Movement};
use crate::data::volumes::Catalog;
use crate::html::format::{self, count};
use crate::html::layout::{Document, Section, staleness};
use crate::html::pager::Pager;
use crate::html::{Tone, badge, card, chart, command, fact, meter, pg_bar};

const PAGE_SIZE: usize = 15;
const MAX_VOLUMES: usize = 20;

pub(crate) async fn page(State(pages): State<Arc<Pages>>, Query(paging): Query<Paging>) -> Document {
    let live = pages.data.activity.view(Subject::Cluster);
    let (frame, movement, catalog) = tokio::join!(pages.frame(), pages.data.movement(), pages.data.catalog());
    frame.page(Section::Movement, "Data movement", |cluster| {
        html! {
            div.halves id="top" {
                (card("progress", "Progress", html! {
                    (staleness("the pending moves", &movement))
                    @if let Some(movement) = &movement.value { (progress(cluster, movement)) }
                }))
                (chart::recovery(&live))
            }
            @if let Some(movement) = movement.value.as_ref().filter(|movement| !movement.plan.moves.is_empty()) {
                (card("moves", "Placement groups to move", moves(cluster, movement, paging.page)))
            }
            @if let Some(catalog) = &catalog.value { (volumes(catalog)) }
            @if cluster.status.deleting > 0 { (card("deletions", "Deletions that are freeing space", deletions(cluster))) }
            div.halves id="bottom" {
                (card("settings", "Settings", settings(cluster)))
                (card("commands", "Commands", actions(cluster, &pages.commands)))
            }
        }
    })
}

fn progress(cluster: &Cluster, movement: &Movement) -> Markup {
    html! {
        @if movement.now.done {
            p.figure { "Nothing to move" }
            (pg_bar(&cluster.pgs))
        } @else {
            (parts::progress(movement))
            p.faint { "Counted since the dashboard first saw these moves, " (duration(movement.elapsed().as_secs())) " ago." }
        }
        @if !movement.plan.notes.is_empty() { ul { @for note in &movement.plan.notes { li { (note) } } } }
    }
}

fn moves(cluster: &Cluster, movement: &Movement, page: Option<usize>) -> Markup {
    let mut moves: Vec<&PgMove> = movement.plan.moves.iter().collect();
    moves.sort_by_key(|one| std::cmp::Reverse(one.wanted.saturating_sub(one.copies)));
    let pager = Pager::new(page, PAGE_SIZE, moves.len());
    let osds = |ids: &[u32]| {
        html! { td { @for id in ids { (parts::osd_link(OsdId(*id))) " " } @if ids.is_empty() { span.faint { "–" } } } }
    };
    html! {
        div.scroll { table {
            thead { tr { th { "PG" } th.wide { "Pool" } th { "From" } th { "To" } th { "Copies" } th.num { "To copy" } } }
            tbody { @for one in &moves[pager.range()] {
                @let pg = PgId::from(one.pg.unwrap_or_default());
                @let tone = if one.copies < one.wanted { Tone::Warning } else { Tone::Ok };
                tr id={ "pg-" (pg.to_string()) } {
                    td { (pg.to_string()) }
                    td.wide.faint { @if let Some(pool) = cluster.map.pools.get(&pg.pool) { (pool.name) } }
                    (osds(&one.from))
                    (osds(&one.to))
                    td { (badge(tone, format!("{} of {}", one.copies, one.wanted))) }
                    td.num { (size(one.bytes)) }
                }
            } }
        } }
        (pager.links("/movement?"))
    }
}

fn volumes(catalog: &Catalog) -> Markup {
    let moving: Vec<_> =
        catalog.all().filter(|volume| !volume.moves_to.is_empty() || volume.backup_source.is_some()).collect();
    html! {
        @if !moving.is_empty() {
            (card("volumes", "Volumes that are being copied", html! {
                div.scroll { table {
                    thead { tr { th { "Volume" } th { "Reason" } th.num { "Size" } } }
                    tbody { @for volume in moving.iter().take(MAX_VOLUMES) {
                        tr {
                            td { (parts::volume_link(volume)) }
                            td {
                                @if let Some(source) = &volume.backup_source {
                                    @let copied = format::fraction(source.restored_through, source.size);
                                    "restore from a backup, " (format::percent(copied)) " copied"
                                } @else if is_rekeying(volume) { "new key" } @else { "move to pool " (volume.moves_to) }
                            }
                            td.num { (size(volume.size)) }
                        }
                    } }
                } }
                @if moving.len() > MAX_VOLUMES { p.note { "And " (count((moving.len() - MAX_VOLUMES) as u64)) " more." } }
            }))
        }
    }
}

fn deletions(cluster: &Cluster) -> Markup {
    let more = cluster.status.deleting.saturating_sub(cluster.status.deletions.len() as u64);
    html! {
        dl.facts { @for one in &cluster.status.deletions {
            @let done = meter(format::fraction(one.done_pgs.into(), one.pgs.into()), Tone::Note);
            (fact(&one.what, html! { div.space { (done) (one.done_pgs) " of " (one.pgs) " PGs" } }))
        } }
        @if more > 0 { p.note { "And " (count(more)) " more." } }
    }
}

fn settings(cluster: &Cluster) -> Markup {
    let settings = cluster.map.settings;
    let flags = settings.flags();
    html! {
        dl.facts {
            (fact("Maintenance flags", html! {
                @for flag in &flags { (badge(Tone::Warning, *flag)) " " }
                @if flags.is_empty() { "none" }
            }))
            (fact("A down OSD is taken out after", duration(settings.down_out_s.into())))
            (fact("Concurrent backfills per OSD", settings.backfills))
            (fact("Slow down above a client latency of", format!("{} ms", settings.client_latency_ms)))
        }
    }
}

fn actions(cluster: &Cluster, commands: &Commands) -> Markup {
    html! {
        (command("Follow the moves in a terminal", &commands.cairn(&["osd", "moves", "--wait"])))
        @if cluster.map.settings.norebalance {
            (command("Resume rebalancing", &commands.cairn(&["osd", "unset", "norebalance"])))
        } @else {
            (command("Pause rebalancing; recovery goes on", &commands.cairn(&["osd", "set", "norebalance"])))
        }
    }
}
