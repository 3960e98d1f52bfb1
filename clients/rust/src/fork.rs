//! Support for a process that forks without executing another program.
//!
//! A child inherits the clients' sockets. While it keeps them open, a server cannot notice that the
//! parent has died, so the parent's `end_on_close` leases remain valid. Call [`lock_sockets`] before
//! the fork. In the child, close what [`Sockets::take`] returns, and neither use nor drop the
//! parent's clients, guards or runtime. A client that has made no call is the exception:
//! [`Client::with_own_connections`](crate::Client::with_own_connections) can copy it.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};

static DESCRIPTORS: Mutex<BTreeSet<i32>> = Mutex::new(BTreeSet::new());

/// The sockets of all clients in this process. None is opened or closed until this is dropped.
#[derive(Debug)]
pub struct Sockets(MutexGuard<'static, BTreeSet<i32>>);

/// Locks the list of sockets.
#[must_use]
pub fn lock_sockets() -> Sockets {
    Sockets(DESCRIPTORS.lock().expect("mutex poisoned"))
}

impl Sockets {
    /// Empties the list, and returns its file descriptors. Call it only in the child.
    #[must_use]
    pub fn take(mut self) -> Vec<i32> {
        Vec::from_iter(std::mem::take(&mut *self.0))
    }
}

/// Keeps a descriptor in the list for exactly as long as its owner, `T`, has it open.
pub(crate) struct Listed<T> {
    owner: Option<T>,
    descriptor: i32,
}

impl<T> Drop for Listed<T> {
    fn drop(&mut self) {
        if let Some(owner) = self.owner.take() {
            let mut sockets = lock_sockets();
            sockets.0.remove(&self.descriptor);
            drop(owner);
        }
    }
}

/// A TCP connection that a forked child can close.
pub(crate) type Socket = Listed<TcpStream>;

impl Socket {
    pub(crate) async fn connect(address: SocketAddr) -> io::Result<Self> {
        let mut connecting = {
            let mut sockets = lock_sockets();
            let socket = match address {
                SocketAddr::V4(_) => TcpSocket::new_v4()?,
                SocketAddr::V6(_) => TcpSocket::new_v6()?,
            };
            socket.set_nodelay(true)?;
            #[cfg(unix)]
            let descriptor = std::os::fd::AsRawFd::as_raw_fd(&socket);
            #[cfg(not(unix))]
            let descriptor = -1;
            sockets.0.insert(descriptor);
            let owner = Some(Box::pin(socket.connect(address)));
            Listed { owner, descriptor }
        };
        std::future::poll_fn(|context| {
            // A failed attempt closes the socket.
            let mut sockets = lock_sockets();
            let attempt = connecting.owner.as_mut().expect("polled after completion");
            let result = std::task::ready!(attempt.as_mut().poll(context));
            connecting.owner = None;
            let descriptor = connecting.descriptor;
            if result.is_err() {
                sockets.0.remove(&descriptor);
            }
            let owner = Some(result?);
            Poll::Ready(Ok(Listed { owner, descriptor }))
        })
        .await
    }

    fn stream(&mut self) -> Pin<&mut TcpStream> {
        Pin::new(self.owner.as_mut().expect("open until dropped"))
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(context)
    }
}
