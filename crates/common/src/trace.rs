//! Task-local request context: the trace and the fields collected for the request's log line. This
//! is the only module that uses OpenTelemetry.

mod context;
mod drops;
mod export;
mod holders;
mod http;
mod leases;
mod settings;
mod span;
mod tls;

pub use context::{Origin, TraceId, tracestate};
pub(crate) use drops::{dropped_spans, is_sdk_event};
pub use export::{Collector, ExportError, Protocol, SPANS, TraceExporter};
pub use holders::Holder;
pub use http::HttpSpan;
pub use leases::{forget_grant, lease_ended, lease_lost, note_grant};
pub(crate) use settings::TraceSettings;
pub use span::{Database, DbSpan, Identifiers, Loss, RequestInfo, System, record_identifiers};

use claimlock_domain::name::Tenant;
use context::{SpanId, SpanIds};
use futures_util::future::Either;
use holders::Conflicts;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;
use tracing::Span;

/// The log target for rejected requests. Clients control the volume of these lines, so they have a
/// separate target that can be silenced.
pub const REFUSALS: &str = "claimlock::refusals";

tokio::task_local! {
    static CURRENT: Call;
}

/// The context of one RPC. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Call(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// Disabled if spans are not exported.
    span: Span,
    /// The IDs of `span`.
    own: Option<SpanIds>,
    /// The IDs from the client's `traceparent` header.
    caller: Option<SpanIds>,
    /// The name of the client's credential.
    credential: Option<Arc<str>>,
    /// A listing reads each key separately, so its store calls get no spans.
    is_listing: bool,
    notes: Notes,
    /// Boxed, so that other calls stay small.
    extra: Option<Box<Extra>>,
}

#[derive(Debug, Default)]
struct Extra {
    /// Of a sampled call.
    conflicts: Mutex<Conflicts>,
    /// Of a Pipeline stream, for the spans of its calls: the server's host and port, and the peer.
    server: Option<(String, Option<u16>)>,
    peer: Option<SocketAddr>,
    /// Of a background read: the calls that it is made for.
    waiters: Vec<Call>,
}

impl Call {
    /// Creates the context for an incoming request.
    pub fn begin(request: RequestInfo<'_>) -> Self {
        Self::with_fallback(request, None)
    }

    /// `stream` gives the trace ID to a call that has neither a span nor a `traceparent`.
    fn with_fallback(request: RequestInfo<'_>, stream: Option<SpanIds>) -> Self {
        let caller = request.traceparent.and_then(SpanIds::parse);
        let (span, own) = span::server_span(request, caller);
        let extra = (own.is_some() || request.method.ends_with("/Pipeline")).then(|| Extra {
            server: request.server.map(|(host, port)| (host.to_owned(), port)),
            peer: request.peer,
            ..Extra::default()
        });
        Self(Arc::new(Inner {
            span,
            own,
            caller: caller.or(stream),
            credential: request.credential.cloned(),
            is_listing: span::is_listing(request.method),
            notes: Notes::default(),
            extra: extra.map(Box::new),
        }))
    }

    /// Creates the context for a call on this Pipeline stream, with the span of its unary RPC.
    pub fn pipelined(
        &self,
        method: &str,
        traceparent: Option<&str>,
        tracestate: Option<&str>,
    ) -> Self {
        let extra = self.0.extra.as_deref();
        let server = extra.and_then(|extra| extra.server.as_ref());
        let request = RequestInfo {
            method,
            traceparent,
            tracestate,
            server: server.map(|(host, port)| (host.as_str(), *port)),
            peer: extra.and_then(|extra| extra.peer),
            credential: self.0.credential.as_ref(),
        };
        Self::with_fallback(request, self.ids())
    }

    /// Creates the context for a background read, so that the holders which it finds are recorded
    /// on these calls. `None` if there are none.
    pub fn for_waiters(waiters: Vec<Self>) -> Option<Self> {
        (!waiters.is_empty()).then(|| {
            let extra = Extra {
                waiters,
                ..Extra::default()
            };
            Self::without_span(None, None, Some(Box::new(extra)))
        })
    }

