//! The HTTP server for health probes and metrics.

use super::readiness::Readiness;
use crate::metrics::Metrics;
use crate::rpc::{ConnectionLimiter, ConnectionSlot, Health};
use crate::store::Store;
use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// At this limit the oldest connection is evicted, so that a probe can always connect.
const MAX_CONNECTIONS: usize = 256;
/// Includes the idle time before the request.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(90);
const MAX_HEADER_BYTES: u32 = 16 * 1024;
const MAX_CONCURRENT_STREAMS: u32 = 16;
const PING_INTERVAL: Duration = Duration::from_secs(30);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

const NOT_READY: StatusCode = StatusCode::SERVICE_UNAVAILABLE;

/// State shared by the handlers.
#[derive(Clone, Debug)]
pub(super) struct HttpState {
    pub(super) readiness: watch::Receiver<Readiness>,
    pub(super) store: Store,
    pub(super) metrics: Metrics,
    pub(super) health: Health,
}

/// Serves `/healthz` (liveness), `/readyz` (readiness), `/metrics` and gRPC health checks until
/// `stop` is cancelled.
pub(super) async fn serve(listener: TcpListener, state: HttpState, stop: CancellationToken) {
    let grpc_health = state.health.probe_routes();
    let router = Router::new()
        .route("/healthz", get(|| async { "alive\n" }))
        .route("/readyz", get(readyz))
        .route("/metrics", get(text))
        .with_state(state)
        .merge(grpc_health);
    let limiter = ConnectionLimiter::new(MAX_CONNECTIONS);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = stop.cancelled() => return,
        };
        match accepted {
            Ok((stream, _)) => {
                if let Some(slot) = limiter.take() {
                    tokio::spawn(connection(stream, slot, router.clone(), stop.clone()));
                }
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection on the HTTP port");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn connection(
    stream: TcpStream,
    slot: ConnectionSlot,
    router: Router,
    stop: CancellationToken,
) {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES as usize);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
        .max_header_list_size(MAX_HEADER_BYTES);
    let served = builder.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    tokio::select! {
        // The client disconnected or sent a malformed request.
        _ = served => {}
        () = slot.lost() => {}
        () = stop.cancelled() => {}
    }
}

async fn readyz(State(state): State<HttpState>) -> (StatusCode, String) {
    let (status, summary) = describe(*state.readiness.borrow());
    match state.store.incompatibility() {
        Some(cause) if status == NOT_READY => (status, format!("{summary}{cause}\n")),
        _ => (status, summary.to_owned()),
    }
}

fn describe(readiness: Readiness) -> (StatusCode, &'static str) {
    match readiness {
        Readiness::Ready => (StatusCode::OK, "ready\n"),
        Readiness::ClaimsOnly => (
            StatusCode::OK,
            "ready for claims, not for locks: redis is unavailable\n",
        ),
        Readiness::NoQuorum => (
            StatusCode::OK,
            "ready for claims, not for locks: the lock quorum has no majority\n",
        ),
        Readiness::LocksOnly => (
            StatusCode::OK,
            "ready for locks, not for claims: redis is unavailable\n",
        ),
        Readiness::RedisUnavailable => (NOT_READY, "not ready: redis is unavailable\n"),
        Readiness::LedgerUnavailable => (NOT_READY, "not ready: the ledger is unavailable\n"),
        Readiness::LedgerUnchecked => (NOT_READY, "not ready: checking the ledger\n"),
        Readiness::LedgerUnconfirmed => (
            NOT_READY,
            "not ready: an empty ledger has replaced another; see the log\n",
        ),
        Readiness::JwksUnavailable => (NOT_READY, "not ready: JWKS has not been fetched yet\n"),
        Readiness::ShuttingDown => (NOT_READY, "not ready: the server is shutting down\n"),
    }
}

async fn text(State(state): State<HttpState>) -> impl IntoResponse {
    (
        [(CONTENT_TYPE, claimlock_common::metrics::CONTENT_TYPE)],
        state.metrics.text(),
    )
}
