//! Bounds what a request expands to, before it is decoded. Only a repeated field can outgrow its
//! encoding, and requests have one: a stored response's headers. A test in `server` checks that.

use claimlock_client::proto::{Header, StoredResponse};
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use std::ops::Range;

/// The memory charged for a decoded header, which may be two bytes on the wire.
pub(super) const HEADER_BYTES: usize = 128;
/// Turns a header's key into that of field 15, which `StoredResponse` does not have.
const UNKNOWN_FIELD: u8 = 15 << 3;

pub(super) fn header_memory(response: Option<&StoredResponse>) -> usize {
    HEADER_BYTES * response.map_or(0, |r| r.headers.len())
}

#[derive(Debug)]
pub(super) struct HeaderLimit {
    /// The field numbers from the request down to the headers.
    pub(super) path: &'static [u32],
    /// The `oneof` in which the path starts. Another variant discards the headers before it.
    oneof: Range<u32>,
    /// The limit on names and values. A name is never empty, so it also limits their number.
    max_bytes: usize,
}

#[derive(Default)]
pub(super) struct Scan {
    /// The most headers that the decoder will hold.
    pub(super) peak: usize,
    /// The message to decode instead. It keeps enough headers to fail validation for the same reason.
    pub(super) reduced: Option<Vec<u8>>,
    kept: usize,
    excess_bytes: usize,
}

impl HeaderLimit {
    /// `None` if the method's requests have no headers.
    pub(super) fn of(method: &str, max_bytes: usize) -> Option<Self> {
        let (path, oneof): (&[u32], _) = match method.strip_prefix("/claimlock.v1.")? {
            "CoordinationService/Complete" => (&[5, 2], 0..0),
            "CoordinationService/Pipeline" => (&[5, 5, 2], 3..11),
            "AdminService/ResolveClaim" => (&[6, 2], 6..9),
            "AdminService/ResolveInspectedClaim" => (&[6, 2], 6..10),
            _ => return None,
        };
        Some(Self {
            path,
            oneof,
            max_bytes,
        })
    }

    /// Scans the message that begins at `start`, up to the first error, which the decoder reports.
    pub(super) fn scan(&self, all: &[u8], start: usize) -> Scan {
        let mut scan = Scan::default();
        self.walk(all, start..all.len(), 0, &mut scan);
        scan
    }

    fn walk(&self, all: &[u8], span: Range<usize>, depth: usize, scan: &mut Scan) -> Option<()> {
        // Like prost, follow a field that overruns its parent.
        let mut rest = &all[span.start..];
        while let at = all.len() - rest.len()
            && at < span.end
        {
            let (field, wire_type) = decode_key(&mut rest).ok()?;
            if field != self.path[depth] || wire_type != WireType::LengthDelimited {
                if depth == 0 && self.oneof.contains(&field) {
                    (scan.kept, scan.excess_bytes) = (0, 0);
                }
                skip_field(wire_type, field, &mut rest, DecodeContext::default()).ok()?;
                continue;
            }
            let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
            let start = all.len() - rest.len();
            let value = rest.split_off(..length)?;
            if depth + 1 < self.path.len() {
                self.walk(all, start..start + length, depth + 1, scan)?;
            } else if scan.kept <= self.max_bytes || self.affects_reason(value, scan) {
                scan.kept += 1;
                scan.peak = scan.peak.max(scan.kept);
            } else {
                scan.reduced.get_or_insert_with(|| all.to_vec())[at] |= UNKNOWN_FIELD;
            }
        }
        (all.len() - rest.len() == span.end).then_some(())
    }

    /// Whether an excess header may decide between `INVALID_FIELD` and `TOO_LARGE`.
    fn affects_reason(&self, header: &[u8], scan: &mut Scan) -> bool {
        let before = scan.excess_bytes;
        if before <= self.max_bytes && !header.is_empty() {
            scan.excess_bytes += Header::decode(header).map_or(1, |h| h.name.len() + h.value.len());
        }
        scan.excess_bytes > before
    }
}
