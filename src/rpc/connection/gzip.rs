//! Decompresses gzip request messages before tonic decodes them.
//!
//! tonic can do this itself, but in one step and outside the memory limit. A small message can
//! expand a thousandfold, so here it is decompressed in short steps that the caller accounts for.

use super::backpressure::Progress;
use crate::rpc::codec::PREFIX_BYTES;
use crate::rpc::status;
use bytes::{Buf as _, Bytes, BytesMut};
use flate2::write::MultiGzDecoder;
use http::{HeaderMap, HeaderValue};
use std::io::Write as _;
use tonic::Status;

const ENCODING: &str = "grpc-encoding";
const COMPRESSED: u8 = 1;
/// A step passes at most this much input per write, for at most [`STEP_WRITES`] writes. One write
/// produces some tens of kilobytes at most.
const WRITE_BYTES: usize = 4 * 1024;
const STEP_WRITES: usize = 3;
/// The approximate size of a decoder's window, tables and buffer.
const DECODER_BYTES: usize = 80 * 1024;

/// Whether the request names an encoding, so that the response must [`advertise`] the accepted ones.
pub(super) fn has_encoding(request: &HeaderMap) -> bool {
    request.contains_key(ENCODING)
}

pub(super) fn advertise(response: &mut HeaderMap) {
    let accepted = HeaderValue::from_static("gzip,identity");
    response.insert("grpc-accept-encoding", accepted);
}

/// Turns the bytes of a request body into uncompressed messages.
#[derive(Debug)]
pub(super) struct Decompressor {
    /// If false, it only splits the body into messages.
    is_gzip: bool,
    max_message: usize,
    /// Received bytes, starting at a message prefix.
    input: BytesMut,
    /// The rest of the compressed message in progress, and its decoder.
    current: Option<(Bytes, MultiGzDecoder<Vec<u8>>)>,
    /// The whole compressed size of that message.
    current_bytes: usize,
}

/// The result of [`Decompressor::step`].
#[derive(Debug)]
pub(super) enum Step {
    /// One uncompressed message with its prefix.
    Message(Bytes),
    /// The current message needs more steps.
    Unfinished,
    NeedsInput,
}

impl Decompressor {
    /// Takes over a gzip request and removes its encoding header. tonic rejects other encodings.
    pub(super) fn for_request(headers: &mut HeaderMap, max_message: usize) -> Option<Box<Self>> {
        if headers.get(ENCODING)? != "gzip" {
            return None;
        }
        headers.remove(ENCODING);
        Some(Self::new(true, max_message))
    }

    pub(super) fn new(is_gzip: bool, max_message: usize) -> Box<Self> {
        Box::new(Self {
            is_gzip,
            max_message,
            input: BytesMut::new(),
            current: None,
            current_bytes: 0,
        })
    }

    pub(super) fn push(&mut self, data: &[u8]) {
        self.input.extend_from_slice(data);
    }

    /// The bytes held, compressed and decompressed.
    pub(super) fn memory(&self) -> usize {
        let current = self.current.as_ref().map_or(0, |(_, decoder)| {
            self.current_bytes + DECODER_BYTES + decoder.get_ref().len()
        });
        self.input.len() + current
    }

    /// The progress of the current message. A complete gzip message counts as already expanded to
    /// the size in its trailer, so that it can wait for memory without a decoder.
    pub(super) fn progress(&self) -> Progress {
        let (mut held, mut total) = (self.memory(), None);
        if self.current.is_none()
            && let Some((&[flag, length @ ..], rest)) =
                self.input.split_first_chunk::<PREFIX_BYTES>()
        {
            let length = u32::from_be_bytes(length) as usize;
            if length > self.max_message {
                // The next step rejects it.
                total = Some(0);
            } else if !self.is_gzip || flag != COMPRESSED {
                total = Some(length);
            } else if let Some(size) = rest.get(..length).and_then(<[u8]>::last_chunk) {
                held = self.max_message.min(u32::from_le_bytes(*size) as usize);
                total = Some(held);
            }
        }
        Progress { held, total }
    }

