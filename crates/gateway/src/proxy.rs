//! Decides whether a request is refused, protected or streamed through.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::response::IntoResponse as _;
use claimlock_client::Policy;
use claimlock_client::middleware::{IDEMPOTENCY_KEY, Problem};
use http::header::{CONNECTION, CONTENT_TYPE, HOST, ORIGIN};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use tower::ServiceExt as _;

use super::cors::Cors;
use super::headers;
use super::listener::Peer;
use super::problem_body::ProblemBody;
use super::reporter::Reporter;
use super::routes::{Route, Routes};
use super::rule::KeyMode;
use super::scope::Scope;
use super::upstream::{Upstream, WebSocket, allow_late_response};
use claimlock_common::trace::HttpSpan;

const AMBIGUOUS: Problem = Problem::new(
    "request-ambiguous",
    StatusCode::BAD_REQUEST,
    "Request ambiguous",
    "The application could interpret the target or headers differently than the gateway. Use the canonical path and header names.",
);

pub(super) struct Proxy {
    pub(super) routes: Routes,
    pub(super) scope: Scope,
    pub(super) upstream: Upstream,
    pub(super) cors: Cors,
    pub(super) problem_body: Option<ProblemBody>,
    pub(super) reporter: Arc<Reporter>,
}

impl Proxy {
    pub(super) async fn serve(
        self: Arc<Self>,
        mut request: Request<Incoming>,
    ) -> Result<Response<Body>, Infallible> {
        let span = HttpSpan::begin(&mut request);
        let origin = request.headers().get(ORIGIN).cloned();
        let mut response = self.respond(request, &origin).await;
        let problem = response.extensions_mut().remove::<Problem>();
        if let Some(span) = span {
            span.end(response.status(), problem.as_ref().map(|it| it.kind));
        }
        if let Some(problem) = problem {
            let headers = response.headers_mut();
            self.cors.apply(origin, headers);
            if matches!(problem.status.as_u16(), 408 | 413) {
                headers.insert(CONNECTION, HeaderValue::from_static("close"));
            }
            if let Some(template) = &self.problem_body {
                headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
                *response.body_mut() = template.render(&problem).into();
            }
        }
        Ok(response)
    }

    async fn respond(
        &self,
        mut request: Request<Incoming>,
        origin: &Option<HeaderValue>,
    ) -> Response<Body> {
        let result = match self.admit(&mut request) {
            Err(problem) => {
                self.reporter.report(problem.kind, None);
                return problem.to_response();
            }
            Ok(Some(route)) => {
                let started = Instant::now();
                let timeout =
                    (route.policy == Policy::TakeOver).then(|| allow_late_response(&mut request));
                let mut result = tokio::select! {
                    biased;
                    result = Box::pin(route.service.clone().oneshot(request)) => result,
                    Some(error) = async { timeout?.await } => Err(error),
                };
                if let Ok(response) = &mut result
                    && response.headers().contains_key("idempotency-replayed")
                {
                    self.cors.apply(origin.clone(), response.headers_mut());
                }
                self.reporter.metrics.protected(started.elapsed());
                result
            }
            Ok(None) => {
                if let Some(status) = last_hop_status(&mut request) {
                    return status.into_response();
                }
                self.reporter.metrics.unprotected();
                self.upstream.stream(request.map(Body::new)).await
            }
        };
        result.unwrap_or_else(|error| {
            self.reporter.report(error.problem.kind, Some(&error.cause));
            error.problem.to_response()
        })
    }

    /// Prepares a request for the upstream, and returns its route if it is protected.
    fn admit(&self, request: &mut Request<Incoming>) -> Result<Option<&Route>, Problem> {
        let version = request.version();
        let target = request
            .uri()
            .path_and_query()
            .map_or("", |target| target.as_str());
        if request.method() == Method::CONNECT
            || !target.starts_with('/')
            || headers::is_malformed(request.headers(), version)
        {
            return Err(AMBIGUOUS);
        }
        // The authority of an absolute target replaces Host. It never selects the destination.
        if let Some(authority) = request.uri().authority() {
            let host = authority.as_str().rsplit('@').next().unwrap_or_default();
            let host = HeaderValue::try_from(host).map_err(|_| AMBIGUOUS)?;
            request.headers_mut().insert(HOST, host);
        }
        let route = self.protecting_route(request)?;
        let peer = request.extensions_mut().remove::<Arc<Peer>>();
        let peer = peer.expect("the listener adds the peer");
        let is_websocket = request.method() == Method::GET
            && version == Version::HTTP_11
            && headers::is_websocket(request.headers());
        headers::forward(request.headers_mut(), peer.ip, version);
        if is_websocket {
            let caller = hyper::upgrade::on(&mut *request);
            request.extensions_mut().insert(WebSocket { caller, peer });
        }
        Ok(route)
    }

    fn protecting_route(&self, request: &mut Request<Incoming>) -> Result<Option<&Route>, Problem> {
        let (method, headers) = (request.method(), request.headers());
        if method.is_safe() {
            return Ok(None);
        }
        let has_key = headers.contains_key(IDEMPOTENCY_KEY);
        let is_ambiguous = |name: &HeaderName| headers::is_ambiguous(headers, name);
        let may_have_key = has_key || is_ambiguous(&IDEMPOTENCY_KEY);
        let route = match self.routes.find(request.uri().path()) {
            None if may_have_key || self.routes.any_covers(method) => return Err(AMBIGUOUS),
            Some(route) if route.key == KeyMode::Exempt => return Ok(None),
            Some(route) if route.covers(method) || may_have_key && route.takes_keys => route,
            route => {
                if has_key {
                    let prefix = route.map_or("", |route| &route.prefix);
                    let cause = format!(
                        "Idempotency-Key ignored: {:.16} on the route {prefix}/, which has an event-id= or no --scope flag",
                        method.as_str()
                    );
                    self.reporter.report("key-ignored", Some(&cause));
                }
                return Ok(None);
            }
        };
        match &route.event_id {
            Some(id) if id.is_ambiguous(headers) => return Err(AMBIGUOUS),
            Some(_) => return Ok(Some(route)),
            None => {}
        }
        if is_ambiguous(&IDEMPOTENCY_KEY) || self.scope.headers().any(is_ambiguous) {
            return Err(AMBIGUOUS);
        }
        if !has_key {
            // The layer refuses it.
            return Ok((route.key == KeyMode::Required).then_some(route));
        }
        self.scope.attach(request)?;
        Ok(Some(route))
    }
}

/// The gateway's own status for a request whose `Max-Forwards` is used up.
fn last_hop_status(request: &mut Request<Incoming>) -> Option<StatusCode> {
    let status = match *request.method() {
        Method::OPTIONS => StatusCode::OK,
        Method::TRACE => StatusCode::NOT_IMPLEMENTED,
        _ => return None,
    };
    (!headers::count_hop(request.headers_mut())).then_some(status)
}
