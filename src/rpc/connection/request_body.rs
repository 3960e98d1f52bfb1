//! A request as it arrives: what it holds meanwhile, and for how long it may.

use super::memory_limit::Held;
use crate::rpc::status;
use http_body::{Body, Frame, SizeHint};
use prost::bytes::Bytes;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Sleep;
use tonic::Status;
use tonic::codegen::StdError;

/// A message has to be whole after this, and a request that has one message at its end.
const WITHIN: Duration = Duration::from_secs(30);
/// What each call is taken to hold anyway.
const SMALL: usize = 8 * 1024;

/// The body of a request. It is dropped once a request of one message has been read.
#[derive(Debug)]
pub(in crate::rpc) struct Arriving<B> {
    body: B,
    held: Held,
    /// What it holds however small it is.
    least: usize,
    /// There is no memory for the call.
    is_full: bool,
    /// It has many messages, and may be silent between them; else all of it is one.
    is_stream: bool,
    bytes: usize,
    message: Message,
    within: Duration,
    too_late: Option<Pin<Box<Sleep>>>,
}

/// How much has come of a message of a stream.
#[derive(Debug, Default)]
struct Message {
    /// Its compression and length, as far as they have come.
    header: [u8; 5],
    header_bytes: usize,
    /// What has come of the rest, and what has not.
    came: usize,
    missing: usize,
}

impl Message {
    /// Whether one came to its end.
    fn take(&mut self, mut bytes: &[u8]) -> bool {
        let mut has_ended = false;
        while !bytes.is_empty() {
            if self.header_bytes < self.header.len() {
                let came = bytes.len().min(self.header.len() - self.header_bytes);
                let (header, rest) = bytes.split_at(came);
                self.header[self.header_bytes..][..came].copy_from_slice(header);
                self.header_bytes += came;
                bytes = rest;
                let [_, length @ ..] = self.header;
                self.missing = u32::from_be_bytes(length) as usize;
            } else {
                let came = bytes.len().min(self.missing);
                self.came += came;
                self.missing -= came;
                bytes = &bytes[came..];
            }
            if self.header_bytes == self.header.len() && self.missing == 0 {
                *self = Self::default();
                has_ended = true;
            }
        }
        has_ended
    }

    fn has_begun(&self) -> bool {
        self.header_bytes > 0
    }
}

impl<B> Arriving<B> {
    pub(super) fn new(body: B, held: Held, is_full: bool, is_stream: bool) -> Self {
        Self {
            body,
            least: held.bytes(),
            held,
            is_full,
            is_stream,
            bytes: 0,
            message: Message::default(),
            within: WITHIN,
            too_late: None,
        }
    }

    fn came(&mut self, data: &[u8]) -> Result<(), Status> {
        self.held.conduct().took_bytes();
        if self.is_stream {
            // The next one may have begun with the same bytes, and has all its time yet.
            if self.message.take(data) {
                self.too_late = None;
            }
            self.bytes = self.message.came;
        } else {
            self.bytes += data.len();
        }
        let more = self.bytes.saturating_sub(SMALL);
        let all = self.least + more;
        self.held.resize(all).map_err(|_| status::overloaded())
    }
}

impl<B> Body for Arriving<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<StdError>,
{
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let this = &mut *self;
        if this.is_full {
            return Poll::Ready(Some(Err(status::overloaded().into())));
        }
        let frame = match Pin::new(&mut this.body).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => frame,
            Poll::Ready(end) => return Poll::Ready(end.map(|ended| ended.map_err(Into::into))),
            Poll::Pending if this.is_stream && !this.message.has_begun() => return Poll::Pending,
            Poll::Pending => {
                let within = this.within;
                let too_late = this
                    .too_late
                    .get_or_insert_with(|| Box::pin(tokio::time::sleep(within)));
                ready!(too_late.as_mut().poll(cx));
                return Poll::Ready(Some(Err(status::arrives_too_slowly().into())));
            }
        };
        let came = frame.data_ref().map_or(Ok(()), |data| this.came(data));
        Poll::Ready(Some(came.map(|()| frame).map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        !self.is_full && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::super::connection_limit::Places;
    use super::super::memory_limit::Share;
    use super::super::state::Guard;
    use super::*;
    use std::convert::Infallible;

    /// Bytes, and no end.
    struct Endless(Option<Bytes>);

    impl Body for Endless {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            match self.0.take() {
                Some(bytes) => Poll::Ready(Some(Ok(Frame::data(bytes)))),
                None => Poll::Pending,
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_or_a_message_that_does_not_come_to_its_end_is_given_up() {
        const SHORT: Duration = Duration::from_millis(100);
        const WHOLE: &[u8] = &[0, 0, 0, 0, 1, 7];
        for (came, is_stream, is_late) in [
            (&b""[..], false, true),
            (WHOLE, false, true),
            (b"", true, false),
            (WHOLE, true, false),
            (&WHOLE[..5], true, true),
        ] {
            let place = Places::new(1).take().expect("there is one");
            let held = Held::nothing(Guard::new(0).watch_somebody(place), Share::WhatIsLeft);
            let body = Endless(Some(Bytes::from_static(came)));
            let mut arriving = Arriving::new(body, held, false, is_stream);
            arriving.within = SHORT;
            let mut next = async || {
                let next = std::future::poll_fn(|cx| Pin::new(&mut arriving).poll_frame(cx));
                tokio::time::timeout(5 * SHORT, next).await
            };
            assert!(matches!(next().await, Ok(Some(Ok(_)))));
            let ended = next().await;
            assert_eq!(ended.is_ok(), is_late, "{came:?}, {is_stream}");
            assert!(ended.is_err() || matches!(ended, Ok(Some(Err(_)))));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_on_which_each_message_begins_with_the_end_of_another_is_not_too_slow() {
        let place = Places::new(1).take().expect("there is one");
        let held = Held::nothing(Guard::new(0).watch_somebody(place), Share::WhatIsLeft);
        let begins = Endless(Some(Bytes::from_static(&[0, 0, 0, 0, 2, 7])));
        let mut arriving = Arriving::new(begins, held, false, true);
        let next = async |arriving: &mut Arriving<Endless>| {
            let next = std::future::poll_fn(|cx| Pin::new(&mut *arriving).poll_frame(cx));
            tokio::time::timeout(Duration::ZERO, next).await
        };
        assert!(matches!(next(&mut arriving).await, Ok(Some(Ok(_)))));
        assert!(next(&mut arriving).await.is_err());
        assert!(arriving.too_late.is_some());
        arriving.body = Endless(Some(Bytes::from_static(&[7, 0, 0, 0, 0, 2, 7])));
        assert!(matches!(next(&mut arriving).await, Ok(Some(Ok(_)))));
        assert!(arriving.message.has_begun() && arriving.too_late.is_none());
    }

    #[test]
    fn a_message_has_begun_until_its_last_byte_however_it_is_cut() {
        let stream = [
            &[0, 0, 0, 0, 3][..],
            b"abc",
            &[0, 0, 0, 0, 0],
            &[1, 0, 0, 1, 0],
            &[7; 256],
        ];
        let ends: Vec<usize> = vec![0, 8, 13, 274];
        let stream = stream.concat();
        for size in 1..=stream.len() {
            let (mut message, mut at) = (Message::default(), 0);
            for piece in stream.chunks(size) {
                message.take(piece);
                at += piece.len();
                assert_eq!(message.has_begun(), !ends.contains(&at), "{size}: {at}");
            }
        }
    }
}