    /// Does a bounded amount of work. Each message of a request may be compressed or not.
    pub(super) fn step(&mut self) -> Result<Step, Status> {
        let (mut rest, mut decoder) = match self.current.take() {
            Some(current) => current,
            None => {
                let Some(mut message) = self.next_message()? else {
                    return Ok(Step::NeedsInput);
                };
                if !self.is_gzip || message[0] != COMPRESSED {
                    return Ok(Step::Message(message));
                }
                self.current_bytes = message.len();
                message.advance(PREFIX_BYTES);
                (message, MultiGzDecoder::new(vec![0; PREFIX_BYTES]))
            }
        };
        for _ in 0..STEP_WRITES {
            match decoder.write(&rest[..rest.len().min(WRITE_BYTES)]) {
                Ok(0) if rest.is_empty() => break,
                Ok(0) | Err(_) => return Err(status::invalid_gzip()),
                Ok(consumed) => rest.advance(consumed),
            }
        }
        if !rest.is_empty() {
            self.check_length(decoder.get_ref().len() - PREFIX_BYTES)?;
            self.current = Some((rest, decoder));
            return Ok(Step::Unfinished);
        }
        let mut message = decoder.finish().map_err(|_| status::invalid_gzip())?;
        let length = self.check_length(message.len() - PREFIX_BYTES)?;
        message[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        Ok(Step::Message(message.into()))
    }

    /// Splits off the next message if all of it has been received.
    fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(&[_, length @ ..]) = self.input.first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(length) as usize;
        self.check_length(length)?;
        if self.input.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        let message = self.input.split_to(PREFIX_BYTES + length).freeze();
        if self.input.len() < message.len() {
            // Otherwise an idle stream would keep the allocation of its largest message.
            self.input = BytesMut::from(&self.input[..]);
        }
        Ok(Some(message))
    }

    fn check_length(&self, length: usize) -> Result<u32, Status> {
        let allowed = u32::try_from(length).ok();
        let allowed = allowed.filter(|_| length <= self.max_message);
        allowed.ok_or_else(status::too_large_message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::Compression;
    use flate2::write::GzEncoder;

    const LIMIT: usize = 1024 * 1024;

    fn framed(flag: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).expect("a short payload");
        [&[flag], &length.to_be_bytes()[..], payload].concat()
    }

    fn gzip(payload: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(payload).expect("writes to memory");
        encoder.finish().expect("writes to memory")
    }

    /// Returns the output or the error message, and checks that memory grows in small steps.
    fn decompress(body: &[u8], frame: usize) -> Result<Vec<u8>, String> {
        let mut headers = HeaderMap::new();
        headers.insert(ENCODING, HeaderValue::from_static("gzip"));
        let mut decompressor = Decompressor::for_request(&mut headers, LIMIT).expect("gzip");
        let (mut frames, mut output) = (body.chunks(frame), Vec::new());
        loop {
            let before = decompressor.memory();
            match decompressor
                .step()
                .map_err(|status| status.message().to_owned())?
            {
                Step::Message(message) => output.extend(message),
                Step::Unfinished => assert!(decompressor.memory() < before + LIMIT / 4),
                Step::NeedsInput => match frames.next() {
                    Some(frame) => decompressor.push(frame),
                    None => break,
                },
            }
        }
        assert_eq!(decompressor.memory(), 0);
        Ok(output)
    }

    #[test]
    fn decompresses_across_frames() {
        let random: Vec<u8> = (0..20_000).map(|_| rand::random()).collect();
        let (mut body, mut expected) = (Vec::new(), Vec::new());
        for (flag, payload, plain) in [
            (COMPRESSED, gzip(b"small"), &b"small"[..]),
            (0, b"uncompressed".to_vec(), b"uncompressed"),
            (COMPRESSED, gzip(b""), b""),
            (
                COMPRESSED,
                [gzip(b"two "), gzip(b"members")].concat(),
                b"two members",
            ),
            (COMPRESSED, gzip(&random), &random),
            (COMPRESSED, gzip(&vec![7; LIMIT]), &vec![7; LIMIT]),
        ] {
            body.extend(framed(flag, &payload));
            expected.extend(framed(0, plain));
        }
        for frame in [1, 7, 16_384, body.len()] {
            assert!(
                decompress(&body, frame).as_ref() == Ok(&expected),
                "{frame}"
            );
        }
    }

    #[test]
    fn oversized_and_corrupt_messages_are_rejected() {
        let good = gzip(b"message");
        let mut wrong_checksum = good.clone();
        wrong_checksum[good.len() - 5] ^= 1;
        for (payload, problem) in [
            (gzip(&vec![0; LIMIT + 1]), "size limit"),
            (gzip(&vec![0; LIMIT]).repeat(500), "size limit"),
            (vec![0; LIMIT + 1], "size limit"),
            (b"not compressed".to_vec(), "invalid gzip"),
            (Vec::new(), "invalid gzip"),
            (good[..good.len() - 1].to_vec(), "invalid gzip"),
            ([&good[..], &[0; 4]].concat(), "invalid gzip"),
            (wrong_checksum, "invalid gzip"),
        ] {
            let error = decompress(&framed(COMPRESSED, &payload), 16_384).err();
            assert!(
                error.as_ref().is_some_and(|error| error.contains(problem)),
                "{problem}: {error:?}"
            );
        }
    }
}
