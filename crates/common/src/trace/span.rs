//! RPC server and database client spans that follow the OpenTelemetry semantic conventions.
//!
//! The spans have their own `tracing` target, which only the exporter enables. They are never
//! entered, which keeps them out of log lines, so parents are set explicitly.

use super::context::{SpanIds, TraceId};
use super::export::{SPANS, SpanFilter};
use opentelemetry::trace::{
    SpanContext, SpanId, Status, TraceContextExt as _, TraceFlags, TraceState,
};
use opentelemetry::{Context, Value};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

static HAS_IDENTIFIERS: AtomicBool = AtomicBool::new(false);

/// The names of a claim or lock, which may be personal data.
#[derive(Clone, Copy, Debug)]
pub enum Identifiers<'a> {
    Claim { scope: &'a str, key: &'a str },
    Lock { resource: &'a str },
}

/// A lease that its holder has lost.
#[derive(Clone, Copy, Debug)]
pub struct Loss<'a> {
    pub tenant: &'a str,
    pub names: Identifiers<'a>,
    pub reason: &'static str,
    /// False if the holder may have meant the lease to expire.
    pub is_error: bool,
}

/// Sets whether spans have [`Identifiers`]. Like the exporter, this applies to the whole process.
pub fn record_identifiers(is_enabled: bool) {
    HAS_IDENTIFIERS.store(is_enabled, Ordering::Relaxed);
}

pub(super) fn has_identifiers() -> bool {
    HAS_IDENTIFIERS.load(Ordering::Relaxed)
}

/// The metadata of an incoming request.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestInfo<'a> {
    /// `service/method`, or `_OTHER` for unknown methods, whose names are untrusted input.
    pub method: &'a str,
    /// The `traceparent` header.
    pub traceparent: Option<&'a str>,
    /// The `tracestate` header.
    pub tracestate: Option<&'a str>,
    /// The host and port that the client addressed.
    pub server: Option<(&'a str, Option<u16>)>,
    /// The client's address.
    pub peer: Option<SocketAddr>,
    /// The name of the client's credential.
    pub credential: Option<&'a Arc<str>>,
}

/// Whether a method is a probe, or a stream or long poll that an idle client keeps reopening.
fn is_background(method: &str) -> bool {
    let names = ["/KeepAlive", "/Pipeline", "/WatchLock"];
    method.starts_with("grpc.") || names.iter().any(|name| method.ends_with(name))
}

pub(super) fn is_listing(method: &str) -> bool {
    let names = ["/ListClaims", "/ListUncertainClaims", "/ListLocks"];
    names.iter().any(|name| method.ends_with(name))
}

/// Returns a call's span and its IDs, or a disabled span if it will not be exported.
pub(super) fn server_span(
    request: RequestInfo<'_>,
    caller: Option<SpanIds>,
) -> (Span, Option<SpanIds>) {
    let is_noise = caller.is_none() && is_background(request.method);
    if is_noise || !SpanFilter::should_sample(caller.map(|caller| caller.sampled)) {
        return (Span::none(), None);
    }
    let span = tracing::info_span!(
        target: SPANS,
        parent: None,
        "call",
        otel.name = request.method,
        otel.kind = "server",
        rpc.system.name = "grpc",
        rpc.method = request.method,
        server.address = request.server.map(|(host, _)| host.trim_matches(['[', ']'])),
        // Unsigned numbers would be exported as strings.
        server.port = request.server.and_then(|(_, port)| port.map(i64::from)),
        network.peer.address = request.peer.map(|peer| tracing::field::display(peer.ip())),
        network.peer.port = request.peer.map(|peer| i64::from(peer.port())),
    );
    start(span, caller, request.tracestate)
}

/// Makes a new span the child of a remote one, and returns it with its IDs.
pub(super) fn start(
    span: Span,
    caller: Option<SpanIds>,
    tracestate: Option<&str>,
) -> (Span, Option<SpanIds>) {
    if span.is_disabled() {
        return (span, None);
    }
    if let Some(caller) = caller {
        // Fails if a layer other than the exporter enabled the span.
        let _ = span.set_parent(remote(caller, tracestate));
    }
    let context = span.context();
    let own = context.span().span_context().clone();
    let ids = own.is_valid().then(|| SpanIds {
        trace: TraceId(own.trace_id().to_bytes()),
        span: own.span_id().to_bytes(),
        sampled: own.is_sampled(),
        is_random: caller.is_some_and(|caller| caller.is_random),
    });
    (span, ids)
}

fn span_context(ids: SpanIds, state: TraceState) -> SpanContext {
    let flags = TraceFlags::new(ids.flags());
    let trace = opentelemetry::trace::TraceId::from_bytes(ids.trace.0);
    SpanContext::new(trace, SpanId::from_bytes(ids.span), flags, true, state)
}

fn remote(caller: SpanIds, tracestate: Option<&str>) -> Context {
    let state = tracestate.and_then(trace_state).unwrap_or_default();
    Context::new().with_remote_span_context(span_context(caller, state))
}

