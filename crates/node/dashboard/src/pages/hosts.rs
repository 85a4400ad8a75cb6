//! Hosts with their OSDs, the metadata members, and the nodes that attach volumes.

use std::sync::Arc;

use axum::extract::{Query, State};
use cairn_types::map::Osd;
use cairn_view::text::size;
use maud::{Markup, html};

use super::{Pages, Paging, parts};
use crate::data::activity::{Live, Subject};
use crate::data::cluster::Cluster;
use crate::html::format::{count, counted, url_encoded};
use crate::html::layout::{Document, Section};
use crate::html::pager::Pager;
use crate::html::{Tone, badge, card, command, empty, rate_cells, rate_headings};

const PAGE_SIZE: usize = 60;
const MAX_NODES: usize = 50;

pub(crate) async fn page(State(pages): State<Arc<Pages>>, Query(paging): Query<Paging>) -> Document {
    let live = pages.data.activity.view(Subject::Cluster);
    pages.frame().await.page(Section::Hosts, "Hosts and OSDs", |cluster| {
        html! {
            (osds(cluster, &live, paging.page))
            div.halves id="halves" {
                (card("members", "Metadata members", members(cluster)))
                (card("nodes", "Nodes that attach volumes", nodes(cluster, &pages)))
            }
        }
    })
}

fn osds(cluster: &Cluster, live: &Live, page: Option<usize>) -> Markup {
    let mut hosts: Vec<Vec<&Osd>> = cairn_view::osd::by_host(&cluster.map).into_values().collect();
    // A host with a problem is on the first page.
    hosts.sort_by_key(|osds| osds.iter().all(|osd| osd.up));
    let rows: Vec<(&[&Osd], &Osd)> =
        hosts.iter().flat_map(|host| host.iter().map(move |osd| (&host[..], *osd))).collect();
    let pager = Pager::new(page, PAGE_SIZE, rows.len());
    html! {
        section.card id="osds" {
            header { h2 { (counted(rows.len() as u64, "OSD")) " on " (counted(hosts.len() as u64, "host")) } }
            @if rows.is_empty() {
                (empty("No OSDs yet", html! {
                    p { "Add disks with " code { "cairn osd create" } ", or with the chart's " code { "osds" } "." }
                }))
            } @else {
                div.scroll { table {
                    thead { tr {
                        th { "OSD" } th { "State" } th.wide { "Class" } th { "Used" }
                        th.num.wide { "Weight" } th.num.wide { "PGs" }
                        (rate_headings())
                    } }
                    @for group in rows[pager.range()].chunk_by(|a, b| a.1.location == b.1.location) {
                        tbody { (host_row(group[0].0)) @for (_, osd) in group { (osd_row(cluster, live, osd)) } }
                    }
                } }
                (pager.links("/hosts?"))
            }
        }
    }
}

fn host_row(osds: &[&Osd]) -> Markup {
    let (place, up) = (&osds[0].location, osds.iter().filter(|osd| osd.up).count());
    html! {
        tr.group { th colspan="9" scope="rowgroup" {
            bdi { (place.host) }
            span.faint {
                (up) " of " (osds.len()) " up · " (size(osds.iter().map(|osd| osd.capacity).sum()))
                @if place.zone != "default" { " · zone " (place.zone) }
                @if place.rack != "default" { " · rack " (place.rack) }
            }
        } }
    }
}

fn osd_row(cluster: &Cluster, live: &Live, osd: &Osd) -> Markup {
    html! {
        tr id=(osd.id.to_string()) {
            td { (parts::osd_link(osd.id)) }
            td { (parts::osd_state(osd)) }
            td.wide.faint { (osd.device_class) }
            td { (parts::osd_space(osd)) }
            td.num.wide { (format!("{:.4}", cairn_view::osd::weight(osd))) }
            td.num.wide { (count(cluster.pgs_by_osd.get(&osd.id).map_or(0, |counts| counts.values().sum()))) }
            (rate_cells(live.osd(osd.id).map(|osd| osd.rates)))
        }
    }
}

fn members(cluster: &Cluster) -> Markup {
    html! {
        div.scroll { table {
            thead { tr { th { "Id" } th { "Address" } th { "Role" } th { "State" } } }
            tbody { @for member in &cluster.status.members {
                tr {
                    td { (member.id) }
                    td { (member.address) }
                    td.faint {
                        @if member.id == cluster.status.leader_id { "leader" }
                        @else if member.learner { "learner" }
                        @else { "follower" }
                    }
                    td { @if member.healthy { (badge(Tone::Ok, "up")) } @else { (badge(Tone::Error, "down")) } }
                }
            } }
        } }
    }
}

fn nodes(cluster: &Cluster, pages: &Pages) -> Markup {
    let mut nodes: Vec<_> = cluster.nodes.iter().collect();
    nodes.sort_by_key(|node| node.fenced_by.is_empty());
    html! {
        @if nodes.is_empty() {
            (empty("No nodes yet", html! { p { "A node appears when its attach daemon starts." } }))
        } @else {
            div.scroll { table {
                thead { tr { th { "Node" } th.num { "Attached volumes" } } }
                tbody { @for node in nodes.iter().take(MAX_NODES) {
                    tr {
                        td {
                            a.name href={ "/volumes?q=" (url_encoded(&node.name)) } { bdi { (node.name) } }
                            @if !node.fenced_by.is_empty() { " " (badge(Tone::Warning, format!("fenced by {}", node.fenced_by))) }
                        }
                        td.num { (count(node.attached_volumes)) span.faint { " of " (count(node.max_volumes.into())) } }
                    }
                } }
            } }
        }
        @if nodes.len() > MAX_NODES {
            (command(&format!("List all {} nodes", nodes.len()), &pages.commands.cairn(&["node", "ls"])))
        }
    }
}
