//! Decides, for every transport, whether a grant stands or is rolled back.
//!
//! A grant travels with the bytes that announce it. It stands as soon as the transport reads any of
//! them, because the client may then receive it. It is rolled back only if they are dropped unread.
//!
//! The lifetime of a response stream or body proves nothing. tonic drops a finished stream before it
//! yields the last frame, and hyper drops a body after a reset even if its last frame was sent.

use crate::coordinator::Grant;
use bytes::{Buf, Bytes};
use http::Response;
use http_body::{Body, Frame, SizeHint};
use std::cell::Cell;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

/// Response extension: the grants that the body's next data frame announces.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingGrants(Arc<Mutex<Vec<Grant>>>);

impl PendingGrants {
    /// Must be called before the grant's message is passed to the encoder.
    pub(super) fn push(&self, grant: Grant) {
        self.0.lock().expect("mutex poisoned").push(grant);
    }

    fn take(&self) -> Vec<Grant> {
        std::mem::take(&mut self.0.lock().expect("mutex poisoned"))
    }
}

/// The outermost response body, which attaches the pending grants to each data frame.
#[derive(Debug)]
pub(super) struct DeliveryBody<B> {
    body: B,
    pending: Option<PendingGrants>,
}

impl<B> DeliveryBody<B> {
    pub(super) fn wrap(mut response: Response<B>) -> Response<Self> {
        let pending = response.extensions_mut().remove();
        response.map(|body| Self { body, pending })
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for DeliveryBody<B> {
    type Data = FrameData;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<FrameData>, B::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        let attach = |bytes| {
            let grants = self.pending.as_ref().map(PendingGrants::take);
            let grants = Cell::new(grants.unwrap_or_default());
            FrameData { bytes, grants }
        };
        frame.map_ok(|frame| frame.map_data(attach))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The bytes of a data frame, and the grants in them.
pub(super) struct FrameData {
    bytes: Bytes,
    grants: Cell<Vec<Grant>>,
}

impl Buf for FrameData {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    /// Every other way to read a `Buf` goes through this method.
    fn chunk(&self) -> &[u8] {
        for grant in self.grants.take() {
            grant.mark_delivered();
        }
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }
}
