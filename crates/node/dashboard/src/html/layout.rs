//! What surrounds every page: the head, the icons, the navigation, and the notice of an outage.

use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use cairn_identity::now_s;
use cairn_view::text;
use maud::{DOCTYPE, Markup, html};

use super::{Tone, badge, icon};
use crate::data::cluster::{Cluster, Probe};
use crate::data::feed::Reading;

/// Outlines on a grid of 24 by 24.
const ICONS: [(&str, &str); 10] = [
    ("ok", "M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18ZM8 12.4l2.8 2.8L16 9.6"),
    ("warning", "M12 3.5 21.5 20h-19ZM12 10v4.2M12 17.1v.1"),
    ("error", "M8.3 3h7.4L21 8.3v7.4L15.7 21H8.3L3 15.7V8.3ZM9 9l6 6M15 9l-6 6"),
    ("info", "M6 4h12a2 2 0 0 1 2 2v12a2 2 0 0 1-2 2H6a2 2 0 0 1-2-2V6a2 2 0 0 1 2-2ZM12 11.5V16M12 8v.1"),
    ("unknown", "M12 2.5 21.5 12 12 21.5 2.5 12ZM9 12h6"),
    ("overview", "M3 12h4l3-7 4 14 3-7h4"),
    ("hosts", "M4 4.5h16v6H4ZM4 13.5h16v6H4ZM7.5 7.5h.1M7.5 16.5h.1"),
    ("pools", "M12 4 3 8.5l9 4.5 9-4.5ZM3 12.5l9 4.5 9-4.5M3 16.5 12 21l9-4.5"),
    ("volumes", "M5 6.5c0-4 14-4 14 0s-14 4-14 0v11c0 4 14 4 14 0v-11M5 12c0 4 14 4 14 0"),
    ("movement", "M4 8h15M15.5 4.5 19 8l-3.5 3.5M20 16H5M8.5 12.5 5 16l3.5 3.5"),
];

/// The entries of the navigation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Section {
    Overview,
    Hosts,
    Pools,
    Volumes,
    Movement,
}

/// With path, icon and name.
const SECTIONS: [(Section, &str, &str, &str); 5] = [
    (Section::Overview, "/", "overview", "Overview"),
    (Section::Hosts, "/hosts", "hosts", "Hosts"),
    (Section::Pools, "/pools", "pools", "Pools"),
    (Section::Volumes, "/volumes", "volumes", "Volumes"),
    (Section::Movement, "/movement", "movement", "Movement"),
];

/// A whole HTML document.
pub(crate) struct Document(pub(crate) StatusCode, Markup);

impl IntoResponse for Document {
    fn into_response(self) -> Response {
        (self.0, Html(self.1.into_string())).into_response()
    }
}

pub(crate) fn document(status: StatusCode, title: &str, head: Markup, body: Markup) -> Document {
    let markup = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) " · Cairn" }
                link rel="icon" href="/icon.svg";
                link rel="stylesheet" href="/style.css";
                (head)
            }
            body { (body) }
        }
    };
    Document(status, markup)
}

/// The state of the cluster as one request sees it.
pub(crate) struct Frame {
    pub(crate) cluster: Reading<Cluster>,
    /// Only while `cluster` is stale.
    pub(crate) probe: Option<Reading<Probe>>,
}

impl Frame {
    /// The cluster's health. Old data says nothing about it.
    pub(crate) fn health(&self) -> (Tone, &'static str) {
        let current = self.cluster.value.as_ref().filter(|_| !self.cluster.is_stale());
        match current.map(|cluster| Tone::of_health(&cluster.health.status)) {
            Some(Tone::Ok) => (Tone::Ok, "Healthy"),
            Some(Tone::Warning) => (Tone::Warning, "Warning"),
            Some(Tone::Error) => (Tone::Error, "Error"),
            _ => (Tone::Unknown, "Health unknown"),
        }
    }

    /// A page whose body needs the cluster's state. Before that is known, the page says only why it is not.
    pub(crate) fn page(&self, section: Section, title: &str, body: impl FnOnce(&Cluster) -> Markup) -> Document {
        let body = self.cluster.value.as_deref().map_or_else(|| html! {}, body);
        let (tone, health) = self.health();
        let body = html! {
            svg.sprite aria-hidden="true" {
                @for (name, outline) in ICONS { symbol id={ "i-" (name) } viewBox="0 0 24 24" { path d=(outline) {} } }
            }
            a.skip href="#main" { "Skip to content" }
            aside id="side" {
                a.brand href="/" { img src="/icon.svg" alt="" width="28" height="28"; "Cairn" }
                nav aria-label="Sections" {
                    @for (one, path, symbol, name) in SECTIONS {
                        a href=(path) aria-current=[(one == section).then_some("page")] { (icon(symbol)) span { (name) } }
                    }
                }
                footer {
                    a href="/" { (badge(tone, health)) }
                    @if let Some(cluster) = &self.cluster.value {
                        p title=(cluster.status.cluster_id) {
                            "Cluster " (cluster.status.cluster_id.split('-').next().unwrap_or_default())
                        }
                    }
                    form method="post" action="/logout" { button.plain { "Log out" } }
                }
            }
            main id="main" {
                header.title id="title" {
                    h1 { (title) }
                    @if self.cluster.value.is_some() { span.age { "Updated " (text::age(now_s(), self.cluster.at_s)) } }
                    button id="pause" type="button" data-client hidden { "Pause" }
                }
                p.banner.error id="offline" role="alert" data-client hidden {}
                @if let Some(probe) = &self.probe { (self.outage(probe)) }
                (body)
            }
        };
        document(StatusCode::OK, title, html! { script src="/refresh.js" defer {} }, body)
    }

    fn outage(&self, probe: &Reading<Probe>) -> Markup {
        let last_known = self.cluster.value.as_ref().map_or(&[][..], |cluster| &cluster.status.members[..]);
        let tone = if self.cluster.error.is_some() { Tone::Error } else { Tone::Note };
        html! {
            section class={ "banner " (tone.name()) } id="outage" {
                h2 {
                    (icon(tone.name()))
                    @if tone == Tone::Error { "The cluster's state cannot be read" } @else { "Waiting for the metadata service" }
                }
                @if self.cluster.value.is_some() {
                    p { "This page shows the state of " (text::duration(now_s().saturating_sub(self.cluster.at_s))) " ago." }
                }
                @if let Some(error) = &self.cluster.error { p.cause { (error) } }
                @if let Some(probe) = probe.value.as_ref().filter(|_| !probe.is_stale()) {
                    @let members = if probe.members.is_empty() { last_known } else { &probe.members[..] };
                    p.badges {
                        @for member in members {
                            @let answers = probe.answering.contains(&member.id);
                            @let (tone, verb) = if answers { (Tone::Ok, "answers") } else { (Tone::Error, "does not answer") };
                            (badge(tone, format!("member {} at {} {verb}", member.id, member.address)))
                        }
                        @if members.is_empty() { (badge(Tone::Error, "no member answers")) }
                    }
                }
            }
        }
    }
}

/// Says why a part of a page is missing or old. Nothing if it is current.
pub(crate) fn staleness<T>(what: &str, reading: &Reading<T>) -> Markup {
    html! {
        @if reading.is_stale() {
            p.note {
                @match &reading.error {
                    Some(error) => { "Cannot read " (what) ": " (error) "." }
                    None => { "Reading " (what) "…" }
                }
                @if reading.value.is_some() { " What is shown was read " (text::age(now_s(), reading.at_s)) "." }
            }
        }
    }
}
