//! The released gRPC types and entry point.

use crate::access::Authenticator;
use crate::coordinator::Coordinator;
use crate::metrics::Metrics;
use crate::rpc::{GracefulShutdown, Health, Port, ServeOptions, ServeSettings, serve_with};

/// The messages and gRPC stubs of release 0.3.0. They never change, and work with every later server.
/// [`claimlock_client::proto`] documents their fields.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod proto {
    include!(concat!(env!("OUT_DIR"), "/released/claimlock.v1.rs"));
}

/// Serves gRPC and the HTTP API until shutdown. Returns when all connections have closed.
pub async fn serve(
    port: Port,
    coordinator: Coordinator,
    health: Health,
    metrics: Metrics,
    authenticator: Authenticator,
    settings: ServeSettings,
    shutdown: GracefulShutdown,
) {
    let options = ServeOptions {
        settings,
        max_stream_duration: None,
        http_api: true,
    };
    serve_with(
        port,
        coordinator,
        health,
        metrics,
        authenticator,
        options,
        shutdown,
    )
    .await;
}
