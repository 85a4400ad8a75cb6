//! Routes a request to its handler.

use super::authorize::attributes;
use super::change::Part;
use super::{Api, Call, Served, discovery, openapi, swagger, usage};
use crate::error::ApiError;
use crate::http::body;
use crate::http::identity::User;
use crate::http::respond::{self, Body};
use crate::http::server::{Handler, unauthorized};
use crate::http::target::{Objects, Query, Target};
use crate::owners::Manager;
use crate::registry::Sub;
use crate::store::etcd::REQUEST_ID;
use bytes::Bytes;
use http::header::ACCEPT;
use http::{HeaderValue, Method, Request, Response};
use hyper::body::Incoming;
use std::sync::Arc;
use std::time::Instant;
use tracing::Instrument;

/// The handler of every connection.
pub(crate) struct ApiHandler(pub(crate) Arc<Api>);

impl Handler for ApiHandler {
    async fn handle(&self, user: Option<User>, request: Request<Incoming>) -> Response<Body> {
        let id = request.headers().get("x-request-id").and_then(|id| id.to_str().ok()).filter(|id| id.len() <= 128);
        let id = id.map_or_else(|| uuid::Uuid::new_v4().to_string(), str::to_owned);
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        let span = tracing::debug_span!("request", request_id = %id, %method, path);
        let begun = Instant::now();
        let work = async {
            let mut response = self.0.answer(user, request).await.unwrap_or_else(|error| respond::failure(&error));
            let code = response.status().as_u16();
            let took_us = u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX);
            tracing::debug!(code, took_us, "answered");
            if let Ok(value) = HeaderValue::from_str(&id) {
                response.headers_mut().insert("audit-id", value);
            }
            response
        };
        REQUEST_ID.scope(id.clone(), work).instrument(span).await
    }
}