    fn without_span(
        caller: Option<SpanIds>,
        credential: Option<Arc<str>>,
        extra: Option<Box<Extra>>,
    ) -> Self {
        Self(Arc::new(Inner {
            span: Span::none(),
            own: None,
            caller,
            credential,
            is_listing: false,
            notes: Notes::default(),
            extra,
        }))
    }

    /// Runs a future with this context as [`Call::current`].
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// The synchronous version of [`Call::scope`].
    pub fn during<T>(&self, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self.clone(), work)
    }

    /// Returns the context of the current task.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// Creates the context for one request within a stream. It shares the stream's trace, has its
    /// own notes and creates no spans.
    pub fn part(&self) -> Self {
        Self::without_span(self.ids(), self.0.credential.clone(), None)
    }

    /// Returns the context of the current task, if its span is exported.
    pub fn sampled() -> Option<Self> {
        if_sampled(|call, _| call.clone())
    }

    /// The call's own span, or else its caller's.
    fn ids(&self) -> Option<SpanIds> {
        self.0.own.or(self.0.caller)
    }

    /// The ID of the trace that the call belongs to.
    pub fn trace_id(&self) -> Option<TraceId> {
        self.ids().map(|ids| ids.trace)
    }

    /// The ID of the call's span or, without one, of its caller's, as a log field.
    pub fn span_id(&self) -> Option<tracing::field::DisplayValue<SpanId>> {
        Some(tracing::field::display(SpanId(self.ids()?.span)))
    }

    /// The name of the client's credential, if authenticated.
    pub fn credential(&self) -> Option<&str> {
        self.0.credential.as_deref()
    }

    /// Records the status code on the span. `failed` marks it as a server error.
    pub fn record_status(&self, code: &'static str, failed: bool) {
        if self.is_sampled() {
            let reason = self.notes().reason().filter(|_| code != "OK");
            span::record_status(&self.0.span, code, reason, failed);
            self.conflicts(|conflicts| std::mem::take(conflicts).record(&self.0.span, self.0.own));
        }
    }

    fn conflicts(&self, change: impl FnOnce(&mut Conflicts)) {
        if let Some(extra) = self.0.extra.as_ref().filter(|_| self.is_sampled()) {
            change(&mut extra.conflicts.lock().expect("mutex poisoned"));
        }
    }

    fn is_sampled(&self) -> bool {
        self.0.own.is_some_and(|ids| ids.sampled)
    }

    #[cfg(test)]
    fn has_span(&self) -> bool {
        !self.0.span.is_disabled()
    }

    /// The log fields collected so far.
    pub fn notes(&self) -> &Notes {
        &self.0.notes
    }
}

/// Fields for the log line written when a call ends. The first value set for a field wins.
#[derive(Debug, Default)]
pub struct Notes {
    subject: OnceLock<String>,
    refused: OnceLock<(&'static str, String)>,
    logged: AtomicBool,
}

impl Notes {
    /// The claim or lock that the call refers to, in a form that is safe to log.
    pub fn subject(&self) -> Option<&str> {
        self.subject.get().map(String::as_str)
    }

    /// The error reason returned to the client.
    pub fn reason(&self) -> Option<&'static str> {
        self.refused.get().map(|(reason, _)| *reason)
    }

    /// The names of the invalid request fields.
    pub fn bad_fields(&self) -> Option<&str> {
        let (_, fields) = self.refused.get()?;
        (!fields.is_empty()).then_some(fields)
    }

    /// Whether the failure has already been logged.
    pub fn is_logged(&self) -> bool {
        self.logged.load(Ordering::Relaxed)
    }
}

/// Calls `record` with the current call and the IDs of its span, if that is exported.
fn if_sampled<T>(record: impl FnOnce(&Call, SpanIds) -> T) -> Option<T> {
    let result = CURRENT.try_with(|call| Some(record(call, call.0.own.filter(|own| own.sampled)?)));
    result.ok().flatten()
}

/// Records the outcome on the current call's span.
pub fn note_outcome(outcome: &'static str) {
    if_sampled(|call, _| span::outcome(&call.0.span, outcome));
}

/// Records why the current call's token no longer holds its lease.
pub fn note_loss_reason(reason: &'static str) {
    if_sampled(|call, _| span::loss_reason(&call.0.span, reason));
}

