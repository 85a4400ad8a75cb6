//! The pages of a browser that is not logged in. They say nothing about the cluster.

use axum::http::StatusCode;
use maud::{Markup, html};

use crate::html::layout::{Document, document};

fn page(status: StatusCode, title: &str, head: Markup, body: Markup) -> Document {
    let body = html! { main.login { section.card { img src="/icon.svg" alt="" width="44" height="44"; h1 { (title) } (body) } } };
    document(status, title, head, body)
}

pub(crate) fn required(cause: Option<&str>) -> Document {
    let body = html! {
        @if let Some(cause) = cause { p.banner.warning { (cause) } }
        p { "Open the login link that " code { "cairn dashboard" } " printed. Each link works once." }
        form method="post" action="/link" { button.primary { "Print a new link" } }
    };
    page(StatusCode::UNAUTHORIZED, "Log in", html! {}, body)
}

pub(crate) fn printed() -> Document {
    let body = html! { p { "It is in the terminal or the log of " code { "cairn dashboard" } "." } };
    page(StatusCode::OK, "A link was printed", html! {}, body)
}

/// Not a redirect: after a click on another site, a browser would follow that without the `SameSite=Strict` cookie.
pub(crate) fn done() -> Document {
    let body = html! { p { a href="/" { "Go to the overview" } } };
    page(StatusCode::OK, "Logged in", html! { meta http-equiv="refresh" content="0; url=/"; }, body)
}
