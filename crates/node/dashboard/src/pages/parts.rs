//! Parts that several pages show.

use cairn_proto::claim::Claim;
use cairn_proto::meta::Volume;
use cairn_types::OsdId;
use cairn_types::map::Osd;
use cairn_view::text::size;
use maud::{Markup, html};

use crate::data::cluster::Movement;
use crate::data::forecast::{FULL, NEARLY_FULL};
use crate::html::{Tone, badge, format, meter};

/// A volume by its claim, or else by its name. `bdi` keeps right-to-left text from reordering its surroundings.
pub(super) fn volume_link(volume: &Volume) -> Markup {
    html! {
        a.name href={ "/volumes/" (volume.id) } {
            @match Claim::of(&volume.labels) {
                Some(claim) => { bdi.faint { (claim.namespace) "/" } bdi { (claim.name) } }
                None => { bdi { (volume.name) } }
            }
        }
    }
}

pub(super) fn osd_link(id: OsdId) -> Markup {
    html! { a.name href={ "/osds/" (id.0) } { (id.to_string()) } }
}

pub(super) fn osd_state(osd: &Osd) -> Markup {
    let tone = match (osd.up, osd.placed) {
        (true, true) => Tone::Ok,
        (true, false) => Tone::Note,
        (false, true) => Tone::Error,
        (false, false) => Tone::Warning,
    };
    badge(tone, cairn_view::osd::state(osd))
}

/// A bar of used space, whose colour follows the health checks.
pub(super) fn space_meter(fraction: f64) -> Markup {
    let tone = match fraction {
        FULL.. => Tone::Error,
        NEARLY_FULL.. => Tone::Warning,
        _ => Tone::Note,
    };
    meter(fraction, tone)
}

pub(super) fn osd_space(osd: &Osd) -> Markup {
    let fraction = format::fraction(osd.used, osd.capacity);
    html! {
        div.space {
            (space_meter(fraction))
            b { (format::percent(fraction)) }
            span.faint.wide { (size(osd.used)) " of " (size(osd.capacity)) }
        }
    }
}

pub(super) fn progress(movement: &Movement) -> Markup {
    let fraction = movement.now.fraction(&movement.first);
    html! {
        p.figure { (format::percent(fraction)) small { (size(movement.now.bytes)) " left to copy" } }
        (meter(fraction, Tone::Note))
        p.faint { (movement.now.words(&movement.first, movement.elapsed())) }
    }
}
