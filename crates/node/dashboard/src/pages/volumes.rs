//! The list of volumes, with search, sorting and pages.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::extract::{Query, State};
use cairn_identity::now_s;
use cairn_proto::claim::Claim;
use cairn_proto::meta::Volume;
use cairn_view::text::{age, size};
use maud::{Markup, html};

use super::{Pages, parts};
use crate::Commands;
use crate::data::activity::{Live, Subject};
use crate::data::volumes::{Catalog, MAX_VOLUMES};
use crate::html::format::{count, counted, url_encoded};
use crate::html::layout::{Document, Section, staleness};
use crate::html::pager::Pager;
use crate::html::{command, empty, rate_cells};

const PAGE_SIZE: usize = 50;
/// The rest of a longer search is ignored.
const MAX_SEARCH_CHARS: usize = 320;

#[derive(serde::Deserialize)]
pub(crate) struct Search {
    #[serde(default)]
    q: String,
    /// `size`, `iops`, `backup` or `age`; anything else sorts by claim or name.
    #[serde(default)]
    sort: String,
    page: Option<usize>,
}

impl Search {
    fn url(&self, sort: &str) -> String {
        format!("/volumes?q={}&sort={}", url_encoded(&self.q), url_encoded(sort))
    }

    fn heading(&self, class: &str, sort: &str, name: &str) -> Markup {
        let order = if ["size", "iops"].contains(&sort) { "descending" } else { "ascending" };
        html! { th class=(class) aria-sort=[(self.sort == sort).then_some(order)] { a href=(self.url(sort)) { (name) } } }
    }
}

pub(crate) async fn page(State(pages): State<Arc<Pages>>, Query(mut search): Query<Search>) -> Document {
    search.q = search.q.chars().take(MAX_SEARCH_CHARS).collect();
    if !["size", "iops", "backup", "age"].contains(&search.sort.as_str()) {
        search.sort = "name".to_owned();
    }
    let live = pages.data.activity.view(Subject::Cluster);
    let (frame, catalog) = tokio::join!(pages.frame(), pages.data.catalog());
    frame.page(Section::Volumes, "Volumes", |_| {
        html! {
            section.card id="volumes" {
                form.search id="search" role="search" action="/volumes" {
                    input id="q" type="search" name="q" value=(search.q) maxlength=(MAX_SEARCH_CHARS) autocomplete="off"
                        spellcheck="false" aria-label="Search volumes" placeholder="Search by claim, name, node or pool:NAME";
                    input type="hidden" name="sort" value=(search.sort);
                    kbd.wide aria-hidden="true" { "/" }
                }
                (staleness("the list of volumes", &catalog))
                @if let Some(catalog) = &catalog.value { (list(catalog, &search, &live, &pages.commands)) }
            }
        }
    })
}

pub(super) fn none_yet(commands: &Commands) -> Markup {
    let create = commands.cairn(&["volume", "create", "data", "--size", "1Gi"]);
    empty("No volumes yet", command("Create a PersistentVolumeClaim, or a volume without one", &create))
}

fn list(catalog: &Catalog, search: &Search, live: &Live, commands: &Commands) -> Markup {
    let mut found = catalog.search(&search.q);
    match search.sort.as_str() {
        "size" => found.sort_by_key(|volume| Reverse(volume.size)),
        "backup" => found.sort_by_key(|volume| volume.last_backup_at_s),
        "age" => found.sort_by_key(|volume| Reverse((volume.created_at_s, volume.id))),
        "iops" => found.sort_by_cached_key(|volume| Reverse(live.volume(volume.id).map(|one| one.rates.iops() as u64))),
        _ => {}
    }
    let (pager, all) = (Pager::new(search.page, PAGE_SIZE, found.len()), catalog.all().len());
    html! {
        @if all == 0 {
            (none_yet(commands))
        } @else if found.is_empty() {
            (empty("No volume matches", html! { p { "Every word must occur in a volume's claim, name or node." } }))
        } @else {
            p.total id="total" {
                @if found.len() < all { (count(found.len() as u64)) " of " }
                (counted(all as u64, "volume")) " · "
                (size(found.iter().fold(0, |sum, volume| volume.size.saturating_add(sum)))) " provisioned"
            }
            div.scroll id="list" { table {
                thead { tr {
                    (search.heading("", "name", "Claim or name"))
                    th.wide { "Pool" }
                    th.wide { "Attached to" }
                    (search.heading("num", "size", "Size"))
                    th.num.wide { "Snapshots" }
                    (search.heading("num", "iops", "IOPS"))
                    th.num.wide { "Throughput" }
                    th.num.wide { "Latency" }
                    (search.heading("num wide", "backup", "Last backup"))
                    (search.heading("num wide", "age", "Created"))
                } }
                tbody { @for volume in &found[pager.range()] { (row(volume, live)) } }
            } }
            (pager.links(&format!("{}&", search.url(&search.sort))))
        }
        @if catalog.is_truncated {
            @let purpose = format!("Only the first {} volumes are searched. List all of them", count(MAX_VOLUMES as u64));
            (command(&purpose, &commands.cairn(&["volume", "ls"])))
        }
    }
}

fn row(volume: &Volume, live: &Live) -> Markup {
    html! {
        tr id={ "volume-" (volume.id) } {
            td { (parts::volume_link(volume)) @if Claim::of(&volume.labels).is_some() { small { bdi { (volume.name) } } } }
            td.wide.faint { (volume.pool_name) }
            td.wide {
                @match &volume.attachments[..] {
                    [] => { span.faint { "detached" } }
                    [one] => { bdi { (one.node) } }
                    several => { (several.len()) " attachments" }
                }
            }
            td.num { (size(volume.size)) }
            td.num.wide { (volume.snapshots) }
            @match live.volume(volume.id) {
                None if volume.attachments.is_empty() => { td.num.faint { "–" } td.wide {} td.wide {} }
                found => { (rate_cells(found.map(|one| one.rates))) }
            }
            td.num.wide.faint[volume.last_backup_at_s == 0] { (age(now_s(), volume.last_backup_at_s)) }
            td.num.wide.faint { (age(now_s(), volume.created_at_s)) }
        }
    }
}
