//! `Idempotency-Key` middleware for axum and other tower services. Needs the `tower` feature.
//!
//! ```
//! use axum::{Extension, Router, routing::post};
//! use claimlock_client::middleware::{Claimed, IdempotencyLayer};
//! use claimlock_client::{Client, Policy};
//!
//! /// Inserted by the authentication layer, which must run first.
//! #[derive(Clone)]
//! struct Merchant(String);
//!
//! async fn charge(Extension(claim): Extension<Claimed>) -> String {
//!     claim.reference("charge").expect("the claim has an identity")
//! }
//!
//! fn routes(client: Client) -> Router {
//!     let once = IdempotencyLayer::new(client, Policy::MarkUncertain, |request| {
//!         Some(request.extensions.get::<Merchant>()?.0.clone())
//!     });
//!     Router::new().route("/v1/charges", post(charge).layer(once))
//! }
//! ```

mod breaker;
mod buffer;
mod claimed;
mod exchange;
mod execution;
mod form;
mod host;
mod identity;
mod problem;
mod redirect;
mod stored;
mod timeouts;
mod uploads;
mod webhook;

pub use claimed::Claimed;
pub use problem::Problem;

use crate::{Client, Policy};
use axum::BoxError;
use axum::body::{Body, Bytes, HttpBody};
use futures_util::future::{BoxFuture, FutureExt as _};
use http::{HeaderName, Method, Request, Response, StatusCode, request, response};
use serde_json::Value;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use tower::{Layer, Service};
use tracing::Instrument as _;

/// The request header that holds the key.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

type Scope = dyn Fn(&request::Parts) -> Option<String> + Send + Sync;
type StoreAs = dyn Fn(&response::Parts, Option<&Bytes>) -> Option<Value> + Send + Sync;
type Restored = Result<Option<Response<Body>>, BoxError>;
type Restore = dyn Fn(Value) -> BoxFuture<'static, Restored> + Send + Sync;
type ProblemBody = dyn Fn(&Problem) -> Value + Send + Sync;
type Statuses = dyn Fn(StatusCode) -> bool + Send + Sync;
type OnEvent = dyn Fn(&Event<'_>) + Send + Sync;

/// A decision or failure of the middleware, for metrics and logs.
#[derive(Debug)]
#[non_exhaustive]
pub struct Event<'a> {
    /// `claimed`, `replayed`, the kind of a [`Problem`], `left-uncertain` if this request blocked
    /// its key, `call-pending` for a `call_once` without a result, or `failed-open`.
    pub outcome: &'static str,
    /// The cause of a failure, which is withheld from the caller.
    pub error: Option<&'a str>,
}

/// Runs each write once per idempotency key, and replays its response to retries. POST and PATCH
/// need a key. Other writes, such as PUT and DELETE, are protected if they have one.
///
/// A replay skips the inner service, so authenticate outside this layer. The inner service runs in
/// its own task, which outlives a disconnect; [`Client::finish`] waits for it. Clones share one
/// memory limit. Put timeouts outside this layer too, because an inner one interrupts the work.
///
/// Of nested layers, the outer one claims the key and decides what is stored. An inner one can only
/// require a key, fail closed or choose [`Policy::MarkUncertain`]; its scope must be the same.
#[derive(Clone)]
#[must_use]
pub struct IdempotencyLayer {
    client: Client,
    /// `None` if all callers share their keys.
    scope: Option<Arc<Scope>>,
    /// The policy, lease, retention and wait of every claim.
    template: crate::Request,
    response_retention: Option<Duration>,
    /// `None` for POST, PATCH and every other write that has a key.
    methods: Option<Vec<Method>>,
    is_gateway: bool,
    key_required: bool,
    fail_open: bool,
    max_body: usize,
    max_response: usize,
    body_timeout: Duration,
    late_response_timeout: Duration,
    memory: Arc<Semaphore>,
    uploads: Arc<uploads::Uploads>,
    breaker: Arc<breaker::Breaker>,
    store_status: Option<Arc<Statuses>>,
    free_status: Option<Arc<Statuses>>,
    frees_defaults: bool,
    webhook: Option<webhook::Webhook>,
    reference: Option<(Arc<StoreAs>, Arc<Restore>)>,
    problem_body: Option<Arc<ProblemBody>>,
    on_event: Option<Arc<OnEvent>>,
}

impl IdempotencyLayer {
    /// Creates a layer whose keys belong to the user that `scope` returns. `None` is refused with
    /// 500. `policy` applies after a crash, a panic, an error, or a response that is not stored.
    pub fn new(
        client: Client,
        policy: Policy,
        scope: impl Fn(&request::Parts) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        Self {
            scope: Some(Arc::new(scope)),
            ..Self::shared(client, policy)
        }
    }