/// Parses a `tracestate`. The SDK's parser rejects the spaces and empty members that the standard
/// allows. A key is repeated if a client library and its instrumentation both send the header.
fn trace_state(header: &str) -> Option<TraceState> {
    const MAX_MEMBERS: usize = 32;
    let mut members: Vec<(&str, &str)> = Vec::new();
    for member in header.split(',').map(str::trim).filter(|it| !it.is_empty()) {
        let (key, value) = member.split_once('=')?;
        if members.len() < MAX_MEMBERS && members.iter().all(|(known, _)| *known != key) {
            members.push((key, value));
        }
    }
    TraceState::from_key_value(members).ok()
}

pub(super) fn link(span: &Span, to: SpanIds) {
    span.add_link(span_context(to, TraceState::default()));
}

pub(super) fn outcome(span: &Span, outcome: &'static str) {
    span.set_attribute("claimlock.outcome", outcome);
}

pub(super) fn loss_reason(span: &Span, reason: &'static str) {
    span.set_attribute("claimlock.loss_reason", reason);
}

pub(super) fn fencing_token(span: &Span, fencing_token: i64) {
    span.set_attribute("claimlock.fencing_token", fencing_token);
}

pub(super) fn wait(span: &Span, waited: Duration, ahead: u32) {
    let millis = i64::try_from(waited.as_millis()).unwrap_or(i64::MAX);
    span.set_attribute("claimlock.waited_ms", millis);
    span.set_attribute("claimlock.waiters_ahead", i64::from(ahead));
}

pub(super) fn holder(span: &Span, trace: Option<TraceId>, name: &str) {
    if let Some(trace) = trace {
        span.set_attribute("claimlock.holder.trace_id", trace.to_string());
    }
    if has_identifiers() && !name.is_empty() {
        span.set_attribute("claimlock.holder.name", name.to_owned());
    }
}

pub(super) fn tenant(span: &Span, tenant: &str) {
    span.set_attribute("claimlock.tenant", tenant.to_owned());
}

pub(super) fn identifiers(span: &Span, names: Identifiers<'_>) {
    match names {
        Identifiers::Claim { scope, key } => {
            span.set_attribute("claimlock.scope", scope.to_owned());
            span.set_attribute("claimlock.key", key.to_owned());
        }
        Identifiers::Lock { resource } => {
            span.set_attribute("claimlock.resource", resource.to_owned());
        }
    }
}

/// Exports a span without a duration. Without a parent, it starts a trace.
pub(super) fn lease_lost(parent: Option<SpanIds>, loss: Loss<'_>) {
    if !SpanFilter::should_sample(parent.map(|parent| parent.sampled)) {
        return;
    }
    let span = tracing::info_span!(
        target: SPANS,
        parent: None,
        "lease lost",
        claimlock.tenant = loss.tenant,
        claimlock.outcome = "lost",
        claimlock.loss_reason = loss.reason,
    );
    if let Some(parent) = parent {
        let _ = span.set_parent(remote(parent, None));
    }
    if has_identifiers() {
        identifiers(&span, loss.names);
    }
    if loss.is_error {
        fail(&span, "lease_lost");
    }
}

/// Records the status code and the error's reason. `failed` marks it as a server error.
pub(super) fn record_status(
    span: &Span,
    code: &'static str,
    reason: Option<&'static str>,
    failed: bool,
) {
    // Version 1.45 of the conventions renamed the first attribute to the second.
    span.set_attribute("rpc.response.status_code", code);
    span.set_attribute("rpc.status_code", code);
    if let Some(reason) = reason {
        span.set_attribute("claimlock.error_reason", reason);
    }
    if failed {
        fail(span, code);
    }
}

pub(super) fn fail(span: &Span, error: impl Into<Value>) {
    span.set_attribute("error.type", error);
    span.set_status(Status::error(""));
}

/// The database system.
#[derive(Clone, Copy, Debug)]
pub enum System {
    /// Redis or a compatible server.
    Redis,
    /// PostgreSQL.
    PostgreSql,
}

impl System {
    fn name(self) -> &'static str {
        match self {
            Self::Redis => "redis",
            Self::PostgreSql => "postgresql",
        }
    }

    /// The command that invokes a script or SQL function.
    fn operation(self) -> &'static str {
        match self {
            Self::Redis => "EVALSHA",
            Self::PostgreSql => "SELECT",
        }
    }
}

/// A database as described in spans. Its address is deliberately left out.
#[derive(Clone, Debug)]
pub struct Database {
    /// The database system.
    pub system: System,
    /// The database number or name.
    pub namespace: String,
}

/// The span of one script or statement. It ends on drop.
#[derive(Debug)]
pub struct DbSpan(Option<Span>);

impl DbSpan {
    pub(super) fn child_of(parent: &Span, database: &Database, script: &'static str) -> Self {
        let operation = database.system.operation();
        Self(Some(tracing::info_span!(
            target: SPANS,
            parent: parent,
            "script",
            otel.name = format!("{operation} {script}"),
            otel.kind = "client",
            db.system.name = database.system.name(),
            db.operation.name = operation,
            db.stored_procedure.name = script,
            db.namespace = database.namespace,
        )))
    }

    pub(super) fn disabled() -> Self {
        Self(None)
    }

    /// Marks the span as failed, with the database's error `code` or, without one, with `error`.
    pub fn failed(&self, code: Option<&str>, error: &str) {
        let Some(span) = &self.0 else { return };
        if let Some(code) = code {
            span.set_attribute("db.response.status_code", code.to_owned());
        }
        fail(span, code.unwrap_or(error).to_owned());
    }
}
