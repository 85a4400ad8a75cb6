//! One volume: its attachments, limits and I/O, its snapshots, clones and parents, and its explain chain.

use std::sync::Arc;

use axum::extract::{Path, State};
use cairn_explain::{Chain, State as LinkState};
use cairn_identity::now_s;
use cairn_proto::claim::Claim;
use cairn_proto::meta::{Snapshot, SnapshotPhase, Volume};
use cairn_view::text::{age, duration, size};
use cairn_view::volume::{is_rekeying, limits, parent, snapshot_state};
use maud::{Markup, html};

use super::{Pages, not_found, parts};
use crate::Commands;
use crate::commands::volume_argument;
use crate::data::activity::{Live, Subject};
use crate::data::feed::Reading;
use crate::data::volumes::{Catalog, Detail, title};
use crate::html::format::{self, count, counted};
use crate::html::layout::{Document, Section, staleness};
use crate::html::{Tone, badge, card, chart, command, fact, icon};

/// Of snapshots, and of clones.
const MAX_LISTED: usize = 20;

pub(crate) async fn page(State(pages): State<Arc<Pages>>, Path(id): Path<String>) -> Document {
    const MISSING: &str = "There is no such volume. It may have been deleted";
    let Ok(id) = id.parse() else { return not_found(&pages.frame().await, Section::Volumes, MISSING) };
    let (frame, reading) = tokio::join!(pages.frame(), pages.data.volume(id));
    let detail = match reading.value.as_deref() {
        Some(Some(detail)) => detail,
        Some(None) => return not_found(&frame, Section::Volumes, MISSING),
        None => {
            return frame.page(Section::Volumes, &format!("Volume id:{id}"), |_| staleness("this volume", &reading));
        }
    };
    let (volume, commands) = (&detail.volume, &pages.commands);
    let live = pages.data.activity.view(Subject::Volume(id));
    let (catalog, chain) = tokio::join!(pages.data.catalog(), pages.data.chain(volume));
    frame.page(Section::Volumes, &title(volume), |_| {
        html! {
            (staleness("this volume", &reading))
            (states(volume, &live))
            @if !volume.attachments.is_empty() { (chart::io(&live)) }
            div.halves id="halves" {
                div.stack {
                    (card("details", "Details", facts(volume, &live)))
                    (card("snapshots", "Snapshots", snapshots(detail, commands)))
                    (card("lineage", "Parents and clones", lineage(detail, &catalog)))
                }
                div.stack {
                    (card("chain", "What it depends on", html! {
                        (staleness("the diagnosis", &chain))
                        @if let Some(chain) = &chain.value { (links(chain, commands)) }
                    }))
                    (card("commands", "Commands", actions(detail, commands)))
                }
            }
        }
    })
}

fn states(volume: &Volume, live: &Live) -> Markup {
    let live = live.volume(volume.id);
    html! {
        p.badges id="states" {
            @if volume.attachments.is_empty() { (badge(Tone::Unknown, "detached")) } @else { (badge(Tone::Ok, "attached")) }
            @if volume.trashed.is_some() { (badge(Tone::Warning, "in the trash")) }
            @if volume.restoring != 0 { (badge(Tone::Warning, format!("rolling back to snapshot id:{}", volume.restoring))) }
            @if let Some(source) = &volume.backup_source {
                @let copied = format::percent(format::fraction(source.restored_through, source.size));
                @let tone = if source.error.is_empty() { Tone::Note } else { Tone::Error };
                (badge(tone, format!("being restored from backup {}: {copied} copied", source.backup)))
            }
            @if is_rekeying(volume) {
                (badge(Tone::Note, "changing its key"))
            } @else if !volume.moves_to.is_empty() {
                (badge(Tone::Note, format!("moving to pool {}", volume.moves_to)))
            }
            @if let Some(live) = live.filter(|live| live.throttled >= 0.01) {
                (badge(Tone::Note, format!("held at its limit {} of the time", format::percent(live.throttled))))
            }
            @if let Some(errors) = live.map(|live| live.rates.errors_per_s()).filter(|errors| *errors > 0.0) {
                (badge(Tone::Error, format!("{} errors a second", format::iops(errors))))
            }
        }
    }
}

