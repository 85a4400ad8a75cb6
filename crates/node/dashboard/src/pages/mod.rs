//! The pages. Each handler gets its data from the cache, and then renders without waiting.

pub(crate) mod hosts;
pub(crate) mod login;
pub(crate) mod movement;
pub(crate) mod osd;
pub(crate) mod overview;
mod parts;
pub(crate) mod pools;
pub(crate) mod volume;
pub(crate) mod volumes;

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use maud::html;

use crate::Commands;
use crate::data::Data;
use crate::html::empty;
use crate::html::layout::{Document, Frame, Section};

/// What handlers need.
pub(crate) struct Pages {
    pub(crate) data: Data,
    pub(crate) commands: Commands,
}

impl Pages {
    async fn frame(&self) -> Frame {
        let cluster = self.data.cluster().await;
        let probe = if cluster.is_stale() { Some(self.data.probe().await) } else { None };
        Frame { cluster, probe }
    }
}

/// The query string of a list.
#[derive(serde::Deserialize)]
pub(crate) struct Paging {
    page: Option<usize>,
}

fn not_found(frame: &Frame, section: Section, message: &str) -> Document {
    let body = html! { section.card { (empty(message, html! { p { a href="/" { "Go to the overview" } } })) } };
    let mut document = frame.page(section, "Not found", |_| body);
    document.0 = StatusCode::NOT_FOUND;
    document
}

pub(crate) async fn unknown_path(State(pages): State<Arc<Pages>>) -> Document {
    not_found(&pages.frame().await, Section::Overview, "There is no such page")
}
