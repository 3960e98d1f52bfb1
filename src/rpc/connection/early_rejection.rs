//! Rejects an excess gRPC call before the middleware and the codec spend time on it.
//!
//! This is only a shortcut for small, uncompressed messages that arrive with their headers. The
//! handlers make the same decision for every other call.

use super::accounting::Accounting;
use crate::coordinator::Verdict;
use crate::metrics::Code;
use crate::rpc::codec::PREFIX_BYTES;
use crate::rpc::connect::HttpApi;
use crate::rpc::connect::request::is_grpc;
use crate::rpc::connect::unread_body::Recoverable;
use crate::rpc::deadline::CallerDeadline;
use crate::rpc::delivery::DeliveryBody;
use crate::rpc::handlers::router::Router;
use crate::rpc::handlers::unary::UnaryRequest;
use crate::rpc::middleware::service::Middleware;
use crate::rpc::{shedding, status};
use claimlock_client::proto::{AcquireLockRequest, ClaimRequest};
use futures_util::future::{self, Either, Ready};
use http::{HeaderMap, Response};
use hyper::body::Incoming;
use hyper::service::Service;
use std::convert::Infallible;
use std::sync::LazyLock;
use std::sync::atomic::Ordering;
use std::time::Instant;

type Api = HttpApi<Accounting<Middleware<Router>>>;
type Request = http::Request<Recoverable<Incoming>>;

static HEADERS: LazyLock<HeaderMap> =
    LazyLock::new(|| status::shed().into_http::<()>().headers().clone());

pub(super) struct EarlyRejection(pub(super) Api);

impl Service<http::Request<Incoming>> for EarlyRejection {
    type Response = <Api as Service<Request>>::Response;
    type Error = Infallible;
    type Future =
        Either<<Api as Service<Request>>::Future, Ready<Result<Self::Response, Infallible>>>;

    fn call(&self, request: http::Request<Incoming>) -> Self::Future {
        let mut request = request.map(Recoverable::new);
        let Accounting { service, state, .. } = &self.0.service;
        let Some(rejection) = check(service, &mut request) else {
            return Either::Left(self.0.call(request));
        };
        state.reset_overhead();
        let empty = |()| http_body_util::Either::Right(tonic::body::Body::empty());
        Either::Right(future::ok(DeliveryBody::wrap(rejection.map(empty))))
    }
}

/// Returns the response if the call is rejected.
fn check(middleware: &Middleware<Router>, request: &mut Request) -> Option<Response<()>> {
    let is_shedding = middleware.backlog.is_shedding.load(Ordering::Relaxed);
    if !is_shedding || !is_grpc(request) || shedding::is_exempt(request) {
        return None;
    }
    let path = request.uri().path();
    match path.strip_prefix("/claimlock.v1.CoordinationService/")? {
        "Claim" => check_message::<ClaimRequest>(middleware, request),
        "AcquireLock" => check_message::<AcquireLockRequest>(middleware, request),
        _ => None,
    }
}

fn check_message<M: UnaryRequest + prost::Message + Default>(
    middleware: &Middleware<Router>,
    request: &mut Request,
) -> Option<Response<()>> {
    let started = Instant::now();
    let deadline = CallerDeadline::read(request.headers(), started)?;
    let credentials = middleware.presented(request);
    let caller = middleware.authenticator.identify(credentials).ok()?;
    let data = request.body_mut().peek()?;
    let (&[compressed, length @ ..], message) = data.split_first_chunk::<PREFIX_BYTES>()?;
    if compressed != 0 || u32::from_be_bytes(length) as usize != message.len() {
        return None;
    }
    let mut message = M::decode(message).ok()?;
    caller.admit(message.role(&caller), message.tenant()).ok()?;
    let (coordinator, name) = (&middleware.service.coordinator, message.new_work()?);
    let verdict = shedding::admit(&middleware.backlog, coordinator, name, deadline);
    if !matches!(verdict, Verdict::Reject) {
        request.extensions_mut().insert(verdict);
        return None;
    }
    let method = middleware.observer.calls.at(request.uri().path());
    method.handled(Code(tonic::Code::Unavailable.into()), started.elapsed());
    let mut response = Response::new(());
    *response.headers_mut() = HEADERS.clone();
    Some(response)
}
