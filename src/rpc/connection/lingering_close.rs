//! Lingering close, which keeps the last response from being lost.
//!
//! The kernel resets a closed socket that has unread data or receives more, such as window updates.
//! The peer may then lose data it has not read yet. To avoid this, the server keeps reading until
//! the peer closes its side.

use super::throttled_io::MarkBacklog;
use crate::rpc::backlog::Backlog;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// Long enough for the peer to read the remaining data.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// A TCP stream that is sent back through a channel on drop instead of being closed.
#[derive(Debug)]
pub(super) struct LingeringStream {
    stream: Option<TcpStream>,
    backlog: Arc<Backlog>,
    sender: Option<oneshot::Sender<TcpStream>>,
}

impl LingeringStream {
    /// Returns the wrapper and the receiver to pass to [`linger`].
    pub(super) fn new(
        stream: TcpStream,
        backlog: Arc<Backlog>,
    ) -> (Self, oneshot::Receiver<TcpStream>) {
        let (sender, released) = oneshot::channel();
        let lingering = Self {
            stream: Some(stream),
            backlog,
            sender: Some(sender),
        };
        (lingering, released)
    }

    fn stream(&mut self) -> Pin<&mut TcpStream> {
        Pin::new(
            self.stream
                .as_mut()
                .expect("the stream is taken only on drop"),
        )
    }
}

impl Drop for LingeringStream {
    fn drop(&mut self) {
        if let (Some(stream), Some(sender)) = (self.stream.take(), self.sender.take()) {
            // The receiver may have been dropped.
            let _ = sender.send(stream);
        }
    }
}

/// Shuts down the write side and discards input until the peer closes or the timeout expires.
pub(super) async fn linger(released: oneshot::Receiver<TcpStream>) {
    let read_to_the_end = async {
        let mut unread = [0; 4096];
        if let Ok(mut stream) = released.await {
            let _ = stream.shutdown().await;
            while let Ok(1..) = stream.read(&mut unread).await {}
        }
    };
    let _ = tokio::time::timeout(LINGER_TIMEOUT, read_to_the_end).await;
}

impl MarkBacklog for LingeringStream {
    fn mark_backlog(&self) {
        if let Some(stream) = &self.stream {
            let unread = || rustix::io::ioctl_fionread(stream).unwrap_or(0);
            self.backlog.mark(unread);
        }
    }
}

impl AsyncRead for LingeringStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let space = buf.remaining();
        ready!(self.stream().poll_read(cx, buf))?;
        self.backlog.record_read((space - buf.remaining()) as u64);
        // A shorter read has emptied the socket.
        if buf.remaining() == 0 {
            self.mark_backlog();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for LingeringStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream
            .as_ref()
            .is_some_and(AsyncWrite::is_write_vectored)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(cx)
    }
}
