//! Serves one connection, from its first byte to its graceful shutdown.

use super::accounting::Accounting;
use super::backpressure::stream_window;
use super::early_rejection::EarlyRejection;
use super::lingering_close::{LingeringStream, linger};
use super::settings::ServeSettings;
use super::state::ConnectionState;
use super::throttled_io::ThrottledIo;
use super::tls::{Stream, Tls};
use crate::coordinator::QuotaCounter;
use crate::rpc::connect::HttpApi;
use crate::rpc::graceful_shutdown::{GracefulShutdown, drain_aware_timeout};
use crate::rpc::handlers::router::Router;
use crate::rpc::middleware::service::Middleware;
use crate::rpc::stall_detector::PING_TIMEOUT;
use claimlock_common::trace::REFUSALS;
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use socket2::{SockRef, TcpKeepalive};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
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
/// The connection's flow-control window, in stream windows. It exceeds [`MAX_STREAMS`], so streams
/// that wait for memory cannot block the others.
///
/// It must also let a KeepAlive stream fill its window with the smallest valid messages (about 35
/// bytes), which h2 can mistake for an attack: it charges each frame under 256 bytes for the
/// shortfall, and closes the connection once the total reaches half the connection window.
const WINDOWS_PER_CONNECTION: u32 = 1024;
/// Longer than the 60 s for which proxies commonly reuse an HTTP/1.1 connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long the peer may leave data or TCP keepalive probes unacknowledged.
#[cfg(target_os = "linux")]
const TCP_TIMEOUT: Duration = Duration::from_secs(10);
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
        backlog: Arc::default(),
        ..middleware
    };
    tokio::select! {
        () = serve_http(stream, state.clone(), tls, middleware, settings.max_message, settings.http_api) => {}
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

async fn serve_http(
    stream: TcpStream,
    state: Arc<ConnectionState>,
    tls: Option<Tls>,
    mut middleware: Middleware<Router>,
    max_message: usize,
    http_api: bool,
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
    if let Err(error) = detect_dead_peer(&stream) {
        tracing::debug!(%peer, %error, "failed to enable TCP keepalive");
    }
    let (stream, released) = LingeringStream::new(stream, middleware.backlog.clone());
    let stream: Stream = match tls {
        // Plaintext starts with a method, and a TLS handshake with the byte 22.
        Some(tls) if !first.is_ascii_uppercase() => match tls.accept(stream, &drain).await {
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
    let mut stream = ThrottledIo::new(stream, state.clone());
    let limits = [FIRST_BYTE_TIMEOUT, FIRST_BYTE_DRAIN_TIMEOUT];
    let Some(Ok(is_http2)) = drain_aware_timeout(stream.is_http2(), limits, &drain).await else {
        return;
    };
    let window = stream_window(state.limits.memory.max);
    let api = HttpApi {
        is_enabled: http_api,
        memory: state.clone(),
        service: Accounting {
            max_header_bytes: middleware.service.max_header_bytes,
            max_body_bytes: middleware.service.max_body_bytes,
            service: middleware,
            state,
            max_message,
        },
    };
    let service = EarlyRejection(api);
    let go_away = async {
        tokio::select! {
            () = drain.cancelled() => {}
            () = rotation.should_reconnect() => {}
        }
    };
    // hyper-util's `auto` builder would drop a connection that is accepted during a drain.
    let ended = if is_http2 {
        let connection = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .max_concurrent_streams(MAX_STREAMS)
            .max_pending_accept_reset_streams(MAX_STREAMS as usize)
            .max_header_list_size(MAX_HEADER_BYTES)
            .initial_stream_window_size(window)
            .initial_connection_window_size(window * WINDOWS_PER_CONNECTION)
            .serve_connection(TokioIo::new(stream), service);
        Box::pin(drive(
            connection,
            go_away,
            http2::Connection::graceful_shutdown,
        ))
        .await
    } else {
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .max_buf_size(MAX_HEADER_BYTES as usize)
            // Otherwise a disconnect would not cancel a wait.
            .half_close(false)
            // Otherwise a response could be copied out of its memory reservation.
            .writev(true)
            .serve_connection(TokioIo::new(stream), service);
        Box::pin(drive(
            connection,
            go_away,
            http1::Connection::graceful_shutdown,
        ))
        .await
    };
    match ended {
        // hyper responds to a request that it cannot parse.
        Err(error) if !error.is_parse() => tracing::debug!(%peer, %error, "connection ended"),
        _ => linger(released).await,
    }
}

/// Runs a connection to its end, and starts its graceful shutdown at `go_away`.
async fn drive<C: Future>(
    connection: C,
    go_away: impl Future<Output = ()>,
    shut_down: fn(Pin<&mut C>),
) -> C::Output {
    let mut connection = pin!(connection);
    tokio::select! {
        // An HTTP/1.1 connection that has not read its request yet would close at once.
        biased;
        ended = &mut connection => return ended,
        () = go_away => shut_down(connection.as_mut()),
    }
    connection.await
}

/// HTTP/1.1 has no pings to detect a waiter whose machine has failed, or a client that never reads.
/// On HTTP/2, a ping times out first.
fn detect_dead_peer(stream: &TcpStream) -> std::io::Result<()> {
    let socket = SockRef::from(stream);
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(TCP_TIMEOUT))?;
    let probes = TcpKeepalive::new().with_time(PING_INTERVAL + PING_TIMEOUT);
    socket.set_tcp_keepalive(&probes.with_interval(Duration::from_secs(1)))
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
