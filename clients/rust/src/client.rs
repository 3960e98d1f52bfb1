//! The client, and the state that its clones share.

use crate::call_span::CallSpan;
use crate::credential::{CallMetadata, TRACE_HEADERS, TraceHeaders, trace_header};
use crate::environment;
use crate::failure::{Failure, FailureKind};
use crate::keep_alive::stream::KeepAlive;
use crate::limiter::Limiter;
use crate::loss_trace::LossTrace;
use crate::pipeline::Pipeline;
use crate::settings::{BadSettings, Settings};
use crate::transport::{Channel, Channels, Dialer, TlsFiles};
use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// A Claimlock client. Cheap to clone; connects on first use.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) call_timeout: Duration,
    pub(crate) sheds_load: bool,
    /// Whether a call over the concurrency limit waits, instead of being shed at once.
    pub(crate) waits_for_slot: bool,
    /// Whether a waiting call keeps retrying, beyond the call timeout, while the store is unavailable.
    pub(crate) waits_through_outages: bool,
    pub(crate) retries: bool,
    /// The `traceparent` and `tracestate` of an HTTP request. They override [`Settings::traceparent`].
    request_trace: TraceHeaders,
    pub(crate) trace_context: Hook<dyn Fn() -> HashMap<String, String> + Send + Sync>,
    pub(crate) on_call_span: Hook<dyn Fn(CallSpan) + Send + Sync>,
    tokens: Hook<dyn Fn() -> String + Send + Sync>,
}

/// The wrapper keeps `Client` unwind-safe, which is part of its API.
pub(crate) type Hook<F> = Option<Arc<AssertUnwindSafe<Box<F>>>>;

pub(crate) struct Shared {
    pub(crate) channels: Channels,
    pub(crate) tenant: String,
    /// Whether the application chose `tenant`, even if it is empty.
    pub(crate) names_tenant: bool,
    ignored_variables: Vec<&'static str>,
    pub(crate) metadata: Arc<CallMetadata>,
    pub(crate) keep_alive: KeepAlive,
    pub(crate) limiter: Limiter,
    /// `None` unless [`Settings::pipeline`] is set.
    pub(crate) pipeline: Option<Pipeline>,
    /// Cleanup tasks for dropped futures and guards.
    pub(crate) background: TaskTracker,
    #[cfg(feature = "effects")]
    pub(crate) late_writes: crate::effects::late::LateWrites,
}

impl Shared {
    fn new(dialer: Dialer, metadata: CallMetadata, pipelines: bool, tenant: String) -> Self {
        let (channels, metadata) = (Channels::new(dialer), Arc::new(metadata));
        Self {
            tenant,
            names_tenant: false,
            ignored_variables: Vec::new(),
            keep_alive: KeepAlive::new(channels.renewals(), metadata.clone()),
            pipeline: pipelines.then(|| Pipeline::new(channels.primary(), metadata.clone())),
            limiter: Limiter::default(),
            channels,
            metadata,
            background: TaskTracker::new(),
            #[cfg(feature = "effects")]
            late_writes: Default::default(),
        }
    }

    pub(crate) fn channel(&self) -> Channel {
        self.channels.primary()
    }

    pub(crate) fn endpoint(&self) -> &str {
        self.channels.dialer().name()
    }

    /// Makes new calls avoid the connection and stream on which a call sent at `sent` got no
    /// response. Calls in flight continue.
    pub(crate) fn replace_silent(&self, sent: Instant) {
        self.channel().retire(sent);
        if let Some(pipeline) = &self.pipeline {
            pipeline.retire(sent);
        }
    }

    /// Adds the ignored variables to a connection, TLS or authentication failure.
    pub(crate) fn mention_ignored_variables(&self, mut failure: Failure) -> Failure {
        let may_be_cause =
            failure.endpoint.is_some() || failure.kind == FailureKind::Unauthenticated;
        if may_be_cause && !self.ignored_variables.is_empty() {
            let names = self.ignored_variables.join(", ");
            failure.message +=
                &format!("; this client ignores {names}, which Client::from_env reads");
        }
        failure
    }

