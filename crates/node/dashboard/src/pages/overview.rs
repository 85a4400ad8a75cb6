//! The overview: health with remedies, live I/O, the busiest volumes, and capacity with its forecast.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::State;
use cairn_activity::VolumeRates;
use cairn_identity::now_s;
use cairn_proto::meta::{HealthCheck, Node};
use cairn_view::pg::Condition;
use cairn_view::text::size;
use maud::{Markup, html};

use super::{Pages, parts};
use crate::Commands;
use crate::data::activity::{Live, Subject, busier};
use crate::data::cluster::Cluster;
use crate::data::forecast::{Forecast, MIN_SPAN_S, Outlook};
use crate::data::volumes::Catalog;
use crate::html::format::{self, count, counted, roughly};
use crate::html::layout::{Document, Frame, Section};
use crate::html::{Tone, badge, card, chart, command, empty, fact, icon, rate_cells, rate_headings};

const BUSIEST: usize = 6;
/// Of a check, and of the OSDs that a note or a command names.
const MAX_DETAILS: usize = 8;
/// A forecast of less is a warning. The alert rules use the same time.
const SOON_S: u64 = 3 * 86_400;

pub(crate) async fn page(State(pages): State<Arc<Pages>>) -> Document {
    let live = pages.data.activity.view(Subject::Cluster);
    let frame = pages.frame().await;
    // Only the names of busy volumes are needed here.
    let is_busy = live.latest.as_ref().is_some_and(|latest| !latest.volumes.is_empty());
    let catalog = if is_busy { pages.data.catalog().await.value } else { None };
    let is_moving = frame.cluster.value.as_ref().is_some_and(|cluster| cluster.may_have_moves());
    let movement = if is_moving { pages.data.movement().await.value } else { None };
    frame.page(Section::Overview, "Overview", |cluster| {
        html! {
            (health(&frame, cluster, &pages.commands))
            @if let Some(movement) = movement.as_ref().filter(|movement| !movement.now.done) {
                section.card id="moving" {
                    header { h2 { "Data movement" } a href="/movement" { "Details" } }
                    (parts::progress(movement))
                }
            }
            (chart::io(&live))
            (unreported(cluster, &live))
            div.columns id="columns" {
                (busiest(cluster, &live, catalog.as_deref(), &pages.commands))
                (card("capacity", "Capacity", capacity(cluster)))
            }
        }
    })
}

fn health(frame: &Frame, cluster: &Cluster, commands: &Commands) -> Markup {
    let (tone, word) = frame.health();
    let mut checks: Vec<&HealthCheck> = cluster.health.checks.iter().collect();
    checks.sort_by_key(|check| (check.muted, Tone::of_health(&check.severity)));
    let problems = checks.iter().filter(|check| is_problem(check)).count() as u64;
    let (osds, members) = (&cluster.map.osds, &cluster.status.members);
    let members_up = members.iter().filter(|member| member.healthy).count() as u64;
    let pgs_in_sync = cluster.pgs.get(&Condition::Active).copied().unwrap_or(0);
    let stat = |path: &str, name: &str, good: u64, all: u64| {
        html! {
            a.stat.short[good < all] href=(path) { b { (count(good)) small { " / " (count(all)) } } span { (name) } }
        }
    };
    html! {
        section.card.health id="health" {
            div.summary {
                div class={ "verdict " (tone.name()) } {
                    (icon(tone.name()))
                    div {
                        h2 { (word) }
                        p {
                            @match (tone, problems) {
                                (Tone::Unknown, _) => { "The last known status is " (cluster.health.status) "." }
                                (_, 0) => { "Nothing needs attention." }
                                (_, 1) => { "1 check needs attention." }
                                _ => { (problems) " checks need attention." }
                            }
                        }
                    }
                }
                (stat("/hosts", "OSDs up", osds.values().filter(|osd| osd.up).count() as u64, osds.len() as u64))
                (stat("/hosts#members", "Members up", members_up, members.len() as u64))
                (stat("/pools", "PGs in sync", pgs_in_sync, cluster.pgs.values().sum()))
                a.stat href="/volumes" { b { (count(cluster.status.usage.unwrap_or_default().volumes)) } span { "Volumes" } }
            }
            @for (at, one) in checks.iter().enumerate() {
                @let repeats = checks[..at].iter().filter(|earlier| earlier.code == one.code).count();
                (check(one, repeats, cluster, commands))
            }
        }
    }
}

