//! Accepts HTTP/1.1 connections, up to a limit, and closes them gracefully.

use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::pin;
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
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

/// Further connections wait in the kernel's backlog.
const MAX_CONNECTIONS: u32 = 10_000;
/// Bounds the request head, and the buffers of a connection.
pub(super) const MAX_BUFFER: usize = 64 << 10;
/// Includes idle time, so it exceeds the 60 s for which load balancers commonly keep connections.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(90);
/// Frees the buffers of a caller that has vanished or stopped reading.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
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
}

impl Default for Listener {
    fn default() -> Self {
        Self {
            slots: Arc::new(Semaphore::new(MAX_CONNECTIONS as usize)),
        }
    }
}

impl Listener {
    /// Accepts connections until `stop` is cancelled. Open ones then close after their response.
    pub(super) async fn serve<F>(
        &self,
        socket: TcpListener,
        stop: CancellationToken,
        handler: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    ) where
        F: Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
    {
        let accepting = async {
            loop {
                let (stream, address) = match socket.accept().await {
                    Ok(accepted) => accepted,
                    Err(error) => {
                        tracing::warn!(target: "claimlock::cli::gateway::listener", %error, "failed to accept a connection");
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
    handler: impl Fn(Request<Incoming>) -> F,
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
    let mut serving = pin!(serving.with_upgrades());
    // An error means that the caller disconnected or sent a malformed request.
    if stop.run_until_cancelled(serving.as_mut()).await.is_none() {
        serving.as_mut().graceful_shutdown();
        let _ = serving.await;
    }
}

/// Each connection needs a second descriptor for the upstream.
pub(crate) fn raise_file_limit() {
    let needed = u64::from(2 * MAX_CONNECTIONS + 512);
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, needed.min(hard).max(soft), hard);
    }
}