/// Records the tenant on the current call's span. It is empty for the default tenant.
pub fn note_tenant(tenant: &str) {
    if_sampled(|call, _| {
        // The request has not been validated yet.
        if let Ok(tenant) = Tenant::or_default(tenant.to_owned()) {
            span::tenant(&call.0.span, tenant.as_str());
        }
    });
}

/// Records the claim or lock on the current call's span, if [`record_identifiers`] allows that.
pub fn note_identifiers(names: Identifiers<'_>) {
    if span::has_identifiers() {
        if_sampled(|call, _| span::identifiers(&call.0.span, names));
    }
}

/// Records that the current call has waited since then, behind so many others. The first call wins.
pub fn note_wait(since: Instant, ahead: u32) {
    if_sampled(|call, _| call.conflicts(|conflicts| conflicts.begin_wait(since, ahead)));
}

/// Records the holders that now block the current call, or that it has replaced or replayed.
pub fn note_holders(holders: &[Holder]) {
    let _ = CURRENT.try_with(|call| {
        let waiters = call.0.extra.iter().flat_map(|extra| &extra.waiters);
        for call in waiters.chain([call]) {
            call.conflicts(|conflicts| conflicts.observe(holders));
        }
    });
}

/// Returns the current call's trace context in the form stored with a grant.
pub fn current_origin() -> Origin {
    let origin = CURRENT.try_with(|call| match call.0.own {
        Some(own) if own.sampled => Some(Origin::from_span(own)),
        _ => call.trace_id().map(Origin::from_trace),
    });
    origin.ok().flatten().unwrap_or_default()
}

/// Links the current call's span to the span stored with a claim.
pub fn link(origin: &Origin) {
    if let Some(to) = origin.span() {
        if_sampled(|call, _| span::link(&call.0.span, to));
    }
}

/// Starts a child span of the current call for a Redis script or PostgreSQL statement.
pub fn db_span(database: &Database, script: &'static str) -> DbSpan {
    match Call::sampled().filter(|call| !call.0.is_listing) {
        Some(call) => DbSpan::child_of(&call.0.span, database, script),
        None => DbSpan::disabled(),
    }
}

/// Records the claim or lock that the current call refers to.
pub fn note_subject(subject: impl FnOnce() -> String) {
    if let Some(call) = Call::current() {
        let _ = call.0.notes.subject.set(subject());
    }
}

/// Records the current call's error reason and invalid fields.
pub fn note_refused(reason: &'static str, fields: impl FnOnce() -> String) {
    if let Some(call) = Call::current() {
        let _ = call.0.notes.refused.set((reason, fields()));
    }
}

/// Marks the current call's failure as already logged.
pub fn note_logged() {
    if let Some(call) = Call::current() {
        call.0.notes.logged.store(true, Ordering::Relaxed);
    }
}

/// The current call's subject, as a log field.
pub fn current_subject() -> Option<String> {
    Call::current()?.notes().subject().map(str::to_owned)
}

/// Propagates the current call's context to a future that will be spawned as a new task.
pub fn in_current_call<F: Future>(future: F) -> impl Future<Output = F::Output> {
    in_call(Call::current(), future)
}

/// Like [`Call::scope`], if there is a context.
pub fn in_call<F: Future>(call: Option<Call>, future: F) -> impl Future<Output = F::Output> {
    match call {
        Some(call) => Either::Left(call.scope(future)),
        None => Either::Right(future),
    }
}

/// The current call's trace ID, as a log field.
pub fn current_id() -> Option<tracing::field::DisplayValue<TraceId>> {
    Some(tracing::field::display(Call::current()?.trace_id()?))
}

/// [`Call::span_id`] of the current call.
pub fn current_span_id() -> Option<tracing::field::DisplayValue<SpanId>> {
    Call::current()?.span_id()
}

/// Serializes tests that install a subscriber. `tracing` caches callsite interest per process, so
/// one test's subscriber could enable spans that another test expects to be disabled.
#[cfg(test)]
pub(crate) fn test_lock() -> std::sync::MutexGuard<'static, ()> {
    static LOCK: std::sync::Mutex<()> = std::sync::Mutex::new(());
    // The mutex guards no data, so poisoning is harmless.
    LOCK.lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}
