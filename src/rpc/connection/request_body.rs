//! Enforces the memory limit and a receive timeout on request bodies, and decompresses or
//! transcodes them.

use super::backpressure::{Progress, UploadGate};
use super::gzip::{Decompressor, Step};
use super::memory_limit::Reservation;
use super::state::Waiting;
use crate::rpc::codec::PREFIX_BYTES;
use crate::rpc::connect::request::Upload;
use crate::rpc::expansion::{HEADER_BYTES, HeaderLimit};
use crate::rpc::status;
use http::StatusCode;
use http_body::{Body, Frame, SizeHint};
use prost::bytes::Bytes;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Sleep;
use tonic::Status;
use tonic::codegen::StdError;

/// Time allowed to receive a whole unary request, or one message of a stream.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Body bytes covered by a request's initial reservation.
const INCLUDED_BYTES: usize = 8 * 1024;

/// A request body with limits. For a unary RPC, it is dropped as soon as the request has been read.
pub(in crate::rpc) struct RequestBody<B> {
    body: B,
    reserved: Reservation,
    /// The initial reservation, held regardless of the body's size.
    base_bytes: usize,
    /// The initial reservation failed.
    is_full: bool,
    /// Streams may be idle between messages.
    is_stream: bool,
    /// The bytes that the decoder holds.
    bytes: usize,
    /// Holds the body of an HTTP call until it is complete.
    pub(super) upload: Option<Box<Upload>>,
    decompressor: Option<Box<Decompressor>>,
    /// Applies to the messages that the decompressor returns.
    pub(super) header_limit: Option<HeaderLimit>,
    pub(super) gate: Option<UploadGate>,
    /// How many bytes the transport accepts while the body is not read.
    pub(super) window: usize,
    /// Covers those bytes during a wait at the gate, and marks the request as waiting.
    window_permit: Option<Waiting>,
    message: MessageProgress,
    timeout: Duration,
    timer: Option<Pin<Box<Sleep>>>,
}

/// Tracks how much of the current stream message has been received.
#[derive(Debug, Default)]
struct MessageProgress {
    /// The gRPC message prefix: compression flag and length.
    header: [u8; 5],
    header_bytes: usize,
    /// Payload bytes received so far.
    received: usize,
    remaining: usize,
}

