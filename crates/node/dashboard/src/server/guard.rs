//! Decides which requests are answered, and handles login and logout.

use std::sync::{Arc, Mutex};

use axum::body::HttpBody;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use cairn_identity::{Certificate, now_s};
use cairn_types::security::Role;

use super::sessions::{SESSION_LIFETIME_S, Sessions};
use super::site::Site;
use crate::pages::{Pages, login};
use crate::{Host, LoginLink, lock};

/// On every response.
const HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; \
         base-uri 'none'; frame-ancestors 'none'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
];
const MAX_TARGET_BYTES: usize = 4096;

pub(super) struct Guard {
    site: Site,
    sessions: Mutex<Sessions>,
    host: Arc<dyn Host>,
    pages: Arc<Pages>,
}

impl Guard {
    pub(super) fn new(site: Site, host: Arc<dyn Host>, pages: Arc<Pages>) -> Self {
        Self { site, sessions: Mutex::default(), host, pages }
    }

    pub(super) fn show_link(&self) {
        let Some(link) = lock(&self.sessions).link(now_s()) else { return };
        let url = self.site.url();
        let login_url = format!("{url}/login?token={}", link.token);
        self.host.show_link(LoginLink { url, login_url, expires_at_s: link.expires_at_s });
    }

    fn token(&self, headers: &HeaderMap) -> Option<String> {
        headers.get_all(header::COOKIE).iter().find_map(|cookies| self.site.token(cookies.as_bytes()))
    }

    fn has_session(&self, headers: &HeaderMap) -> bool {
        self.token(headers).is_some_and(|token| lock(&self.sessions).is_valid(now_s(), &token))
    }

    fn refusal(&self, request: &Request) -> Option<(StatusCode, &'static str)> {
        let text = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok());
        let is_foreign = text("sec-fetch-site").is_some_and(|site| site != "same-origin");
        if !text("host").is_some_and(|host| self.site.accepts(host)) {
            let message = "This is not a name of the dashboard. Use the address that `cairn dashboard` printed, or start it \
                           with --hostname NAME.\n";
            Some((StatusCode::MISDIRECTED_REQUEST, message))
        } else if request.uri().path_and_query().is_some_and(|target| target.as_str().len() > MAX_TARGET_BYTES) {
            Some((StatusCode::URI_TOO_LONG, "The address is longer than 4096 bytes. Use a shorter search.\n"))
        } else if !request.body().is_end_stream() {
            Some((StatusCode::PAYLOAD_TOO_LARGE, "The dashboard is read-only, and takes no request body.\n"))
        } else if request.method() == Method::POST && is_foreign {
            Some((StatusCode::FORBIDDEN, "This request came from another site. Use the dashboard's own button.\n"))
        } else {
            None
        }
    }

    /// Why a certificate that the cluster's CA has signed is no login.
    async fn check_certificate(&self, certificate: &Certificate) -> Result<(), String> {
        let principal = &certificate.caller.principal;
        if !matches!(principal.role(), Role::Viewer | Role::Admin) {
            return Err(format!("The certificate of {principal} is not that of a viewer or an admin."));
        }
        // During an outage the last map decides. A map that is merely old does not.
        let cluster = self.pages.data.cluster().await;
        match cluster.value.as_ref().filter(|_| !cluster.is_stale() || cluster.error.is_some()) {
            None => {
                Err("The cluster has not answered, so it is unknown whether your certificate is revoked.".to_owned())
            }
            Some(cluster) if cluster.map.security.is_revoked(&certificate.caller) => {
                Err(format!("The certificate of {principal} is revoked."))
            }
            Some(_) => Ok(()),
        }
    }
}

/// Around every route.
pub(super) async fn check_request(State(guard): State<Arc<Guard>>, request: Request, next: Next) -> Response {
    let mut response = match guard.refusal(&request) {
        Some(refusal) => refusal.into_response(),
        None => next.run(request).await,
    };
    for (name, value) in HEADERS {
        response.headers_mut().entry(HeaderName::from_static(name)).or_insert(HeaderValue::from_static(value));
    }
    response
}

/// Around every route that shows anything of the cluster.
pub(super) async fn require_login(State(guard): State<Arc<Guard>>, request: Request, next: Next) -> Response {
    let (has_session, certificate) =
        (guard.has_session(request.headers()), request.extensions().get::<Certificate>().cloned());
    let verdict = match certificate {
        _ if has_session => Ok(()),
        Some(certificate) => guard.check_certificate(&certificate).await.map_err(Some),
        None => Err(None),
    };
    match verdict {
        Ok(()) => next.run(request).await,
        Err(cause) => login::required(cause.as_deref()).into_response(),
    }
}

/// `GET /login?token=...`
pub(super) async fn log_in(State(guard): State<Arc<Guard>>, method: Method, uri: Uri, headers: HeaderMap) -> Response {
    // A program that previews the link with HEAD does not use it up.
    let token = uri.query().and_then(|query| query.strip_prefix("token=")).filter(|_| method == Method::GET);
    match token.and_then(|token| lock(&guard.sessions).log_in(now_s(), token)) {
        Some(session) => {
            ([(header::SET_COOKIE, guard.site.cookie(&session, SESSION_LIFETIME_S))], login::done()).into_response()
        }
        None if guard.has_session(&headers) => Redirect::to("/").into_response(),
        None => login::required(Some("This link has been used, has expired, or is incomplete.")).into_response(),
    }
}

/// `POST /link`
pub(super) async fn print_link(State(guard): State<Arc<Guard>>) -> Response {
    guard.show_link();
    login::printed().into_response()
}

/// `POST /logout`
pub(super) async fn log_out(State(guard): State<Arc<Guard>>, headers: HeaderMap) -> Response {
    if let Some(token) = guard.token(&headers) {
        lock(&guard.sessions).log_out(now_s(), &token);
    }
    ([(header::SET_COOKIE, guard.site.cookie("", 0))], Redirect::to("/")).into_response()
}