fn is_problem(check: &HealthCheck) -> bool {
    !check.muted && Tone::of_health(&check.severity) < Tone::Note
}

/// `repeats` counts the earlier checks with the same code.
fn check(check: &HealthCheck, repeats: usize, cluster: &Cluster, commands: &Commands) -> Markup {
    let tone = if check.muted { Tone::Unknown } else { Tone::of_health(&check.severity) };
    let more = check.details.len().saturating_sub(MAX_DETAILS);
    html! {
        details.check id={ "check-" (check.code) "-" (repeats) } {
            summary {
                (badge(tone, &check.severity))
                span.what {
                    span { (check.summary) }
                    @if is_problem(check) { span.remedy { "Remedy: " (check.remedy) } }
                }
                @match (check.muted, check.muted_until_s) {
                    (false, _) => {}
                    (true, 0) => { span.faint { "muted" } }
                    (true, until_s) => { span.faint { "muted for " (roughly(until_s.saturating_sub(now_s()))) } }
                }
                code.wide { (check.code) }
            }
            div.more {
                p.faint { (check.code) ": " (check.meaning) }
                @if !is_problem(check) { p { "Remedy: " (check.remedy) } }
                @if !check.details.is_empty() {
                    ul {
                        @for detail in check.details.iter().take(MAX_DETAILS) { li { (detail) } }
                        @if more > 0 { li.faint { "and " (more) " more" } }
                    }
                }
                div.commands { (actions(check, cluster, commands)) }
            }
        }
    }
}

fn actions(check: &HealthCheck, cluster: &Cluster, commands: &Commands) -> Markup {
    let down = cluster.map.osds.values().filter(|osd| !osd.up && osd.placed).take(MAX_DETAILS);
    html! {
        @match check.code.as_str() {
            "OSD_DOWN" => {
                @for osd in down {
                    @let line = commands.cairn(&["osd", "drain", &osd.id.0.to_string(), "--wait"]);
                    (command(&format!("If the disk of {} is lost, copy its data to other OSDs", osd.id), &line))
                }
            }
            "OSDMAP_FLAGS" => {
                @for flag in cluster.map.settings.flags() {
                    (command(&format!("Clear {flag}"), &commands.cairn(&["osd", "unset", flag])))
                }
            }
            "NO_POOLS" => { (command("Create a pool", &commands.cairn(&["pool", "create", "default"]))) }
            "UPGRADE_MIXED_VERSIONS" | "UPGRADE_NOT_FINALIZED" => {
                (command("Show the upgrade", &commands.cairn(&["upgrade", "status"])))
            }
            _ => {}
        }
        (command("List everything that is affected", &commands.cairn(&["health", "detail"])))
        @if check.muted {
            (command("Count this check again", &commands.cairn(&["health", "unmute", &check.code])))
        // The cluster cannot mute what only this host reports.
        } @else if check.code != "DAEMON_FAILING" {
            (command("Mute this check for an hour", &commands.cairn(&["health", "mute", &check.code, "--for", "1h"])))
        }
    }
}

/// Names the OSDs that are up, but missing from the sums.
fn unreported(cluster: &Cluster, live: &Live) -> Markup {
    let missing = cluster.map.osds.values().filter(|osd| live.latest.is_some() && osd.up && live.osd(osd.id).is_none());
    let names: Vec<String> = missing.map(|osd| osd.id.to_string()).collect();
    html! {
        @if !names.is_empty() {
            p.note id="unreported" {
                "The charts lack the I/O of " (counted(names.len() as u64, "OSD")) " without a current report: "
                (names[..names.len().min(MAX_DETAILS)].join(", ")) @if names.len() > MAX_DETAILS { " and others" } "."
            }
        }
    }
}

