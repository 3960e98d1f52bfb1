//! Throttles reads from a connection, detects its HTTP version, and limits the time to the HTTP/2
//! preface or the first HTTP/1 request.

use super::state::ConnectionState;
use crate::rpc::backlog::MARK_INTERVAL;
use crate::rpc::pacing::{self, Turn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// Length of the HTTP/2 client preface. After it, pings detect an unresponsive peer.
const PREFACE_BYTES: usize = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".len();
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum read size for a connection with little credit: about ten requests. After reading this
/// much, any connection yields to its requests, so that wasted ones are detected early.
const READ_CHUNK: usize = 2048;
const MAX_READ_AHEAD: usize = 32 * 1024;
/// Reads are [paced](pacing) after this many requests.
const PACED_ARRIVALS: u32 = 32;
/// Paused connections wake at most this often in total, however many there are.
const WAKE_SPACING: Duration = Duration::from_micros(100);

/// A stream over a socket whose [backlog](crate::rpc::backlog) is measured.
pub(in crate::rpc) trait MarkBacklog {
    /// Notes how much the socket holds now.
    fn mark_backlog(&self);
}

/// A stream whose reads are throttled according to the connection's credit.
#[derive(Debug)]
pub(in crate::rpc) struct ThrottledIo<T> {
    stream: T,
    state: Arc<ConnectionState>,
    /// Bytes that were read ahead, to detect the version or a disconnect.
    unread: Vec<u8>,
    is_http1: bool,
    /// Whether hyper is waiting for a read.
    is_reading: bool,
    preface: Option<Preface>,
    pause: Option<Pause>,
    should_yield: bool,
    /// Whether the last read returned at least [`READ_CHUNK`] bytes.
    was_large: bool,
    turn: Option<Turn>,
}

#[derive(Debug)]
struct Preface {
    remaining: usize,
    timer: Pin<Box<Sleep>>,
}

/// A delay of the next read. The connection wakes during it, to note when requests arrive.
#[derive(Debug)]
struct Pause {
    until: Instant,
    timer: Pin<Box<Sleep>>,
    /// Its reference count is about the number of paused connections.
    paused: Arc<()>,
}

impl Pause {
    fn poll(&mut self, cx: &mut Context<'_>, stream: &impl MarkBacklog) -> Poll<()> {
        while self.timer.deadline() < self.until {
            ready!(self.timer.as_mut().poll(cx));
            stream.mark_backlog();
            let paused = Arc::strong_count(&self.paused) as u32;
            let next = Instant::now() + MARK_INTERVAL.max(WAKE_SPACING * paused);
            self.timer.as_mut().reset(next.min(self.until));
        }
        self.timer.as_mut().poll(cx)
    }
}

impl<T: AsyncRead + MarkBacklog + Unpin> ThrottledIo<T> {
    pub(in crate::rpc) fn new(stream: T, state: Arc<ConnectionState>) -> Self {
        Self {
            stream,
            state,
            unread: Vec::new(),
            is_http1: false,
            is_reading: false,
            preface: Some(Preface {
                remaining: PREFACE_BYTES,
                timer: Box::pin(tokio::time::sleep(PREFACE_TIMEOUT)),
            }),
            pause: None,
            should_yield: false,
            was_large: false,
            turn: None,
        }
    }

    /// Reads the first bytes, which the next read returns again. Clients of both versions may omit ALPN.
    pub(super) async fn is_http2(&mut self) -> io::Result<bool> {
        self.unread = vec![0; b"PRI".len()];
        self.stream.read_exact(&mut self.unread).await?;
        self.record_read(self.unread.len());
        self.is_http1 = self.unread != b"PRI";
        if let Some(preface) = self.preface.as_mut().filter(|_| self.is_http1) {
            preface.remaining = usize::MAX;
        }
        Ok(!self.is_http1)
    }

    /// hyper stops reading when bytes follow an HTTP/1.1 request, such as a stray CRLF. It would then
    /// miss a disconnect, and deliver a grant to a closed socket. It does flush on every poll.
    fn check_disconnect(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if !self.is_http1 || self.is_reading || self.state.throttled_until().is_some() {
            return Ok(());
        }
        let mut bytes = [0; READ_CHUNK];
        while self.unread.len() < MAX_READ_AHEAD
            && let mut chunk = ReadBuf::new(&mut bytes)
            && Pin::new(&mut self.stream)
                .poll_read(cx, &mut chunk)?
                .is_ready()
        {
            if chunk.filled().is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.unread.extend_from_slice(chunk.filled());
            self.record_read(chunk.filled().len());
        }
        Ok(())
    }

    /// Ready when reading is allowed. One read follows every delay, even if the address is still
    /// over its limit.
    fn poll_delay(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.pause.is_none() {
            let Some(until) = self.state.throttled_until() else {
                return Poll::Ready(());
            };
            self.stream.mark_backlog();
            let (until, first_wake) = (Instant::from(until), Instant::now() + MARK_INTERVAL);
            self.pause = Some(Pause {
                until,
                timer: Box::pin(tokio::time::sleep_until(first_wake.min(until))),
                paused: self.state.count_as_paused(),
            });
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.poll(cx, &self.stream));
        }
        self.pause = None;
        Poll::Ready(())
    }

    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let arrivals = &self.state.arrivals;
        // hyper reads again after each request that it starts, before the others are counted.
        let max = if self.was_large || pacing::is_congested() {
            1
        } else {
            PACED_ARRIVALS
        };
        if self.turn.is_none() && arrivals.load(Ordering::Relaxed) >= max {
            arrivals.store(0, Ordering::Relaxed);
            self.turn = Some(pacing::next_read());
        }
        if let Some(turn) = &mut self.turn {
            let _ = ready!(Pin::new(turn).poll(cx));
        }
        self.turn = None;
        Poll::Ready(())
    }

    fn record_read(&mut self, bytes: usize) {
        self.state.record_received(bytes as u64);
        if let Some(preface) = &mut self.preface {
            preface.remaining = preface.remaining.saturating_sub(bytes);
            if preface.remaining == 0 {
                self.preface = None;
            }
        }
    }
}