    /// Creates a layer with one key space, so anyone who knows a key can receive its response.
    pub fn shared(client: Client, policy: Policy) -> Self {
        Self {
            client: client.without_queueing(),
            scope: None,
            template: crate::Request::default().on_lease_over(policy),
            response_retention: None,
            methods: None,
            is_gateway: false,
            key_required: true,
            fail_open: false,
            max_body: 8 << 20,
            max_response: 1 << 20,
            body_timeout: Duration::from_secs(30),
            late_response_timeout: Duration::from_secs(300),
            memory: Arc::new(Semaphore::new(512 << 20)),
            uploads: Arc::default(),
            breaker: Arc::default(),
            store_status: None,
            free_status: None,
            frees_defaults: false,
            webhook: None,
            reference: None,
            problem_body: None,
            on_event: None,
        }
    }

    /// Whether a status can show that no work was done. A proxy also sends 502 or 504 after it.
    #[doc(hidden)]
    #[must_use]
    pub fn can_free(status: u16) -> bool {
        matches!(status, 307 | 308 | 400..=499 | 503)
    }

    /// Protects every request, because the gateway has already selected them, and replays a
    /// response only on the host that produced it.
    #[doc(hidden)]
    pub fn in_gateway(mut self) -> Self {
        self.is_gateway = true;
        self
    }

    /// Protects exactly these methods, and applies [`Self::key_required`] to each of them.
    pub fn methods(mut self, methods: impl IntoIterator<Item = Method>) -> Self {
        self.methods = Some(methods.into_iter().collect());
        self
    }

    /// Replaces the policy.
    pub fn on_lease_over(mut self, policy: Policy) -> Self {
        self.template = self.template.on_lease_over(policy);
        self
    }

    /// See [`Request::holder`](crate::Request::holder).
    pub fn holder(mut self, holder: impl Into<String>) -> Self {
        self.template = self.template.holder(holder);
        self
    }

    /// See [`Request::lease`](crate::Request::lease).
    pub fn lease(mut self, lease: Duration) -> Self {
        self.template = self.template.lease(lease);
        self
    }

    /// See [`Request::retention`](crate::Request::retention).
    pub fn retention(mut self, retention: Duration) -> Self {
        self.template = self.template.retention(retention);
        self
    }

