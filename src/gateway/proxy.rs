//! Decides whether a request is refused, protected or streamed through.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use claimlock_client::middleware::{IDEMPOTENCY_KEY, IdempotencyLayer, Problem};
use http::header::HOST;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use tower::ServiceExt as _;

use super::headers;
use super::listener::Peer;
use super::reporter::Reporter;
use super::routes::{KeyMode, Route, Routes};
use super::scope::Scope;
use super::upstream::{Upstream, WebSocket};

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
    pub(super) reporter: Arc<Reporter>,
}

impl Proxy {
    pub(super) async fn serve(
        self: Arc<Self>,
        mut request: Request<Incoming>,
    ) -> Result<Response<Body>, Infallible> {
        let result = match self.admit(&mut request) {
            Err(problem) => {
                self.reporter.report(problem.kind, None);
                return Ok(problem.to_response());
            }
            Ok(Some(route)) => {
                let started = Instant::now();
                let result = route.service.clone().oneshot(request).await;
                self.reporter.metrics.protected(started.elapsed());
                result
            }
            Ok(None) => {
                self.reporter.metrics.unprotected();
                self.upstream.stream(request.map(Body::new)).await
            }
        };
        Ok(result.unwrap_or_else(|error| {
            self.reporter.report(error.problem.kind, Some(&error.cause));
            error.problem.to_response()
        }))
    }

    /// Prepares a request for the upstream, and returns its route if it is protected.
    fn admit(&self, request: &mut Request<Incoming>) -> Result<Option<&Route>, Problem> {
        let target = request
            .uri()
            .path_and_query()
            .map_or("", |target| target.as_str());
        if request.method() == Method::CONNECT
            || !target.starts_with('/')
            || headers::is_malformed(request.headers())
        {
            return Err(AMBIGUOUS);
        }
        let route = self.protecting_route(request)?;
        // The authority of an absolute target replaces Host. It never selects the destination.
        if let Some(authority) = request.uri().authority() {
            let host = authority.as_str().rsplit('@').next().unwrap_or_default();
            let host = HeaderValue::try_from(host).map_err(|_| AMBIGUOUS)?;
            request.headers_mut().insert(HOST, host);
        }
        let peer = request.extensions_mut().remove::<Arc<Peer>>();
        let peer = peer.expect("the listener adds the peer");
        let is_websocket =
            request.method() == Method::GET && headers::is_websocket(request.headers());
        headers::forward(request.headers_mut(), peer.ip);
        if is_websocket {
            let caller = hyper::upgrade::on(&mut *request);
            request.extensions_mut().insert(WebSocket { caller, peer });
        }
        Ok(route)
    }

    fn protecting_route(&self, request: &mut Request<Incoming>) -> Result<Option<&Route>, Problem> {
        if !IdempotencyLayer::covers(request.method()) {
            return Ok(None);
        }
        let route = self.routes.find(request.uri().path()).ok_or(AMBIGUOUS)?;
        if route.key == KeyMode::Exempt {
            return Ok(None);
        }
        let is_ambiguous = |name: &HeaderName| headers::is_ambiguous(request.headers(), name);
        if is_ambiguous(&IDEMPOTENCY_KEY) || self.scope.header().is_some_and(is_ambiguous) {
            return Err(AMBIGUOUS);
        }
        if !request.headers().contains_key(IDEMPOTENCY_KEY) {
            // The layer refuses it.
            return Ok((route.key == KeyMode::Required).then_some(route));
        }
        self.scope.attach(request)?;
        Ok(Some(route))
    }
}
