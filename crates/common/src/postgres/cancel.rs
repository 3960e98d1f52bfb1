//! Sends cancel requests like libpq, which leaves it to the server to close the connection. The
//! driver closes it first, and that crashes PgBouncer 1.18.

use super::tls::Tls;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::config::Host;
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};
use tokio_postgres::{CancelToken, Config};

/// Longer than PgBouncer's own limit for forwarding a cancel request.
const TIMEOUT: Duration = Duration::from_secs(15);

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Sends cancel requests to the server of one connection.
#[derive(Clone)]
pub struct Canceller {
    /// Has one host and, unless that is a Unix socket, its address.
    pub(super) config: Arc<Config>,
    /// Ignored if the connection is in plaintext.
    pub(super) tls: Tls,
}

impl Canceller {
    /// Cancels a statement in the background.
    pub fn spawn(&self, token: CancelToken) {
        let canceller = self.clone();
        tokio::spawn(async move {
            if let Ok(Err(error)) = tokio::time::timeout(TIMEOUT, canceller.send(&token)).await {
                tracing::debug!(%error, "cannot cancel statement");
            }
        });
    }

    async fn send(&self, token: &CancelToken) -> Result {
        let port = self.config.get_ports()[0];
        match &self.config.get_hosts()[0] {
            Host::Unix(directory) => {
                let stream = UnixStream::connect(directory.join(format!(".s.PGSQL.{port}")));
                self.send_on(stream.await?, "localhost", token).await
            }
            Host::Tcp(name) => {
                let stream = TcpStream::connect((self.config.get_hostaddrs()[0], port));
                self.send_on(stream.await?, name, token).await
            }
        }
    }

    /// `name` is the name that the server's certificate must have.
    async fn send_on<S>(&self, stream: S, name: &str, token: &CancelToken) -> Result
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let tls = MakeTlsConnect::<PassiveClose<S>>::make_tls_connect(&mut self.tls.clone(), name)?;
        let (stream, tls) = (PassiveClose(stream), PassiveClose(tls));
        Ok(token.cancel_query_raw(stream, tls).await?)
    }
}

/// A stream whose shutdown waits for the peer to close it, or a TLS connector that returns one.
struct PassiveClose<T>(T);

impl<S: AsyncRead + Unpin> AsyncRead for PassiveClose<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for PassiveClose<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    /// A cancel request has no response, so any result of a read means that it was handled.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_read(cx, &mut ReadBuf::new(&mut [0]))
            .map(|_| Ok(()))
    }
}

impl<S: TlsStream + Unpin> TlsStream for PassiveClose<S> {
    fn channel_binding(&self) -> ChannelBinding {
        self.0.channel_binding()
    }
}

impl<S, T> TlsConnect<S> for PassiveClose<T>
where
    T: TlsConnect<S, Future: Send + 'static, Stream: 'static, Error: 'static>,
{
    type Stream = PassiveClose<T::Stream>;
    type Error = T::Error;
    type Future = BoxFuture<'static, std::result::Result<Self::Stream, T::Error>>;

    fn connect(self, stream: S) -> Self::Future {
        self.0.connect(stream).map_ok(PassiveClose).boxed()
    }
}