impl<T: AsyncRead + MarkBacklog + Unpin> AsyncRead for ThrottledIo<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        this.is_reading = this.unread.is_empty();
        if !this.is_reading {
            let count = this.unread.len().min(buf.remaining());
            buf.put_slice(this.unread.drain(..count).as_slice());
            return Poll::Ready(Ok(()));
        }
        if this.preface.is_some() && this.state.arrivals.load(Ordering::Relaxed) > 0 {
            this.preface = None;
        }
        let before = buf.filled().len();
        let is_trusted = this.state.is_trusted();
        if std::mem::take(&mut this.should_yield) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(this.poll_turn(cx));
        ready!(this.poll_delay(cx));
        let read = if is_trusted {
            Pin::new(&mut this.stream).poll_read(cx, buf)
        } else {
            let mut bytes = [0; READ_CHUNK];
            let mut chunk = ReadBuf::new(&mut bytes[..buf.remaining().min(READ_CHUNK)]);
            let read = Pin::new(&mut this.stream).poll_read(cx, &mut chunk);
            buf.put_slice(chunk.filled());
            read
        };
        if read.is_pending()
            && let Some(preface) = &mut this.preface
        {
            ready!(preface.timer.as_mut().poll(cx));
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let received = buf.filled().len() - before;
        this.is_reading = read.is_pending();
        this.was_large = received >= READ_CHUNK;
        this.should_yield = this.was_large;
        this.record_read(received);
        read
    }
}

impl<T: AsyncRead + AsyncWrite + MarkBacklog + Unpin> AsyncWrite for ThrottledIo<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        Poll::Ready(self.check_disconnect(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::super::connection_limit::ConnectionLimiter;
    use super::super::state::SharedLimits;
    use super::*;
    use tokio::io::AsyncWriteExt as _;

    const SHORT: Duration = Duration::from_millis(100);

    impl MarkBacklog for tokio::io::DuplexStream {
        fn mark_backlog(&self) {}
    }

    fn test_connection() -> Arc<ConnectionState> {
        let slot = ConnectionLimiter::new(1).take().expect("there is one");
        SharedLimits::new(0).register_test_peer(slot)
    }

    #[tokio::test(start_paused = true)]
    async fn unfinished_preface_closes_the_connection() {
        for (sent, is_late) in [(PREFACE_BYTES - 1, true), (PREFACE_BYTES, false)] {
            let (service, mut peer) = tokio::io::duplex(100);
            let mut throttled = ThrottledIo::new(service, test_connection());
            let preface = throttled.preface.as_mut().expect("it is to come");
            preface.timer = Box::pin(tokio::time::sleep(SHORT));
            peer.write_all(&vec![b'x'; sent]).await.expect("room");
            let mut read = vec![0; sent];
            throttled.read_exact(&mut read).await.expect("it is there");
            let next = tokio::time::timeout(5 * SHORT, throttled.read_u8()).await;
            assert_eq!(next.is_ok(), is_late, "{sent} bytes: {next:?}");
        }
    }

    #[tokio::test]
    async fn only_wasteful_peers_are_throttled() {
        const SENT: usize = 10 * READ_CHUNK;
        for is_trusted in [false, true] {
            let (service, mut peer) = tokio::io::duplex(SENT);
            peer.write_all(&[b'x'; SENT]).await.expect("room");
            let state = test_connection();
            let mut throttled = ThrottledIo::new(service, state.clone());
            state.record_wasted(230);
            if is_trusted {
                (0..super::super::state::TRUSTED_CREDIT).for_each(|_| state.record_served());
            }
            let mut read = vec![0; SENT];
            let mut reading = std::pin::pin!(throttled.read(&mut read));
            // An unthrottled read completes on the first poll, regardless of machine speed.
            let at_once = tokio::time::timeout(Duration::ZERO, &mut reading).await;
            let was_delayed = at_once.is_err();
            let first = match at_once {
                Ok(first) => first,
                Err(_) => reading.await,
            };
            let first = first.expect("it is there");
            let expected = if is_trusted {
                (SENT, false)
            } else {
                (READ_CHUNK, true)
            };
            assert_eq!((first, was_delayed), expected);
        }
    }
}
