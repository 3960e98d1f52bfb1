//! The HTTP gateway: the Rust client's idempotency layer around a reverse proxy.
//!
//! Its log targets start with `claimlock::cli::gateway`, which released `--log-level` filters name.

mod admin;
mod headers;
mod listener;
mod proxy;
mod reporter;
mod routes;
mod scope;
mod upstream;

use std::sync::Arc;
use std::time::Duration;

use claimlock_client::middleware::IdempotencyLayer;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use listener::Listener;
pub(crate) use listener::raise_file_limit;
use proxy::Proxy;
use reporter::Reporter;
use routes::Routes;
pub(crate) use routes::{Rule, retention};
pub(crate) use scope::Scope;
pub(crate) use upstream::Upstream;

/// Time to send the responses of protected requests that outlasted `--drain-grace`.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Server {
    layer: IdempotencyLayer,
    listener: Listener,
    proxy: Arc<Proxy>,
}

impl Server {
    /// `layer` comes from [`Scope::layer`], and has the options that apply without a rule.
    pub(crate) fn new(
        layer: IdempotencyLayer,
        scope: Scope,
        rules: Vec<Rule>,
        upstream: Upstream,
    ) -> Self {
        let reporter = Arc::new(Reporter::default());
        let events = reporter.clone();
        let layer = layer.on_event(move |event| events.report(event.outcome, event.error));
        let proxy = Arc::new(Proxy {
            routes: Routes::new(rules, &layer, &upstream),
            scope,
            upstream,
            reporter,
        });
        Self {
            layer,
            listener: Listener::default(),
            proxy,
        }
    }

    /// Serves health checks and metrics in the background.
    pub(crate) fn spawn_admin(&self, socket: TcpListener, stop: CancellationToken) {
        let (layer, listener) = (self.layer.clone(), self.listener.clone());
        let (reporter, memory) = (self.proxy.reporter.clone(), layer.free_memory());
        let metrics = move || {
            let buffered = memory - layer.free_memory();
            reporter.metrics.text(listener.connections(), buffered)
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
            tracing::warn!(target: "claimlock::cli::gateway", connections, "--drain-grace expired");
        }
        protected_requests.await;
        let _ = timeout(LAST_WRITE_TIMEOUT, listener.closed()).await;
    }
}
