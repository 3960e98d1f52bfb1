//! Serves one connection, from its first byte to its graceful shutdown.

use super::accounting::Accounting;
use super::lingering_close::{LingeringStream, linger};
use super::settings::ServeSettings;
use super::state::ConnectionState;
use super::throttled_io::ThrottledIo;
use super::tls::{PLAIN_TEXT, Stream, Tls};
use crate::coordinator::QuotaCounter;
use crate::rpc::graceful_shutdown::{GracefulShutdown, drain_aware_timeout};
use crate::rpc::handlers::router::Router;
use crate::rpc::middleware::service::Middleware;
use crate::rpc::stall_detector::PING_TIMEOUT;
use crate::trace::REFUSALS;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

/// Together with [`PING_TIMEOUT`], detects a dead peer within five seconds.
const PING_INTERVAL: Duration = Duration::from_secs(3);
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Applies during a drain, when the client's first bytes may already be in transit.
const FIRST_BYTE_DRAIN_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum concurrent requests per connection. Also the number of pending stream resets tolerated
/// before the whole connection is closed as abusive (hyper's default is 20).
const MAX_STREAMS: u32 = 1000;
const MAX_HEADER_BYTES: u32 = 32 * 1024;
/// HTTP/2 flow-control windows. A KeepAlive stream buffers many small messages while earlier ones
/// are processed, which h2 can mistake for an attack: it charges each frame under 256 bytes for the
/// shortfall, and closes the connection once the total reaches half the connection window. That
/// window is therefore large enough for one stream to fill its own window with the smallest valid
/// messages (about 35 bytes).
const STREAM_WINDOW: u32 = 256 * 1024;
const CONNECTION_WINDOW: u32 = 16 * 1024 * 1024;
/// Keeps connections that were opened together, such as after a restart, from closing together.
const AGE_JITTER: f64 = 0.1;

/// Serves a connection until either side closes it or it reaches its maximum age.
pub(in crate::rpc) async fn serve_connection(
    stream: TcpStream,
    state: Arc<ConnectionState>,
    tls: Option<Tls>,
    middleware: Middleware<Router>,
    settings: ServeSettings,
) {
    let peer = state.peer();
    let shutdown = Arc::new(middleware.shutdown.child());
    let middleware = Middleware {
        shutdown: shutdown.clone(),
        rotation: middleware.rotation.for_new_connection(),
        peer: Some(peer),
        open_streams: QuotaCounter::default(),
        ..middleware
    };
    tokio::select! {
        () = serve_http2(stream, state.clone(), tls, middleware, settings.max_message) => {}
        () = state.slot().lost() => tracing::debug!(%peer, "connection evicted"),
        () = shutdown.cut.cancelled() => tracing::debug!(%peer, "connection forcibly closed"),
        () = close_at_max_age(peer, settings, shutdown.clone()) => {}
    }
}

/// Shuts the connection down gracefully at its maximum age, so that the client reconnects.
async fn close_at_max_age(
    peer: SocketAddr,
    settings: ServeSettings,
    shutdown: Arc<GracefulShutdown>,
) {
    let Some(age) = settings.max_connection_age else {
        return std::future::pending().await;
    };
    tokio::time::sleep(jittered(age)).await;
    tracing::debug!(%peer, "maximum connection age reached");
    let late = || tracing::debug!(%peer, "requests did not finish within the grace period");
    shutdown.within(settings.drain_grace, late).await;
    tracing::debug!(%peer, "connection forcibly closed");
}

fn jittered(age: Duration) -> Duration {
    age.mul_f64(rand::random_range(1.0 - AGE_JITTER..=1.0 + AGE_JITTER))
}

async fn serve_http2(
    stream: TcpStream,
    state: Arc<ConnectionState>,
    tls: Option<Tls>,
    mut middleware: Middleware<Router>,
    max_message: usize,
) {
    let peer = state.peer();
    let drain = middleware.shutdown.drain.clone();
    let rotation = middleware.rotation.clone();
    // Responses are small and latency-sensitive.
    if stream.set_nodelay(true).is_err() {
        return;
    }
    let Some(first) = first_byte(&stream, &drain).await else {
        return;
    };
    let (stream, released) = LingeringStream::new(stream);
    let stream: Stream = match tls {
        Some(tls) if first != PLAIN_TEXT => match tls.accept(stream, &drain).await {
            Ok((stream, certificate)) => {
                middleware.certificate = certificate;
                stream
            }
            Err(error) => {
                if let Some(left_out) = middleware.observer.log_limits().handshakes.admit() {
                    let left_out = (left_out > 0).then_some(left_out);
                    tracing::info!(target: REFUSALS, %peer, %error, left_out, "TLS handshake failed");
                }
                return linger(released).await;
            }
        },
        tls => {
            middleware.tls_missing = tls.is_some();
            Box::new(stream)
        }
    };
    let stream = ThrottledIo::new(stream, state.clone());
    let middleware = Accounting {
        max_header_bytes: middleware.service.max_header_bytes,
        service: middleware,
        state,
        max_message,
    };
    let connection = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .max_concurrent_streams(MAX_STREAMS)
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .max_header_list_size(MAX_HEADER_BYTES)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .serve_connection(TokioIo::new(stream), middleware);
    let mut connection = Box::pin(connection);
    let go_away = async {
        tokio::select! {
            () = drain.cancelled() => {}
            () = rotation.should_reconnect() => {}
        }
    };
    let ended = tokio::select! {
        ended = &mut connection => ended,
        () = go_away => {
            connection.as_mut().graceful_shutdown();
            connection.as_mut().await
        }
    };
    drop(connection);
    match ended {
        Ok(()) => linger(released).await,
        Err(error) => tracing::debug!(%peer, %error, "connection ended"),
    }
}

/// Waits for the first byte without consuming it.
async fn first_byte(stream: &TcpStream, drain: &CancellationToken) -> Option<u8> {
    let mut first = [0];
    let limits = [FIRST_BYTE_TIMEOUT, FIRST_BYTE_DRAIN_TIMEOUT];
    let peeked = drain_aware_timeout(stream.peek(&mut first), limits, drain).await;
    matches!(peeked, Some(Ok(1..))).then_some(first[0])
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn connection_age_has_jitter() {
        let age = Duration::from_secs(100);
        let ages: HashSet<Duration> = (0..1000).map(|_| jittered(age)).collect();
        assert!(ages.len() > 990, "only {} ages", ages.len());
        let range = Duration::from_secs(90)..=Duration::from_secs(110);
        assert!(ages.iter().all(|age| range.contains(age)), "{ages:?}");
        let (min, max) = (ages.iter().min(), ages.iter().max());
        assert!(
            min < Some(&Duration::from_secs(92)) && max > Some(&Duration::from_secs(108)),
            "{min:?} to {max:?}"
        );
    }
}
