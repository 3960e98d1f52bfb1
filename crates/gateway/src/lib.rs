//! The HTTP gateway: the Rust client's idempotency layer around a reverse proxy.

#![warn(unreachable_pub)]

mod admin;
mod backlog;
mod command;
mod cors;
mod event_id;
mod headers;
mod listener;
mod metrics;
mod pool;
mod problem_body;
mod proxy;
mod reporter;
mod routes;
mod rule;
mod scope;
mod socket;
mod upstream;

use std::sync::Arc;
use std::time::Duration;

use claimlock_client::middleware::IdempotencyLayer;
use claimlock_common::metrics::register_process;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub use command::{Error, Gateway};
use cors::Cors;
use listener::{Listener, raise_file_limit};
use problem_body::ProblemBody;
use proxy::Proxy;
use routes::{Defaults, Routes};
use rule::{Rule, retention};
use scope::Scope;
use upstream::{Address, Upstream};

/// Time to send the responses of protected requests that outlasted `--drain-grace`.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(2);

struct Server {
    layer: IdempotencyLayer,
    listener: Listener,
    proxy: Arc<Proxy>,
}

impl Server {
    /// Fails if the rules contradict each other or need a scope.
    pub(crate) fn new(
        mut defaults: Defaults,
        scope: Scope,
        rules: Vec<Rule>,
        cors: Cors,
        problem_body: Option<ProblemBody>,
    ) -> Result<Self, String> {
        let listener = Listener::default();
        rule::refuse_repeats(&rules)?;
        defaults.layer = defaults
            .layer
            // The upstream timeout already limits the work.
            .late_response_timeout(Duration::MAX);
        let proxy = Arc::new(Proxy {
            routes: Routes::new(rules, &defaults, &listener.reporter)?,
            scope,
            upstream: defaults.upstream,
            cors,
            problem_body,
            reporter: listener.reporter.clone(),
        });
        Ok(Self {
            layer: defaults.layer,
            listener,
            proxy,
        })
    }

    /// How long a duplicate can wait for the first attempt.
    pub(crate) fn longest_wait(&self) -> Duration {
        self.proxy.routes.longest_wait()
    }

    /// Serves health checks and metrics in the background.
    pub(crate) fn spawn_admin(
        &self,
        socket: TcpListener,
        stop: CancellationToken,
        commit: &'static str,
    ) {
        let (layer, listener) = (self.layer.clone(), self.listener.clone());
        let (reporter, memory) = (self.proxy.reporter.clone(), layer.free_memory());
        let mut process = Registry::default();
        register_process(&mut process, env!("CARGO_PKG_VERSION"), commit);
        let process = Arc::new(process);
        let metrics = move || {
            let buffered = memory - layer.free_memory();
            reporter
                .metrics
                .text(&process, listener.connections(), buffered)
        };
        tokio::spawn(admin::serve(socket, stop, metrics));
    }

    /// Serves until `stop`, then waits up to `drain_grace` for connections to close, and then for
    /// `protected_requests` to finish.
    pub(crate) async fn serve(
        self,
        socket: TcpListener,
        stop: CancellationToken,
        drain_grace: Duration,
        protected_requests: impl Future<Output = ()>,
    ) {
        let (listener, proxy) = (self.listener, self.proxy);
        let serve = move |request| proxy.clone().serve(request);
        listener.serve(socket, stop, serve).await;
        if timeout(drain_grace, listener.closed()).await.is_err() {
            let connections = listener.connections();
            tracing::warn!(connections, "--drain-grace expired");
        }
        protected_requests.await;
        let _ = timeout(LAST_WRITE_TIMEOUT, listener.closed()).await;
    }
}
