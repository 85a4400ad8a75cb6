//! One OSD: its state, its I/O, and the commands that act on it.

use std::sync::Arc;

use axum::extract::{Path, State};
use cairn_types::OsdId;
use cairn_types::map::Osd;
use maud::{Markup, html};

use super::{Pages, not_found, parts};
use crate::Commands;
use crate::data::activity::Subject;
use crate::data::cluster::PgCounts;
use crate::html::layout::{Document, Section};
use crate::html::{card, chart, command, fact, format, pg_bar, unknown};

pub(crate) async fn page(State(pages): State<Arc<Pages>>, Path(id): Path<String>) -> Document {
    let frame = pages.frame().await;
    let is_possible = |id: &OsdId| frame.cluster.value.as_ref().is_none_or(|cluster| cluster.map.osds.contains_key(id));
    let Some(id) = id.parse().ok().map(OsdId).filter(is_possible) else {
        return not_found(&frame, Section::Hosts, "There is no such OSD");
    };
    let live = pages.data.activity.view(Subject::Osd(id));
    frame.page(Section::Hosts, &id.to_string(), |cluster| {
        let osd = &cluster.map.osds[&id];
        let recovery =
            live.osd(id).map_or_else(unknown, |osd| html! { (format::throughput(osd.recovery_bytes_per_s)) });
        let facts = html! {
            dl.facts {
                (fact("State", parts::osd_state(osd)))
                (fact("Host", &osd.location.host))
                (fact("Zone and rack", format!("{} / {}", osd.location.zone, osd.location.rack)))
                (fact("Device class", &osd.device_class))
                (fact("Used", parts::osd_space(osd)))
                (fact("Weight", format!("{:.4}", cairn_view::osd::weight(osd))))
                (fact("Receives by recovery", recovery))
                (fact("Addresses", osd.addresses.join(", ")))
                (fact("UUID", osd.uuid.to_string()))
            }
            h3 { "Placement groups with a copy in sync here" }
            (pg_bar(cluster.pgs_by_osd.get(&id).unwrap_or(&PgCounts::new())))
        };
        html! {
            (chart::io(&live))
            div.halves id="halves" {
                (card("details", "Details", facts))
                (card("commands", "Commands", actions(osd, &pages.commands)))
            }
        }
    })
}

fn actions(osd: &Osd, commands: &Commands) -> Markup {
    let id = osd.id.0.to_string();
    let action = |purpose: &str, verb: &str, flags: &[&str]| {
        command(purpose, &commands.cairn(&[&["osd", verb, id.as_str()], flags].concat()))
    };
    html! {
        @if osd.up {
            (action("Check that it can stop without stopping I/O", "ok-to-stop", &[]))
            (action("Verify all its data", "scrub", &["--deep", "--wait"]))
        }
        @if osd.placed {
            (action("Show what a drain would move", "drain", &["--dry-run"]))
            (action("Move its data to other OSDs", "drain", &["--wait"]))
        } @else {
            (action("Put it back into placement", "in", &["--wait"]))
            (action("Remove it; refused while its data is needed", "remove", &[]))
        }
    }
}