fn busiest(cluster: &Cluster, live: &Live, catalog: Option<&Catalog>, commands: &Commands) -> Markup {
    let mut volumes: Vec<&VolumeRates> = live.latest.iter().flat_map(|latest| &latest.volumes).collect();
    volumes.sort_by(|a, b| busier(&a.rates, &b.rates));
    let measured = live.latest.iter().flat_map(|latest| &latest.measured).filter(|daemon| daemon.osd.is_none());
    let measured: BTreeSet<&String> = measured.map(|daemon| &daemon.host).collect();
    let is_missing =
        |node: &&Node| live.latest.is_some() && node.attached_volumes > 0 && !measured.contains(&node.name);
    let missing = cluster.nodes.iter().filter(is_missing).count() as u64;
    html! {
        section.card id="busiest" {
            header { h2 { "Busiest volumes" } a href="/volumes?sort=iops" { "All volumes" } }
            @if cluster.status.usage.unwrap_or_default().volumes == 0 {
                (super::volumes::none_yet(commands))
            } @else if live.latest.is_none() {
                (empty("Live I/O is unknown", html! { p { "Rates appear after two samples." } }))
            } @else if volumes.is_empty() {
                (empty("No volume reports I/O", html! { p { "Volumes appear here while they are attached." } }))
            } @else {
                div.scroll { table {
                    thead { tr { th { "Volume" } th.wide { "Node" } (rate_headings()) } }
                    tbody { @for one in volumes.iter().take(BUSIEST) {
                        tr id={ "volume-" (one.volume.0) } {
                            td {
                                @match catalog.and_then(|catalog| catalog.get(one.volume.0)) {
                                    Some(volume) => { (parts::volume_link(volume)) }
                                    None => { a.name href={ "/volumes/" (one.volume.0) } { "id:" (one.volume.0) } }
                                }
                            }
                            td.wide.faint { (one.nodes.join(", ")) }
                            (rate_cells(Some(one.rates)))
                        }
                    } }
                } }
            }
            @if missing > 0 {
                p.note { "The volumes of " (counted(missing, "node")) " without a current report are missing." }
            }
        }
    }
}

fn capacity(cluster: &Cluster) -> Markup {
    let usage = cluster.status.usage.unwrap_or_default();
    if usage.capacity == 0 {
        return empty("No capacity yet", html! { p { "No OSD is in placement." } });
    }
    let fraction = format::fraction(usage.used, usage.capacity);
    let use_of = |osd: &cairn_types::map::Osd| format::fraction(osd.used, osd.capacity);
    let fullest = cluster.map.osds.values().filter(|osd| osd.placed).max_by(|a, b| use_of(a).total_cmp(&use_of(b)));
    let (tone, title, basis) = forecast(&cluster.forecast);
    html! {
        p.figure { (format::percent(fraction)) small { (size(usage.used)) " of " (size(usage.capacity)) " raw" } }
        (parts::space_meter(fraction))
        dl.facts {
            (fact("Provisioned", size(usage.provisioned)))
            @if let Some(osd) = fullest {
                (fact("Fullest OSD", html! { (parts::osd_link(osd.id)) " at " (format::percent(use_of(osd))) }))
            }
        }
        div class={ "forecast " (tone.name()) } { (icon(tone.name())) div { h3 { (title) } p { (basis) } } }
    }
}

/// The prediction, and what it rests on.
fn forecast(forecast: &Forecast) -> (Tone, String, String) {
    let span = roughly(forecast.span_s);
    let rate =
        format!("Raw use grew by {} an hour over the last {span}.", size((forecast.bytes_per_s * 3600.0) as u64));
    match forecast.outlook {
        Outlook::Full => (Tone::Error, "An OSD is full".to_owned(), "It takes no more writes.".to_owned()),
        Outlook::TooLittleHistory => {
            let basis =
                format!("It needs {} of history, which is collected while a page is open.", roughly(MIN_SPAN_S));
            (Tone::Unknown, "No forecast yet".to_owned(), basis)
        }
        Outlook::NotGrowing => {
            (Tone::Ok, "Not filling up".to_owned(), format!("Use has not grown over the last {span}."))
        }
        Outlook::Irregular => {
            (Tone::Unknown, "No forecast".to_owned(), format!("Use had no steady trend over the last {span}."))
        }
        Outlook::Beyond(seconds) => (Tone::Ok, format!("Not full within {}", roughly(seconds)), rate),
        Outlook::FullIn(seconds) => (
            if seconds < SOON_S { Tone::Warning } else { Tone::Note },
            format!("Full in about {}", roughly(seconds)),
            rate,
        ),
    }
}