impl Api {
    async fn answer(
        self: &Arc<Self>,
        user: Option<User>,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, ApiError> {
        let target = Target::parse(request.uri().path());
        if let Target::Other(path) = &target
            && let Some(response) = self.open_to_all(path)
        {
            return Ok(response);
        }
        let Some(user) = self.user(user, request.headers()).await? else { return Ok(unauthorized()) };
        let query = Query::parse(request.uri().query().unwrap_or_default());
        let asked = attributes(&target, request.uri().path(), request.method(), &query);
        if self.permit(&user, &asked).is_err() {
            let _place = self.in_flight.try_acquire().map_err(|_| ApiError::TooManyRequests)?;
            self.catch_up_on_rights().await?;
            self.permit(&user, &asked)?;
        }
        if !matches!(&target, Target::Objects(of) if self.served(&of.group, &of.version, &of.plural).is_some()) {
            self.catch_up_on_kinds().await?;
        }
        match target {
            Target::Objects(objects) => self.objects(user, &objects, query, request).await,
            fixed if request.method() == Method::GET => self.fixed(&fixed, request.headers().get(ACCEPT)),
            _ => Err(ApiError::MethodNotAllowed),
        }
    }

    /// The paths that need no authentication: health and version.
    fn open_to_all(&self, path: &str) -> Option<Response<Body>> {
        match path {
            "/version" | "/version/" => Some(respond::json(200, &discovery::version())),
            "/livez" => Some(respond::text(200, "ok")),
            "/healthz" | "/readyz" if self.check_store_reachable().is_err() => {
                Some(respond::text(503, "not ready: no member of the object store answers"))
            }
            "/healthz" | "/readyz" if self.is_ready() => Some(respond::text(200, "ok")),
            "/healthz" | "/readyz" => Some(respond::text(503, "not ready: the object store has not been read yet")),
            _ => None,
        }
    }

    fn fixed(&self, target: &Target, accept: Option<&HeaderValue>) -> Result<Response<Body>, ApiError> {
        let accept = accept.and_then(|accept| accept.to_str().ok()).unwrap_or_default();
        let rows = &self.rows();
        let found = match target {
            Target::CoreVersions => return Ok(discovery::core_versions(rows, accept)),
            Target::Groups => return Ok(discovery::group_list(rows, accept)),
            Target::Group(name) => discovery::group(rows, name),
            Target::Resources { group, version } => discovery::resources(rows, group, version),
            Target::Other(path) => match path.trim_end_matches('/') {
                "/openapi/v2" => return Ok(swagger::answer(rows, accept)),
                "/openapi/v3" => Some(openapi::index(rows)),
                path => path.strip_prefix("/openapi/v3/").and_then(|path| openapi::document(rows, path)),
            },
            Target::Objects(_) => None,
        };
        found.map(|value| respond::json(200, &value)).ok_or(ApiError::NoSuchPath)
    }

    async fn objects(
        self: &Arc<Self>,
        user: User,
        objects: &Objects,
        query: Query,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, ApiError> {
        let served = self.named(&objects.group, &objects.version, &objects.plural);
        let streams = objects.subresource.as_deref().filter(|_| objects.plural == "pods" && objects.group.is_empty());
        if let (Some(sub @ ("log" | "exec" | "attach" | "portforward")), Some(name)) = (streams, &objects.name) {
            let namespace = objects.namespace.as_deref().unwrap_or_default();
            return self.stream(sub, namespace, name, &query, request).await;
        }
        let watching = request.method() == Method::GET && objects.name.is_none() && query.flag("watch");
        let _permit = match watching {
            true => None,
            false => Some(self.in_flight.try_acquire().map_err(|_| ApiError::TooManyRequests)?),
        };
        let method = request.method().clone();
        if method != Method::GET {
            Manager::check_name(query.one("fieldManager").unwrap_or_default(), &method)?;
        }
        let (parts, incoming) = request.into_parts();
        let body = if method == Method::GET { Bytes::new() } else { body::read(incoming).await? };
        let call = Call { user, headers: parts.headers, query, body };
        if objects.group == usage::GROUP {
            return self.usage(&method, objects, &call).await;
        }
        let Some(served) = served else {
            return match (method, Api::review_at(objects)) {
                (Method::POST, Some(kind)) => self.review(kind, objects.namespace.as_deref(), &call).await,
                (_, Some(_)) => Err(ApiError::MethodNotAllowed),
                (_, None) => Err(ApiError::NoSuchPath),
            };
        };
        let mut response = self.verb(&served, method, objects, &call).await?;
        respond::warn(&mut response, served.resource.custom.map_or(&[], |custom| custom.warnings.as_slice()));
        Ok(response)
    }

    async fn verb(
        &self,
        served: &Arc<Served>,
        method: Method,
        objects: &Objects,
        call: &Call,
    ) -> Result<Response<Body>, ApiError> {
        let resource = served.resource;
        let namespace = objects.namespace.as_deref();
        if namespace.is_some() && !resource.namespaced {
            return Err(ApiError::NoSuchPath);
        }
        let Some(name) = objects.name.as_deref() else {
            return match method {
                Method::GET if call.query.flag("watch") => self.watch(served, namespace, call).await,
                Method::GET => self.list(served, namespace, call).await,
                Method::POST => self.create(served, namespace, call).await,
                Method::DELETE => self.delete_many(served, namespace, call).await,
                _ => Err(ApiError::MethodNotAllowed),
            };
        };
        if resource.namespaced && namespace.is_none() {
            return Err(ApiError::NoSuchPath);
        }
        let part = match objects.subresource.as_deref() {
            None => Part::Main,
            Some("status") if resource.status => Part::Status,
            Some(sub) => return self.sub(served, sub, method, objects, name, call).await,
        };
        match method {
            Method::GET => self.get(served, namespace.unwrap_or_default(), name, call).await,
            Method::PUT => self.replace(served, namespace, name, part, call).await,
            Method::PATCH => self.patch(served, namespace, name, part, call).await,
            Method::DELETE if part == Part::Main => {
                self.delete(served, namespace.unwrap_or_default(), name, call).await
            }
            _ => Err(ApiError::MethodNotAllowed),
        }
    }

    async fn sub(
        &self,
        served: &Served,
        sub: &str,
        method: Method,
        objects: &Objects,
        name: &str,
        call: &Call,
    ) -> Result<Response<Body>, ApiError> {
        let sub = served.resource.subs.iter().find(|known| known.name() == sub).ok_or(ApiError::NoSuchPath)?;
        let namespace = objects.namespace.as_deref().unwrap_or_default();
        match (sub, method) {
            (Sub::Binding, Method::POST) => self.bind(served, namespace, name, call).await,
            (Sub::Scale, method @ (Method::GET | Method::PUT | Method::PATCH)) => {
                self.scale(served, &method, namespace, name, call).await
            }
            (Sub::Eviction, Method::POST) => self.evict(served, namespace, name, call).await,
            (Sub::Finalize, Method::PUT) => self.finalize(served, name, call).await,
            (Sub::Proxy, Method::GET) => self.node_summary(served, name).await,
            (Sub::Token, Method::POST) => self.issue(served, namespace, name, call).await,
            _ => Err(ApiError::MethodNotAllowed),
        }
    }
}
