//! TCP and Unix connections to the upstream.

use std::io::{self, ErrorKind, IoSlice};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use futures_util::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{sleep, timeout};
use tokio_util::either::Either;
use tower::ServiceExt as _;

use super::backlog;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// What TCP sends without waiting for an acknowledgement.
const INITIAL_WINDOW: usize = 12_000;

#[derive(Clone)]
pub(super) struct Connector {
    pub(super) unix: Option<Arc<Path>>,
    /// Whether each connection carries only one request.
    pub(super) single_use: bool,
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Socket>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, origin: Uri) -> Self::Future {
        let Self { unix, single_use } = self.clone();
        Box::pin(async move {
            let stream = if let Some(path) = unix {
                Either::Right(timeout(CONNECT_TIMEOUT, connect_unix(&path)).await??)
            } else {
                let mut tcp = HttpConnector::new();
                tcp.enforce_http(false);
                tcp.set_nodelay(true);
                tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
                Either::Left(tcp.oneshot(origin).await?.into_inner())
            };
            match &stream {
                _ if !single_use => {}
                Either::Left(tcp) => backlog::accepted(tcp.into()).await?,
                Either::Right(unix) => backlog::accepted(unix.into()).await?,
            }
            Ok(TokioIo::new(Socket {
                stream,
                single_use,
                written: 0,
                is_reset: false,
            }))
        })
    }
}

async fn connect_unix(path: &Path) -> Result<UnixStream, String> {
    loop {
        match UnixStream::connect(path).await {
            // Unlike TCP, a Unix socket fails at once if the listener's backlog is full.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                sleep(Duration::from_millis(10)).await
            }
            result => {
                return result
                    .map_err(|error| format!("cannot connect to {}: {error}", path.display()));
            }
        }
    }
}

/// Discards writes after the upstream has closed the connection, so that hyper still reads the
/// response with which it refused an upload (RFC 9112, section 9.5).
pub(super) struct Socket {
    stream: Either<TcpStream, UnixStream>,
    single_use: bool,
    written: usize,
    /// The kernel reports a reset only once, and it must not look like the end of a response.
    is_reset: bool,
}

impl Connection for Socket {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        match self.is_reset && buffer.remaining() == before {
            true => Poll::Ready(Err(ErrorKind::ConnectionReset.into())),
            false => Poll::Ready(Ok(())),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let stream = Pin::new(&mut self.stream);
        let result = match slices {
            // send(2) is cheaper than writev(2).
            [only] => stream.poll_write(context, only),
            _ => stream.poll_write_vectored(context, slices),
        };
        let written = match ready!(result) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::BrokenPipe | ErrorKind::ConnectionReset
                ) =>
            {
                self.is_reset |= error.kind() == ErrorKind::ConnectionReset;
                slices.iter().map(|slice| slice.len()).sum()
            }
            result => result?,
        };
        self.written = self.written.saturating_add(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A reset after the FIN skips TIME_WAIT, which would use up the local ports at about 470
        // requests per second. It also discards unsent data, of which a small request has none.
        if let Either::Left(tcp) = &self.stream
            && self.single_use
            && self.written <= INITIAL_WINDOW
        {
            let _ = SockRef::from(tcp).set_linger(Some(Duration::ZERO));
        }
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