    /// Increases whenever the bearer token or the TLS files change.
    pub(crate) fn credential_generation(&self) -> u64 {
        self.metadata.generation() + self.channels.dialer().tls_generation()
    }

    /// Rereads the files and returns whether any has changed since `generation`.
    pub(crate) fn is_credential_rotated_since(&self, generation: u64) -> bool {
        self.metadata.reload();
        self.channels.dialer().reload_tls();
        self.credential_generation() > generation
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("endpoint", &self.shared.endpoint())
            .field("tenant", &self.shared.tenant)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a client with default settings and no credential.
    ///
    /// # Errors
    ///
    /// Fails if the endpoint is invalid, or `CLAIMLOCK_TENANT` names a tenant.
    pub fn connect_lazily(endpoint: impl Into<String>) -> Result<Self, BadSettings> {
        Self::new(Settings {
            endpoint: endpoint.into(),
            ..Settings::default()
        })
    }

    /// Creates a client without connecting.
    ///
    /// # Errors
    ///
    /// Fails if the settings are invalid, or name no tenant although `CLAIMLOCK_TENANT` does.
    pub fn new(settings: Settings) -> Result<Self, BadSettings> {
        Self::with_tls_files(settings, TlsFiles::default())
    }

    /// Like [`Client::new`], with certificate files that are reloaded when they change. They
    /// override [`Settings::ca_pem`] and [`Settings::identity_pem`].
    ///
    /// # Errors
    ///
    /// Fails if the settings are invalid, or a file is unreadable or invalid.
    pub fn with_tls_files(settings: Settings, files: TlsFiles) -> Result<Self, BadSettings> {
        environment::refuse_ignored_tenant(&settings)?;
        let names_tenant = settings.names_tenant();
        let ignored_variables = environment::ignored_variables(&settings, &files);
        let dialer = Dialer::new(&settings, files)?;
        let metadata = CallMetadata::new(
            settings.credential.as_deref(),
            settings.credential_file,
            settings.traceparent,
        )?;
        Ok(Self {
            shared: Arc::new(Shared {
                names_tenant,
                ignored_variables,
                ..Shared::new(dialer, metadata, settings.pipeline, settings.tenant)
            }),
            call_timeout: settings.call_timeout,
            sheds_load: true,
            waits_for_slot: true,
            waits_through_outages: true,
            retries: true,
            request_trace: TraceHeaders::default(),
            trace_context: None,
            on_call_span: None,
            tokens: None,
        })
    }

    /// Returns a client that shares no connection or other state with this one. It starts with the
    /// same credential and certificates, even if their files have become unreadable. See
    /// [`fork`](crate::fork) for its use in a child process.
    #[must_use]
    pub fn with_own_connections(&self) -> Self {
        let old = &self.shared;
        let (dialer, metadata) = (old.channels.dialer().copy(), old.metadata.copy());
        let shared = Arc::new(Shared {
            names_tenant: old.names_tenant,
            ignored_variables: old.ignored_variables.clone(),
            ..Shared::new(dialer, metadata, old.pipeline.is_some(), old.tenant.clone())
        });
        Self {
            shared,
            ..self.clone()
        }
    }

    /// Returns a clone with a different call timeout.
    #[must_use]
    pub fn with_call_timeout(&self, call_timeout: Duration) -> Self {
        Self {
            call_timeout,
            ..self.clone()
        }
    }

    /// Returns a clone with or without load shedding, which is on by default. While the server is
    /// overloaded, excess claims and acquisitions that have no `wait` are queued, and fail with
    /// `OVERLOADED` at their deadline. The middleware refuses them at once.
    #[must_use]
    pub fn with_load_shedding(&self, sheds_load: bool) -> Self {
        Self {
            sheds_load,
            ..self.clone()
        }
    }

    /// Returns a clone that fails a call at once, instead of queueing it, if it would be shed.
    #[must_use]
    pub fn without_queueing(&self) -> Self {
        Self {
            waits_for_slot: false,
            ..self.clone()
        }
    }

    /// Returns a clone that makes one attempt at each call, for example to probe the server.
    /// Background renewals are still retried.
    #[must_use]
    pub fn without_retries(&self) -> Self {
        Self {
            retries: false,
            ..self.clone()
        }
    }

    /// Returns a clone whose waits fail once an outage has lasted for the call timeout.
    #[must_use]
    pub fn reporting_outages(&self) -> Self {
        Self {
            waits_through_outages: false,
            ..self.clone()
        }
    }

    /// Returns a clone that takes its tokens from `next`, so that a test can predict them. Each must
    /// be unique: the server treats a repeated token as a retry.
    #[must_use]
    pub fn with_tokens(&self, next: impl Fn() -> String + Send + Sync + 'static) -> Self {
        Self {
            tokens: Some(Arc::new(AssertUnwindSafe(Box::new(next)))),
            ..self.clone()
        }
    }

    pub(crate) fn new_token(&self) -> String {
        (self.tokens.as_ref()).map_or_else(crate::new_token, |next| next.0())
    }

    /// Returns a clone that calls `current` in the caller's task for each call, and sends the
    /// `traceparent` and `tracestate` that it returns. They override [`Settings::traceparent`]. The loss
    /// of a renewed lease is recorded below the `tracing` span in which it was granted.
    #[must_use]
    pub fn with_trace_context(
        &self,
        current: impl Fn() -> HashMap<String, String> + Send + Sync + 'static,
    ) -> Self {
        Self {
            trace_context: Some(Arc::new(AssertUnwindSafe(Box::new(current)))),
            ..self.clone()
        }
    }

    /// Returns a clone whose calls join the trace of an HTTP request.
    #[cfg(feature = "tower")]
    pub(crate) fn in_trace_of(&self, headers: &http::HeaderMap) -> Self {
        let request_trace = TRACE_HEADERS.map(|name| {
            let values = headers
                .get_all(name)
                .iter()
                .filter_map(|it| it.to_str().ok());
            let most = if name == "tracestate" { usize::MAX } else { 1 };
            trace_header(&Vec::from_iter(values.take(most)).join(","))
        });
        Self {
            request_trace,
            ..self.clone()
        }
    }

    /// Returns a clone for background work, which belongs to no request.
    pub(crate) fn without_trace(&self) -> Self {
        Self {
            request_trace: TraceHeaders::default(),
            trace_context: None,
            retries: true,
            ..self.clone()
        }
    }

    /// The trace context of a call that is made now, unless it is [`Settings::traceparent`].
    pub(crate) fn trace_headers(&self) -> TraceHeaders {
        let current = self.trace_context.as_ref().map(|current| current.0());
        let current = TRACE_HEADERS.map(|name| trace_header(current.as_ref()?.get(name)?));
        match current[0] {
            Some(_) => current,
            None => self.request_trace.clone(),
        }
    }

    /// Set if the application traces its calls, and is in a span.
    pub(crate) fn loss_trace(&self, fencing_token: i64) -> Option<LossTrace> {
        self.trace_context.as_ref()?;
        LossTrace::in_current_span(fencing_token)
    }

    /// Waits up to `timeout` for background releases, abandons and completions, and for the late
    /// writes of `call_once`. Call this before the process exits, and before closing their pools.
    pub async fn finish(&self, timeout: Duration) {
        #[cfg(feature = "effects")]
        let started = Instant::now();
        let background = &self.shared.background;
        background.close();
        // Anything not cleaned up in time expires with its lease.
        let _ = tokio::time::timeout(timeout, background.wait()).await;
        background.reopen();
        #[cfg(feature = "effects")]
        self.shared
            .late_writes
            .finish(timeout.saturating_sub(started.elapsed()))
            .await;
    }

    pub(crate) fn endpoint(&self) -> &str {
        self.shared.endpoint()
    }
}
