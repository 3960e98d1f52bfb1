//! The bytes of a connection: when they have to come, and how fast they are read.

use super::state::Conduct;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// What each HTTP/2 connection begins with. From there on its peer has to answer pings.
const GREETING_BYTES: usize = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".len();
const GREETING_WITHIN: Duration = Duration::from_secs(10);
/// What is read at once from a peer of which little good is known, some ten calls. Wherever there is as much, calls have their turn
/// before more is read: so it is known in time if nothing comes of them.
const SIP: usize = 2048;

/// Reads as fast as the peer deserves it.
#[derive(Debug)]
pub(in crate::rpc) struct Watched<T> {
    stream: T,
    conduct: Arc<Conduct>,
    greeting: Option<Greeting>,
    rest: Option<Pin<Box<Sleep>>>,
    had_a_sip: bool,
}

#[derive(Debug)]
struct Greeting {
    missing: usize,
    too_late: Pin<Box<Sleep>>,
}

impl<T> Watched<T> {
    pub(in crate::rpc) fn new(stream: T, conduct: Arc<Conduct>) -> Self {
        Self {
            stream,
            conduct,
            greeting: Some(Greeting {
                missing: GREETING_BYTES,
                too_late: Box::pin(tokio::time::sleep(GREETING_WITHIN)),
            }),
            rest: None,
            had_a_sip: false,
        }
    }

    /// Ready when there may be read. After each rest there is a sip, however deep in debt the address is by then.
    fn poll_rest(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.rest.is_none() {
            let Some(until) = self.conduct.rests_until() else {
                return Poll::Ready(());
            };
            self.rest = Some(Box::pin(tokio::time::sleep_until(until.into())));
        }
        if let Some(rest) = &mut self.rest {
            ready!(rest.as_mut().poll(cx));
        }
        self.rest = None;
        Poll::Ready(())
    }

    fn came(&mut self, bytes: usize) {
        self.conduct.sent(bytes as u64);
        if let Some(greeting) = &mut self.greeting {
            greeting.missing = greeting.missing.saturating_sub(bytes);
            if greeting.missing == 0 {
                self.greeting = None;
            }
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Watched<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let before = buf.filled().len();
        let is_proven = this.conduct.is_proven();
        if std::mem::take(&mut this.had_a_sip) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(this.poll_rest(cx));
        let read = if is_proven {
            Pin::new(&mut this.stream).poll_read(cx, buf)
        } else {
            let mut bytes = [0; SIP];
            let mut sip = ReadBuf::new(&mut bytes[..buf.remaining().min(SIP)]);
            let read = Pin::new(&mut this.stream).poll_read(cx, &mut sip);
            buf.put_slice(sip.filled());
            read
        };
        if read.is_pending()
            && let Some(greeting) = &mut this.greeting
        {
            ready!(greeting.too_late.as_mut().poll(cx));
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let came = buf.filled().len() - before;
        this.had_a_sip = came >= SIP;
        this.came(came);
        read
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Watched<T> {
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
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::super::connection_limit::Places;
    use super::super::state::Guard;
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    const SHORT: Duration = Duration::from_millis(100);

    fn somebody() -> Arc<Conduct> {
        let place = Places::new(1).take().expect("there is one");
        Guard::new(0).watch_somebody(place)
    }

    #[tokio::test(start_paused = true)]
    async fn a_greeting_that_does_not_come_to_its_end_ends_the_connection() {
        for (said, is_late) in [(GREETING_BYTES - 1, true), (GREETING_BYTES, false)] {
            let (service, mut peer) = tokio::io::duplex(100);
            let mut watched = Watched::new(service, somebody());
            let greeting = watched.greeting.as_mut().expect("it is to come");
            greeting.too_late = Box::pin(tokio::time::sleep(SHORT));
            peer.write_all(&vec![b'x'; said]).await.expect("room");
            let mut read = vec![0; said];
            watched.read_exact(&mut read).await.expect("it is there");
            let next = tokio::time::timeout(5 * SHORT, watched.read_u8()).await;
            assert_eq!(next.is_ok(), is_late, "{said} bytes: {next:?}");
        }
    }

    #[tokio::test]
    async fn a_peer_whose_calls_come_to_nothing_is_read_in_sips_and_one_that_was_answered_is_not() {
        const SENT: usize = 10 * SIP;
        for is_of_use in [false, true] {
            let (service, mut peer) = tokio::io::duplex(SENT);
            peer.write_all(&[b'x'; SENT]).await.expect("room");
            let conduct = somebody();
            let mut watched = Watched::new(service, conduct.clone());
            conduct.came_to_nothing(230);
            if is_of_use {
                (0..super::super::state::MANY).for_each(|_| conduct.was_of_use());
            }
            let mut read = vec![0; SENT];
            let mut reading = std::pin::pin!(watched.read(&mut read));
            // Whoever need not rest is read from at once, however long that takes.
            let at_once = tokio::time::timeout(Duration::ZERO, &mut reading).await;
            let rested = at_once.is_err();
            let first = match at_once {
                Ok(first) => first,
                Err(_) => reading.await,
            };
            let first = first.expect("it is there");
            let expected = if is_of_use {
                (SENT, false)
            } else {
                (SIP, true)
            };
            assert_eq!((first, rested), expected);
        }
    }
}