fn facts(volume: &Volume, live: &Live) -> Markup {
    let limits = limits(volume.limits.as_ref());
    html! {
        dl.facts {
            (fact("Name", html! { bdi { (volume.name) } }))
            (fact("Id", volume.id))
            @if let Some(claim) = Claim::of(&volume.labels) { (fact("Claim", html! { bdi { (claim.to_string()) } })) }
            (fact("Size", size(volume.size)))
            (fact("Pool", html! { a href={ "/pools#pool-" (volume.pool) } { (volume.pool_name) } }))
            @for one in &volume.attachments {
                @let mode = one.mode().as_str_name().to_lowercase().replace('_', "-");
                (fact("Attached to", html! { bdi { (one.node) } span.faint { " · " (mode) ", generation " (one.generation) } }))
            }
            @if !volume.published_nodes.is_empty() { (fact("Published to", volume.published_nodes.join(", "))) }
            @if let Some(live) = live.volume(volume.id) {
                (fact("Requests in flight", html! {
                    (count(live.in_flight))
                    @if live.oldest.is_some() { span.faint { " · the oldest for " (format::latency(live.oldest)) } }
                }))
            }
            (fact("Limits", if limits.is_empty() { "none" } else { &limits }))
            (fact("Encryption", if volume.key_id == 0 { "none" } else { "AES-256-XTS" }))
            (fact("Sector size", format!("{} B", volume.sector_bytes())))
            @if let Some(seconds) = volume.retention_s { (fact("Trash retention", duration(seconds))) }
            @if !volume.owner.is_empty() { (fact("Owner", &volume.owner)) }
            (fact("Last good backup", age(now_s(), volume.last_backup_at_s)))
            (fact("Created", age(now_s(), volume.created_at_s)))
        }
        @if !volume.labels.is_empty() {
            ul.labels aria-label="Labels" { @for (key, value) in &volume.labels { li { bdi { (key) "=" (value) } } } }
        }
    }
}

fn snapshots(detail: &Detail, commands: &Commands) -> Markup {
    let state = |snapshot: &Snapshot| {
        badge(if snapshot.phase() == SnapshotPhase::Ready { Tone::Ok } else { Tone::Note }, snapshot_state(snapshot))
    };
    html! {
        @if detail.snapshots.is_empty() { p.faint { "This volume has no snapshots." } } @else {
            div.scroll { table {
                thead { tr { th { "Name" } th { "State" } th.num.wide { "Size" } th.num { "Taken" } } }
                tbody { @for snapshot in detail.snapshots.iter().take(MAX_LISTED) {
                    tr id={ "snapshot-" (snapshot.id) } {
                        td { bdi.name { (snapshot.name) } }
                        td { (state(snapshot)) }
                        td.num.wide { (size(snapshot.size)) }
                        td.num.faint { (age(now_s(), snapshot.created_at_s)) }
                    }
                } }
            } }
        }
        @if detail.snapshots.len() > MAX_LISTED {
            @let line = commands.cairn(&["snapshot", "ls", "--volume", &volume_argument(&detail.volume)]);
            (command(&format!("List all {}", counted(detail.volume.snapshots.into(), "snapshot")), &line))
        }
    }
}

