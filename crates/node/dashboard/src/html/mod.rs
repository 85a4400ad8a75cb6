//! The parts that pages are built from. `maud` escapes every value, and nothing here bypasses that.
//!
//! The content security policy forbids inline styles, so bars are SVG. The refresh script matches elements by `id`.

pub(crate) mod chart;
pub(crate) mod format;
pub(crate) mod layout;
pub(crate) mod pager;

use cairn_activity::Rates;
use cairn_view::pg::Condition;
use maud::{Markup, Render, html};

use crate::data::cluster::PgCounts;

/// A status. Each has a shape of its own, so that it does not depend on colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tone {
    Error,
    Warning,
    Note,
    Unknown,
    Ok,
}

impl Tone {
    /// Of a health status, or of a check's severity.
    pub(crate) fn of_health(word: &str) -> Self {
        match word {
            "OK" => Self::Ok,
            "NOTE" => Self::Note,
            "WARN" => Self::Warning,
            "ERROR" => Self::Error,
            _ => Self::Unknown,
        }
    }

    pub(crate) fn of_pg(condition: Condition) -> Self {
        match condition {
            Condition::Active => Self::Ok,
            Condition::Degraded => Self::Warning,
            Condition::Held | Condition::Inactive => Self::Error,
        }
    }

    /// Its CSS class, and the name of its icon.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Note => "info",
            Self::Unknown => "unknown",
            Self::Ok => "ok",
        }
    }
}

/// An icon of [`layout`].
pub(crate) fn icon(name: &str) -> Markup {
    html! { svg.icon aria-hidden="true" { use href={ "#i-" (name) } {} } }
}

pub(crate) fn badge(tone: Tone, text: impl Render) -> Markup {
    html! { span class={ "badge " (tone.name()) } { (icon(tone.name())) (text) } }
}

pub(crate) fn unknown() -> Markup {
    html! { span.faint { "unknown" } }
}

/// A bar that is filled to `fraction`. The text beside it gives the value.
pub(crate) fn meter(fraction: f64, tone: Tone) -> Markup {
    let width = format!("{:.1}%", fraction.clamp(0.0, 1.0) * 100.0);
    html! { svg class={ "meter " (tone.name()) } aria-hidden="true" { rect width=(width) height="100%" {} } }
}

/// A bar of PGs by condition, with its legend.
pub(crate) fn pg_bar(counts: &PgCounts) -> Markup {
    let total: u64 = counts.values().sum();
    let share = |count| format!("{:.2}%", format::fraction(count, total) * 100.0);
    let starts = counts.values().scan(0, |sum, count| Some(std::mem::replace(sum, *sum + count)));
    html! {
        svg.meter aria-hidden="true" {
            @for ((condition, count), start) in counts.iter().zip(starts) {
                rect class=(Tone::of_pg(*condition).name()) x=(share(start)) width=(share(*count)) height="100%" {}
            }
        }
        p.badges {
            @for (condition, count) in counts {
                (badge(Tone::of_pg(*condition), format!("{} {}", format::count(*count), condition.as_str())))
            }
            @if total == 0 { span.faint { "none" } }
        }
    }
}

/// The headings of [`rate_cells`].
pub(crate) fn rate_headings() -> Markup {
    html! { th.num { "IOPS" } th.num.wide { "Throughput" } th.num.wide { "Latency" } }
}

/// `None` is unknown.
pub(crate) fn rate_cells(rates: Option<Rates>) -> Markup {
    html! {
        @if let Some(rates) = rates {
            td.num { (format::iops(rates.iops())) }
            td.num.wide { (format::throughput(rates.bytes_per_s())) }
            td.num.wide { (format::latency(rates.latency())) }
        } @else {
            td.num { (unknown()) } td.wide {} td.wide {}
        }
    }
}

/// One entry of a `dl.facts`.
pub(crate) fn fact(name: &str, value: impl Render) -> Markup {
    html! { div { dt { (name) } dd { (value) } } }
}

pub(crate) fn card(id: &str, title: &str, body: Markup) -> Markup {
    html! { section.card id=(id) { header { h2 { (title) } } (body) } }
}

/// A command to copy, under what it does.
pub(crate) fn command(purpose: &str, line: &str) -> Markup {
    html! {
        div.command {
            p { (purpose) }
            div {
                // A line would otherwise break after the hyphens of a flag.
                code { @for (at, word) in line.split(' ').enumerate() { @if at > 0 { " " } span { (word) } } }
                button.copy type="button" aria-label={ "Copy the command: " (purpose) } { "Copy" }
            }
        }
    }
}

/// What a card shows instead of an empty table.
pub(crate) fn empty(title: &str, body: Markup) -> Markup {
    html! { div.empty { h3 { (title) } (body) } }
}