    /// Sets how long a duplicate waits for the response before it gets 409. Default: no wait.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.template = self.template.wait(wait);
        self
    }

    /// Makes the stored response expire earlier than its key.
    pub fn response_retention(mut self, retention: Duration) -> Self {
        self.response_retention = Some(retention);
        self
    }

    /// Sets whether a request without a key gets 400 (the default) or runs unprotected.
    pub fn key_required(mut self, required: bool) -> Self {
        self.key_required = required;
        self
    }

    /// Runs requests unprotected if the server is unavailable or rejects the credential.
    pub fn fail_open(mut self, fail_open: bool) -> Self {
        self.fail_open = fail_open;
        self
    }

    /// Limits the request body, which is buffered. Default 8 MiB.
    pub fn max_body(mut self, bytes: usize) -> Self {
        self.max_body = bytes;
        self
    }

    /// Limits the time to receive the request body. Default 30 s.
    pub fn body_timeout(mut self, timeout: Duration) -> Self {
        self.body_timeout = timeout;
        self
    }

    /// Limits how long the lease is renewed after an outer timeout or a disconnect. Default 5
    /// minutes. The key then becomes uncertain, until the handler returns a response to store.
    pub fn late_response_timeout(mut self, timeout: Duration) -> Self {
        self.late_response_timeout = timeout;
        self
    }

    /// Limits the response body that is stored. Default 1 MiB, like the server's limit. A larger
    /// one is sent, and its key is completed without it.
    pub fn max_response(mut self, bytes: usize) -> Self {
        self.max_response = bytes;
        self
    }

    /// Limits the total size of buffered bodies. Default 512 MiB. A request counts with its body
    /// plus [`Self::max_response`], and gets 503 before it is claimed if that does not fit.
    /// Unfinished uploads are evicted first, starting with the one that has stalled longest.
    pub fn max_memory(mut self, bytes: usize) -> Self {
        self.memory = Arc::new(Semaphore::new(bytes.min(Semaphore::MAX_PERMITS)));
        self.uploads = Arc::default();
        self
    }

    /// The unused part of [`Self::max_memory`].
    #[must_use]
    pub fn free_memory(&self) -> usize {
        self.memory.available_permits()
    }

    /// Selects the responses to store. The default is 200 to 499 except 408, 409, 425 and 429.
    /// With this option, no status frees the key unless [`Self::free_status`] selects it.
    pub fn store_status(
        mut self,
        select: impl Fn(StatusCode) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.store_status = Some(Arc::new(select));
        self
    }

    /// Selects the statuses, among 307, 308, 4xx and 503, that are sent only before any work. They
    /// free the key instead of being stored, unless the handler used its [`Claimed`]. The default
    /// is 401, 429, 308 and a 307 that changes only the trailing slash, scheme or host.
    pub fn free_status(
        mut self,
        select: impl Fn(StatusCode) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.free_status = Some(Arc::new(select));
        self
    }

    /// Keeps the default of [`Self::free_status`] in effect when that or [`Self::store_status`] is set.
    pub fn free_default_statuses(mut self, keep: bool) -> Self {
        self.frees_defaults = keep;
        self
    }

    /// Stores a reference, such as an order ID, instead of the response. `store` gets no body if it
    /// exceeds [`Self::max_response`]. If either function returns `None`, retries get 409.
    pub fn store_as<F>(
        mut self,
        store: impl Fn(&response::Parts, Option<&Bytes>) -> Option<Value> + Send + Sync + 'static,
        restore: impl Fn(Value) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<Option<Response<Body>>, BoxError>> + Send + 'static,
    {
        self.reference = Some((
            Arc::new(store),
            Arc::new(move |value| restore(value).boxed()),
        ));
        self
    }

    /// Replaces the RFC 9457 body of error responses.
    pub fn problem_body(
        mut self,
        body: impl Fn(&Problem) -> Value + Send + Sync + 'static,
    ) -> Self {
        self.problem_body = Some(Arc::new(body));
        self
    }

    /// Calls `hook` for each event. Without a hook, failures are logged with `tracing`.
    pub fn on_event(mut self, hook: impl Fn(&Event<'_>) + Send + Sync + 'static) -> Self {
        self.on_event = Some(Arc::new(hook));
        self
    }

    fn protects(&self, request: &Request<Body>) -> bool {
        if self.is_gateway {
            return true;
        }
        let method = request.method();
        let has_key = request.headers().contains_key(IDEMPOTENCY_KEY);
        // Some servers ignore the case of a method.
        let is_same = |other: &Method| other.as_str().eq_ignore_ascii_case(method.as_str());
        let is_covered = match &self.methods {
            Some(methods) => methods.iter().any(is_same),
            // An outer layer chose the method, and this one's scope and policy must still apply.
            None if request.extensions().get::<Claimed>().is_some() => return true,
            None => {
                [Method::POST, Method::PATCH].iter().any(is_same) || has_key && !method.is_safe()
            }
        };
        is_covered && (has_key || self.key_required || self.webhook.is_some())
    }

    fn report(&self, outcome: &'static str, error: Option<&str>) {
        match (&self.on_event, error) {
            (Some(hook), _) => hook(&Event { outcome, error }),
            (None, Some(error)) => tracing::warn!(outcome, error, "idempotent request failed"),
            (None, None) => {}
        }
    }

    fn refuse(&self, problem: Problem) -> Response<Body> {
        self.report(problem.kind, problem.cause.as_deref());
        match &self.problem_body {
            Some(body) => problem.response_with("application/json", &body(&problem)),
            None => problem.to_response(),
        }
    }
}

impl fmt::Debug for IdempotencyLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdempotencyLayer").finish_non_exhaustive()
    }
}

impl<S> Layer<S> for IdempotencyLayer {
    type Service = IdempotencyService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        let layer = Arc::new(self.clone());
        IdempotencyService { layer, inner }
    }
}

/// A service wrapped in an [`IdempotencyLayer`].
#[derive(Clone, Debug)]
pub struct IdempotencyService<S> {
    layer: Arc<IdempotencyLayer>,
    inner: S,
}

impl<S, In, Out> Service<Request<In>> for IdempotencyService<S>
where
    S: Service<Request<Body>, Response = Response<Out>, Error: Send, Future: Send>,
    S: Clone + Send + 'static,
    In: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    Out: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        // Only the instance that was polled is known to be ready.
        let unpolled = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, unpolled);
        let next = move |request| async move { Ok(inner.call(request).await?.map(Body::new)) };
        let request = request.map(Body::new);
        if !self.layer.protects(&request) {
            return next(request).boxed();
        }
        let layer = self.layer.clone();
        Box::pin(async move {
            // A server drops this future when the caller disconnects, which must not stop the work.
            let tasks = layer.client.shared.background.clone();
            let (_waiting, caller_gone) = oneshot::channel();
            let outer = request.extensions().get::<Claimed>().cloned();
            if let Some(outer) = &outer {
                outer.state().nested_calls += 1;
            }
            let serving = match layer.webhook.clone() {
                Some(webhook) => webhook.serve(layer, request, next).boxed(),
                None => exchange::serve(layer, request, next, caller_gone).boxed(),
            };
            let result = tasks.spawn(serving.in_current_span()).await;
            // A timeout between the layers drops this future before it gets here.
            if let Some(outer) = &outer {
                outer.state().nested_calls -= 1;
            }
            match result {
                Ok(result) => result,
                Err(error) => match error.try_into_panic() {
                    Ok(panic) => std::panic::resume_unwind(panic),
                    Err(_) => Ok(problem::UPSTREAM_FAILED.to_response()),
                },
            }
        })
    }
}
