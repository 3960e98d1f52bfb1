//! W3C Trace Context IDs.

use std::fmt;

/// A trace ID: 16 bytes, not all zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceId(pub(super) [u8; 16]);

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// A span ID, for display.
#[derive(Clone, Copy, Debug)]
pub struct SpanId(pub(super) [u8; 8]);

impl fmt::Display for SpanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

/// Identifies a span and its trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SpanIds {
    pub(super) trace: TraceId,
    pub(super) span: [u8; 8],
    /// The `sampled` trace flag.
    pub(super) sampled: bool,
    /// The `random-trace-id` flag of Trace Context level 2, which must stay with its trace ID.
    pub(super) is_random: bool,
}

impl SpanIds {
    /// Parses a `traceparent` header: version, trace ID, span ID and flags. Later versions may
    /// append more fields. The OpenTelemetry SDK's parser would accept IDs that are too short.
    pub(super) fn parse(traceparent: &str) -> Option<Self> {
        let mut parts = traceparent.split('-');
        let [version] = hex(parts.next()?)?;
        let trace = hex(parts.next()?)?;
        let span = hex(parts.next()?)?;
        let [flags]: [u8; 1] = hex(parts.next()?)?;
        let ends_there = parts.next().is_none();
        let is_valid = trace != [0; 16] && span != [0; 8] && version != 0xff;
        (is_valid && (ends_there || version > 0)).then_some(Self {
            trace: TraceId(trace),
            span,
            sampled: flags & 1 == 1,
            is_random: flags & 2 == 2,
        })
    }

    /// The standard requires unknown flags to be cleared.
    pub(super) fn flags(self) -> u8 {
        u8::from(self.sampled) | (u8::from(self.is_random) << 1)
    }

    pub(super) fn traceparent(self) -> String {
        let (trace, span, flags) = (self.trace, SpanId(self.span), self.flags());
        format!("00-{trace}-{span}-{flags:02x}")
    }
}

/// The trace context stored with a grant: the 16-byte trace ID, followed by the 8-byte span ID if
/// the span was sampled. Empty if the call was not traced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin(Vec<u8>);

impl Origin {
    pub(super) fn from_span(ids: SpanIds) -> Self {
        Self([&ids.trace.0[..], &ids.span].concat())
    }

    pub(super) fn from_trace(trace: TraceId) -> Self {
        Self(trace.0.to_vec())
    }

    /// Wraps stored bytes.
    pub fn of_bytes(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    /// The bytes to store.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The trace ID, if the call was traced.
    pub fn trace_id(&self) -> Option<TraceId> {
        Some(TraceId(*self.0.first_chunk()?))
    }

    pub(super) fn span(&self) -> Option<SpanIds> {
        Some(SpanIds {
            trace: self.trace_id()?,
            span: *self.0.get(16..)?.first_chunk()?,
            sampled: true,
            is_random: false,
        })
    }
}

/// Joins a request's `tracestate` headers, as the standard requires.
pub fn tracestate(headers: &http::HeaderMap) -> String {
    let values = headers.get_all("tracestate").iter();
    let values: Vec<&str> = values.filter_map(|value| value.to_str().ok()).collect();
    values.join(",")
}

/// Decodes exactly `N` bytes of lowercase hex.
fn hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).ok()?;
    (!text.bytes().any(|digit| digit.is_ascii_uppercase())).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";

    #[test]
    fn a_traceparent_has_four_fields() {
        let ids = SpanIds::parse(&format!("00-{TRACE}-b7ad6b7169203331-01"));
        let ids = ids.expect("it is the example of the standard");
        assert_eq!(ids.trace.to_string(), TRACE);
        assert_eq!(ids.span, [0xb7, 0xad, 0x6b, 0x71, 0x69, 0x20, 0x33, 0x31]);
        assert!(ids.sampled);
        let unsampled = SpanIds::parse(&format!("00-{TRACE}-b7ad6b7169203331-00"));
        assert!(!unsampled.expect("it is valid").sampled);
        let later = SpanIds::parse(&format!("01-{TRACE}-b7ad6b7169203331-01-more"));
        assert!(later.is_some());
    }

    #[test]
    fn only_known_flags_are_passed_on() {
        let header = |flags| format!("00-{TRACE}-b7ad6b7169203331-{flags}");
        for (received, sent) in [("01", "01"), ("02", "02"), ("03", "03"), ("ff", "03")] {
            let ids = SpanIds::parse(&header(received)).expect("it is valid");
            assert_eq!(ids.traceparent(), header(sent));
        }
    }

    #[test]
    fn an_origin_keeps_a_trace_or_a_span_or_neither() {
        let ids = SpanIds::parse(&format!("00-{TRACE}-b7ad6b7169203331-01"));
        let ids = ids.expect("it is the example of the standard");
        let kept = |origin: Origin| {
            let origin = Origin::of_bytes(origin.as_bytes().to_vec());
            (origin.trace_id(), origin.span())
        };
        assert_eq!(kept(Origin::from_span(ids)), (Some(ids.trace), Some(ids)));
        assert_eq!(kept(Origin::from_trace(ids.trace)), (Some(ids.trace), None));
        assert_eq!(kept(Origin::default()), (None, None));
    }

    #[test]
    fn what_is_no_traceparent_is_none() {
        let zeros = "0".repeat(32);
        for bad in [
            String::new(),
            TRACE.to_owned(),
            format!("00-{TRACE}-b7ad6b7169203331"),
            format!("00-{TRACE}-b7ad6b7169203331-01-more"),
            format!("ff-{TRACE}-b7ad6b7169203331-01"),
            format!("00-{TRACE}-b7ad6b716920333-01"),
            format!("00-{TRACE}-0000000000000000-01"),
            format!("00-{zeros}-b7ad6b7169203331-01"),
            format!("00-{}-b7ad6b7169203331-01", TRACE.to_uppercase()),
            format!("00-{TRACE}-b7ad6b7169203331-\u{e9}"),
        ] {
            assert_eq!(SpanIds::parse(&bad), None, "{bad:?}");
        }
    }
}