impl MessageProgress {
    /// Consumes bytes and returns whether they completed a message.
    fn take(&mut self, mut bytes: &[u8]) -> bool {
        let mut has_ended = false;
        while !bytes.is_empty() {
            if self.header_bytes < self.header.len() {
                let received = bytes.len().min(self.header.len() - self.header_bytes);
                let (header, rest) = bytes.split_at(received);
                self.header[self.header_bytes..][..received].copy_from_slice(header);
                self.header_bytes += received;
                bytes = rest;
                let [_, length @ ..] = self.header;
                self.remaining = u32::from_be_bytes(length) as usize;
            } else {
                let received = bytes.len().min(self.remaining);
                self.received += received;
                self.remaining -= received;
                bytes = &bytes[received..];
            }
            if self.header_bytes == self.header.len() && self.remaining == 0 {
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

impl<B> RequestBody<B> {
    pub(super) fn new(body: B, reserved: Reservation, is_full: bool, is_stream: bool) -> Self {
        Self {
            body,
            base_bytes: reserved.bytes(),
            reserved,
            is_full,
            is_stream,
            bytes: 0,
            upload: None,
            decompressor: None,
            header_limit: None,
            gate: None,
            window: 0,
            window_permit: None,
            message: MessageProgress::default(),
            timeout: RECEIVE_TIMEOUT,
            timer: None,
        }
    }

    pub(super) fn with_decompressor(mut self, decompressor: Option<Box<Decompressor>>) -> Self {
        self.decompressor = decompressor;
        self
    }

    fn record_data(&mut self, data: &[u8]) -> Result<(), Status> {
        self.reserved.state().reset_overhead();
        // The same frame may start the next message, which gets a new timeout.
        if self.is_stream && self.message.take(data) {
            self.timer = None;
        }
        match &mut self.decompressor {
            Some(decompressor) => decompressor.push(data),
            None if self.is_stream => self.bytes = self.message.received,
            None => self.bytes += data.len(),
        }
        self.reserve()
    }

    /// Advances the decompressor, and reserves memory for what it holds and returns.
    fn decompress(&mut self) -> Result<Step, Status> {
        let Some(decompressor) = &mut self.decompressor else {
            return Ok(Step::NeedsInput);
        };
        let mut step = decompressor.step()?;
        if self.is_stream {
            // The previous message has been consumed.
            self.bytes = 0;
        }
        if let Step::Message(message) = &mut step {
            self.bytes += message.len();
            if let Some(gate) = self.gate.as_mut().filter(|_| self.is_stream) {
                gate.next_message();
            }
            if let Some(limit) = &self.header_limit {
                let scan = limit.scan(message, PREFIX_BYTES);
                self.bytes += scan.peak * HEADER_BYTES;
                if let Some(reduced) = scan.reduced {
                    *message = reduced.into();
                }
            }
        }
        self.reserve().map(|()| step)
    }

    fn reserve(&mut self) -> Result<(), Status> {
        let uploaded = self.upload.as_deref().map_or(0, Upload::memory);
        let unread = self
            .window_permit
            .as_ref()
            .map_or(0, |waiting| waiting.bytes);
        let held = self.bytes + uploaded + unread + self.decompressor_bytes();
        let all = self.base_bytes + held.saturating_sub(INCLUDED_BYTES);
        self.reserved.resize(all).map_err(|_| status::overloaded())
    }

    fn decompressor_bytes(&self) -> usize {
        self.decompressor.as_deref().map_or(0, Decompressor::memory)
    }
}

impl<B> RequestBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<StdError>,
{
    /// Ready when more of the body may be read or decompressed.
    fn poll_gate(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        let (Some(gate), Some(decompressor)) = (&mut self.gate, &self.decompressor) else {
            return Poll::Ready(Ok(()));
        };
        let progress = match &self.upload {
            Some(upload) => {
                let (held, rest) = (upload.memory(), self.body.size_hint().exact());
                let total = rest.map(|rest| held.saturating_add(rest as usize));
                Progress { held, total }
            }
            None => decompressor.progress(),
        };
        if let Poll::Ready(waited) = gate.poll_open(cx, progress) {
            self.window_permit = None;
            if let Some((timer, waited)) = self.timer.as_mut().zip(waited) {
                let deadline = timer.deadline() + waited;
                timer.as_mut().reset(deadline);
            }
            return Poll::Ready(Ok(()));
        }
        if self.window_permit.is_none() {
            let rest = progress
                .total
                .unwrap_or(usize::MAX)
                .saturating_sub(progress.held);
            let waiting = self.reserved.state().start_waiting(rest.min(self.window));
            self.window_permit = Some(waiting.ok_or_else(status::overloaded)?);
            self.reserve()?;
        }
        Poll::Pending
    }

    /// The next frame in gRPC's format. An HTTP call has empty ones until its upload is complete.
    fn poll_grpc(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        if let Some(upload) = &mut self.upload {
            let announced = self.body.size_hint().lower();
            upload.check_size(announced)?;
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => {
                    upload.push(&frame.into_data().unwrap_or_default());
                    self.reserved.state().reset_overhead();
                    self.reserve()?;
                    return Poll::Ready(Some(Ok(Frame::data(Bytes::new()))));
                }
                None if announced == 0 => {}
                _ => Err(status::http_refusal(
                    StatusCode::BAD_REQUEST,
                    "the body is incomplete",
                ))?,
            }
        }
        match self.upload.take() {
            Some(upload) => Poll::Ready(Some(Ok(Frame::data(upload.finish()?)))),
            None => Pin::new(&mut self.body).poll_frame(cx).map_err(Into::into),
        }
    }
}

impl<B> Body for RequestBody<B>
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
        loop {
            ready!(this.poll_gate(cx))?;
            match this.decompress() {
                Ok(Step::Message(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
                Ok(Step::Unfinished) => {
                    // Let other requests run between steps.
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                Ok(Step::NeedsInput) => {}
                Err(status) => return Poll::Ready(Some(Err(status.into()))),
            }
            let frame = match this.poll_grpc(cx) {
                Poll::Ready(Some(Ok(_))) if this.upload.is_some() => continue,
                Poll::Ready(Some(Ok(frame))) => frame,
                Poll::Ready(None) if this.decompressor_bytes() > 0 => {
                    // The last message is truncated.
                    return Poll::Ready(Some(Err(status::malformed_message("truncated").into())));
                }
                Poll::Ready(end) => return Poll::Ready(end),
                Poll::Pending if this.is_stream && !this.message.has_begun() => {
                    return Poll::Pending;
                }
                Poll::Pending => {
                    if let Some(gate) = &mut this.gate {
                        let contended = &this.reserved.state().contended_bytes;
                        gate.expire_if_slow(cx, contended.load(Ordering::Relaxed));
                    }
                    let timeout = this.timeout;
                    let timer = this
                        .timer
                        .get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
                    ready!(timer.as_mut().poll(cx));
                    return Poll::Ready(Some(Err(status::receive_timeout().into())));
                }
            };
            if let Some(Err(status)) = frame.data_ref().map(|data| this.record_data(data)) {
                return Poll::Ready(Some(Err(status.into())));
            }
            if this.decompressor.is_none() || !frame.is_data() {
                return Poll::Ready(Some(Ok(frame)));
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        !self.is_full
            && self.upload.is_none()
            && self.decompressor_bytes() == 0
            && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match (&self.decompressor, &self.upload) {
            (None, None) => self.body.size_hint(),
            _ => SizeHint::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::connection_limit::ConnectionLimiter;
    use super::super::memory_limit::PoolAccess;
    use super::super::state::SharedLimits;
    use super::*;
    use std::convert::Infallible;

    /// A body that yields its bytes and then stays pending.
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
    async fn unfinished_request_times_out() {
        const SHORT: Duration = Duration::from_millis(100);
        const WHOLE: &[u8] = &[0, 0, 0, 0, 1, 7];
        for (received, is_stream, is_late) in [
            (&b""[..], false, true),
            (WHOLE, false, true),
            (b"", true, false),
            (WHOLE, true, false),
            (&WHOLE[..5], true, true),
        ] {
            let slot = ConnectionLimiter::new(1).take().expect("there is one");
            let reserved = Reservation::empty(
                SharedLimits::new(0).register_test_peer(slot),
                PoolAccess::WithinLimit,
            );
            let body = Endless(Some(Bytes::from_static(received)));
            let mut request_body = RequestBody::new(body, reserved, false, is_stream);
            request_body.timeout = SHORT;
            let mut next = async || {
                let next = std::future::poll_fn(|cx| Pin::new(&mut request_body).poll_frame(cx));
                tokio::time::timeout(5 * SHORT, next).await
            };
            assert!(matches!(next().await, Ok(Some(Ok(_)))));
            let ended = next().await;
            assert_eq!(ended.is_ok(), is_late, "{received:?}, {is_stream}");
            assert!(ended.is_err() || matches!(ended, Ok(Some(Err(_)))));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn back_to_back_messages_do_not_time_out() {
        let slot = ConnectionLimiter::new(1).take().expect("there is one");
        let reserved = Reservation::empty(
            SharedLimits::new(0).register_test_peer(slot),
            PoolAccess::WithinLimit,
        );
        let begins = Endless(Some(Bytes::from_static(&[0, 0, 0, 0, 2, 7])));
        let mut request_body = RequestBody::new(begins, reserved, false, true);
        let next = async |request_body: &mut RequestBody<Endless>| {
            let next = std::future::poll_fn(|cx| Pin::new(&mut *request_body).poll_frame(cx));
            tokio::time::timeout(Duration::ZERO, next).await
        };
        assert!(matches!(next(&mut request_body).await, Ok(Some(Ok(_)))));
        assert!(next(&mut request_body).await.is_err());
        assert!(request_body.timer.is_some());
        request_body.body = Endless(Some(Bytes::from_static(&[7, 0, 0, 0, 0, 2, 7])));
        assert!(matches!(next(&mut request_body).await, Ok(Some(Ok(_)))));
        assert!(request_body.message.has_begun() && request_body.timer.is_none());
    }

    #[test]
    fn partial_message_is_tracked_across_frames() {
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
            let (mut message, mut at) = (MessageProgress::default(), 0);
            for piece in stream.chunks(size) {
                message.take(piece);
                at += piece.len();
                assert_eq!(message.has_begun(), !ends.contains(&at), "{size}: {at}");
            }
        }
    }
}
