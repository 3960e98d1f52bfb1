//! The protobuf codec, with buffers sized for Claimlock's messages.

use prost::Message;
use std::marker::PhantomData;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

/// Most messages fit, and a buffer grows for those that do not. tonic's default of 8 KiB per
/// direction would be half of all memory that a call allocates.
const INITIAL_BUFFER_BYTES: usize = 512;
/// How many bytes of a stream's messages are sent together; tonic's default.
const YIELD_THRESHOLD_BYTES: usize = 32 * 1024;

#[derive(Default)]
pub(crate) struct SmallBufferCodec<E, D>(PhantomData<(E, D)>);

fn buffers() -> BufferSettings {
    BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
}

impl<E: Message + 'static, D: Message + Default + 'static> Codec for SmallBufferCodec<E, D> {
    type Encode = E;
    type Decode = D;
    type Encoder = ProstEncoder<E>;
    type Decoder = ProstDecoder<D>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<E, D>::raw_encoder(buffers())
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<E, D>::raw_decoder(buffers())
    }
}
