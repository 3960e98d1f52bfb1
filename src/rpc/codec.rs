//! The protobuf codec, with buffers sized for Claimlock's messages.

use bytes::Buf;
use futures_util::stream::{BoxStream, StreamExt as _};
use http_body_util::BodyExt as _;
use prost::Message;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex};
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic::{Request, Status};
use tonic_prost::{ProstCodec, ProstEncoder};

/// The gRPC message prefix: compression flag and length.
pub(super) const PREFIX_BYTES: usize = 5;
/// Most messages fit, and a buffer grows for those that do not. tonic's default of 8 KiB per
/// direction would be half of all memory that a call allocates.
const INITIAL_BUFFER_BYTES: usize = 512;
/// How many bytes of a stream's messages are sent together; tonic's default.
const YIELD_THRESHOLD_BYTES: usize = 32 * 1024;
/// How many bytes of unknown or overwritten fields a decoded message may keep allocated.
const MAX_PADDING_BYTES: usize = 1024;

#[derive(Default)]
pub(crate) struct SmallBufferCodec<E, D>(PhantomData<(E, D)>);

fn buffers() -> BufferSettings {
    BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
}

impl<E: Message + 'static, D: Message + Default + 'static> Codec for SmallBufferCodec<E, D> {
    type Encode = E;
    type Decode = D;
    type Encoder = ProstEncoder<E>;
    type Decoder = SmallBufferCodec<(), D>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<E, D>::raw_encoder(buffers())
    }

    fn decoder(&mut self) -> Self::Decoder {
        SmallBufferCodec(PhantomData)
    }
}

impl<D: Message + Default> Decoder for SmallBufferCodec<(), D> {
    type Item = D;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        decode(buffer).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

/// Decodes a message and frees its padding: an overwritten string keeps its capacity, and a `bytes`
/// field keeps the whole buffer.
fn decode<M: Message + Default>(buffer: impl Buf) -> Result<M, Status> {
    let min_bytes = buffer.remaining().saturating_sub(MAX_PADDING_BYTES);
    let message = match M::decode(buffer) {
        Ok(m) if min_bytes > 0 && m.encoded_len() < min_bytes => M::decode(&m.encode_to_vec()[..]),
        result => result,
    };
    message.map_err(|error| Status::internal(error.to_string()))
}

/// Request extension: a stream's body, with one message per frame. It bypasses tonic's decoder,
/// which would keep a buffer the size of the largest message for as long as the stream is open.
pub(super) type StreamBody = Arc<Mutex<tonic::body::Body>>;
pub(super) type Messages<M> = BoxStream<'static, Result<M, Status>>;

pub(super) fn messages<M: Message + Default, T>(request: &Request<T>) -> Messages<M> {
    let body: &StreamBody = request.extensions().get().expect("the router adds it");
    let body = std::mem::take(&mut *body.lock().expect("body mutex poisoned"));
    Box::pin(body.into_data_stream().map(|frame| match frame? {
        frame if frame[0] == 0 => decode(frame.slice(PREFIX_BYTES..)),
        _ => Err(Status::internal("unexpected compression flag")),
    }))
}
