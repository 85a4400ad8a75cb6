//! The dashboard's paths.

use std::sync::Arc;

use axum::Router;
use axum::http::header;
use axum::middleware::from_fn_with_state;
use axum::routing::{MethodRouter, get, post};

use super::guard::{self, Guard};
use crate::pages::{self, Pages};

fn asset(content_type: &'static str, text: &'static str) -> MethodRouter<Arc<Guard>> {
    get(move || async move { ([(header::CONTENT_TYPE, content_type)], text) })
}

pub(super) fn router(guard: Arc<Guard>, pages: Arc<Pages>) -> Router {
    let private = Router::new()
        .route("/", get(pages::overview::page))
        .route("/hosts", get(pages::hosts::page))
        .route("/osds/{id}", get(pages::osd::page))
        .route("/pools", get(pages::pools::page))
        .route("/volumes", get(pages::volumes::page))
        .route("/volumes/{id}", get(pages::volume::page))
        .route("/movement", get(pages::movement::page))
        .fallback(pages::unknown_path)
        .layer(from_fn_with_state(Arc::clone(&guard), guard::require_login))
        .with_state(pages);
    Router::new()
        .route("/login", get(guard::log_in))
        .route("/link", post(guard::print_link))
        .route("/logout", post(guard::log_out))
        .route("/style.css", asset("text/css; charset=utf-8", include_str!("../../assets/style.css")))
        .route("/refresh.js", asset("text/javascript; charset=utf-8", include_str!("../../assets/refresh.js")))
        .route("/icon.svg", asset("image/svg+xml", include_str!("../../assets/icon.svg")))
        .merge(private)
        .layer(from_fn_with_state(Arc::clone(&guard), guard::check_request))
        .with_state(guard)
}
