//! Accepts HTTP/1.1 connections, up to a limit, and closes them gracefully.

use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::reporter::Reporter;

/// Further connections wait in the kernel's backlog.
const MAX_CONNECTIONS: u32 = 10_000;
/// Bounds the request head, and the buffers of a connection.
pub(super) const MAX_BUFFER: usize = 64 << 10;
/// Includes idle time, so it exceeds the 60 s for which load balancers commonly keep connections.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(90);
/// Frees the buffers of a caller that has vanished or stopped reading.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The caller's connection, found in each request's extensions. It counts as open until every
/// reference is dropped.
pub(super) struct Peer {
    pub(super) ip: IpAddr,
    _slot: OwnedSemaphorePermit,
}

#[derive(Clone)]
pub(super) struct Listener {
    slots: Arc<Semaphore>,
    pub(super) reporter: Arc<Reporter>,
}

impl Default for Listener {
    fn default() -> Self {
        Self {
            slots: Arc::new(Semaphore::new(MAX_CONNECTIONS as usize)),
            reporter: Arc::default(),
        }
    }
}

impl Listener {
    /// Accepts connections until `stop` is cancelled. Open ones then close after their response.
    pub(super) async fn serve<F>(
        &self,
        socket: TcpListener,
        stop: CancellationToken,
        handler: impl Fn(Request<Incoming>) -> F + Clone + Send + Unpin + 'static,
    ) where
        F: Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
    {
        let accepting = async {
            loop {
                let (stream, address) = match socket.accept().await {
                    Ok(accepted) => accepted,
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept a connection");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                        continue;
                    }
                };
                let slot = self.slots.clone().acquire_owned().await;
                let peer = Arc::new(Peer {
                    ip: address.ip().to_canonical(),
                    _slot: slot.expect("the semaphore is never closed"),
                });
                tokio::spawn(connection(
                    stream,
                    peer,
                    stop.child_token(),
                    self.reporter.clone(),
                    handler.clone(),
                ));
            }
        };
        stop.run_until_cancelled(accepting).await;
    }

    pub(super) fn connections(&self) -> usize {
        MAX_CONNECTIONS as usize - self.slots.available_permits()
    }

    /// Waits until no connection is open.
    pub(super) async fn closed(&self) {
        // Acquiring every slot would make them count as connections meanwhile.
        while self.connections() > 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

async fn connection<F>(
    stream: TcpStream,
    peer: Arc<Peer>,
    stop: CancellationToken,
    reporter: Arc<Reporter>,
    handler: impl Fn(Request<Incoming>) -> F + Unpin,
) where
    F: Future<Output = Result<Response<Body>, Infallible>>,
{
    // These fail only if the connection is already closed.
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(STALL_TIMEOUT));
    #[cfg(target_os = "linux")]
    let _ = SockRef::from(&stream).set_tcp_user_timeout(Some(STALL_TIMEOUT));
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(peer.clone());
        handler(request)
    });
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .max_buf_size(MAX_BUFFER)
        .serve_connection(TokioIo::new(stream), service);
    let mut serving = serving.with_upgrades();
    match stop.run_until_cancelled(&mut serving).await {
        None => {
            Pin::new(&mut serving).graceful_shutdown();
            return drop(serving.await);
        }
        Some(Ok(())) => {}
        Some(Err(error)) if error.is_parse() => {
            reporter.report("request-malformed", Some(&error.to_string()));
        }
        Some(Err(_)) => return,
    }
    if let Some(parts) = serving.into_parts() {
        let lingering = timeout(LINGER_TIMEOUT, linger(parts.io.into_inner()));
        stop.run_until_cancelled(lingering).await;
    }
}

/// Discards the rest of a refused upload. Closing at once would reset the connection before the
/// caller has read the response (RFC 9112, section 9.6).
async fn linger(mut stream: TcpStream) {
    let _ = stream.shutdown().await;
    let mut discarded = vec![0; 16 << 10];
    while let Ok(Ok(1..)) = timeout(LINGER_IDLE_TIMEOUT, stream.read(&mut discarded)).await {}
}

/// Each connection needs a second descriptor for the upstream, and briefly a third for sock_diag.
pub(crate) fn raise_file_limit() {
    let needed = u64::from(3 * MAX_CONNECTIONS + 512);
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, needed.min(hard).max(soft), hard);
    }
}