fn lineage(detail: &Detail, catalog: &Reading<Catalog>) -> Markup {
    let own = |snapshot: u64| detail.snapshots.iter().find(|own| own.id == snapshot);
    let all = catalog.value.iter().flat_map(|catalog| catalog.all());
    let clones: Vec<(&Volume, Option<&Snapshot>)> = all
        .filter_map(|clone| Some((clone, parent(clone)?)))
        .filter(|(_, from)| from.volume == detail.volume.id || from.volume == detail.volume.data)
        .map(|(clone, from)| (clone, own(from.snapshot)))
        .collect();
    let through = |snapshot: Option<&Snapshot>| match snapshot {
        Some(snapshot) => html! { td { bdi.name { (snapshot.name) } } },
        None => html! { td.faint { "a deleted snapshot" } },
    };
    html! {
        (staleness("the list of clones", catalog))
        @if !detail.parents.is_empty() || !clones.is_empty() {
            div.scroll { table {
                thead { tr { th { "Relation" } th { "Volume" } th { "Through snapshot" } } }
                tbody {
                    @for (at, (from, snapshot)) in detail.parents.iter().enumerate() {
                        @let id = snapshot.as_ref().map_or(from.volume, |snapshot| snapshot.volume);
                        tr {
                            td.faint { @if at == 0 { "parent" } @else { "ancestor" } }
                            td {
                                @match catalog.value.as_ref().and_then(|catalog| catalog.get(id)) {
                                    Some(volume) => { (parts::volume_link(volume)) }
                                    None => { "id:" (id) }
                                }
                            }
                            (through(snapshot.as_ref()))
                        }
                    }
                    @for (clone, snapshot) in clones.iter().take(MAX_LISTED) {
                        tr { td.faint { "clone" } td { (parts::volume_link(clone)) } (through(*snapshot)) }
                    }
                }
            } }
        } @else if catalog.value.is_some() {
            p.faint { "It reads from no other volume, and no clone reads from it." }
        }
        @if clones.len() > MAX_LISTED { p.note { "And " (counted((clones.len() - MAX_LISTED) as u64, "more clone")) "." } }
    }
}

fn links(chain: &Chain, commands: &Commands) -> Markup {
    html! {
        ol.chain { @for link in &chain.links {
            @let (tone, word) = match link.state {
                LinkState::Healthy => (Tone::Ok, "ok"),
                LinkState::Broken => (Tone::Error, "broken"),
                LinkState::Silent => (Tone::Unknown, "did not answer"),
            };
            li class=(tone.name()) {
                (icon(tone.name()))
                div {
                    h3 { bdi { (link.what) } " " span.state { (word) } }
                    p { (link.fact) }
                    // Later broken links may be consequences of the first.
                    @if let Some(remedy) = link.remedy.as_ref().filter(|_| chain.broken() == Some(link)) {
                        (command("Remedy", &commands.remedy(remedy)))
                    }
                }
            }
        } }
    }
}

fn actions(detail: &Detail, commands: &Commands) -> Markup {
    let (volume, name) = (&detail.volume, volume_argument(&detail.volume));
    let cairn = |purpose: &str, words: &[&str]| command(purpose, &commands.cairn(words));
    let is_free = |name: &String| detail.snapshots.iter().all(|snapshot| snapshot.name != *name);
    let snapshot =
        (detail.snapshots.len() + 1..).map(|number| format!("snap-{number}")).find(is_free).unwrap_or_default();
    let newest = detail.snapshots.iter().find(|snapshot| snapshot.phase() == SnapshotPhase::Ready);
    let mib = volume.size.saturating_mul(2).div_ceil(1 << 20);
    let doubled = if mib.is_multiple_of(1024) { format!("{}Gi", mib / 1024) } else { format!("{mib}Mi") };
    html! {
        (cairn("Show the space that it uses", &["volume", "du", &name]))
        (cairn("Take a snapshot", &["snapshot", "create", &snapshot, "--volume", &name]))
        @if let Some(newest) = newest {
            @let (clone, from) = (format!("clone-of-{}", newest.id), format!("id:{}", newest.id));
            (cairn("Clone the newest snapshot", &["volume", "create", &clone, "--from", &from]))
        }
        @if volume.last_backup_at_s != 0 { (cairn("Back it up now", &["backup", "create", &name])) }
        (cairn("Limit it to 1,000 IOPS", &["volume", "set", &name, "--iops", "1000"]))
        @if parent(volume).is_some() { (cairn("Make it independent of its parents", &["volume", "flatten", &name])) }
        // Kubernetes would not learn of a size that is set behind its back.
        @if let Some(claim) = Claim::of(&volume.labels) {
            @let (namespace, object) = (format!("--namespace={}", claim.namespace), format!("pvc/{}", claim.name));
            @let patch = format!(r#"{{"spec":{{"resources":{{"requests":{{"storage":"{doubled}"}}}}}}}}"#);
            (command("Double its size", &commands.kubectl(&["patch", &object, &namespace, "--type=merge", "-p", &patch])))
        } @else {
            (cairn("Double its size", &["volume", "resize", &name, "--size", &doubled]))
        }
    }
}
