//! The gateway's health checks and metrics, on a port of their own so that they hide no upstream path.

use axum::Router;
use axum::routing::get;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::listener::Listener;

/// Serves until the process exits. Readiness ignores Claimlock and the upstream: an outage of
/// either affects every replica, and removing them all would also stop unprotected traffic.
pub(super) async fn serve(
    socket: TcpListener,
    draining: CancellationToken,
    metrics: impl Fn() -> String + Clone + Send + Sync + 'static,
) {
    let readyz = move || async move {
        match draining.is_cancelled() {
            false => (StatusCode::OK, "ready\n"),
            true => (
                StatusCode::SERVICE_UNAVAILABLE,
                "not ready: the gateway is shutting down\n",
            ),
        }
    };
    let metrics = move || async move {
        (
            [(CONTENT_TYPE, claimlock_common::metrics::CONTENT_TYPE)],
            metrics(),
        )
    };
    let router = Router::new()
        .route("/healthz", get(|| async { "alive\n" }))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics));
    let handler = move |request| router.clone().oneshot(request);
    Listener::default()
        .serve(socket, CancellationToken::new(), handler)
        .await;
}
