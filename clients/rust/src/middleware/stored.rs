//! Converts between HTTP responses and stored ones.

use super::IdempotencyLayer;
use super::buffer::Buffer;
use super::host::{self, Host};
use super::problem::{OTHER_HOST, Problem, RESPONSE_GONE, UNAVAILABLE};
use crate::internal::headers::{remove_hop_by_hop, remove_if, tokens};
use crate::proto;
use crate::request::is_credential;
use axum::body::{Body, Bytes};
use flate2::read::{MultiGzDecoder, ZlibDecoder};
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, ETAG, VARY};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, response};
use std::io::Read;
use std::panic::{AssertUnwindSafe, catch_unwind};

pub(super) const REPLAYED: &str = "idempotency-replayed";
const MAX_DECODED: usize = 32 << 20;

/// Removes the headers that are valid only for the original response.
fn keep_replayable(headers: &mut HeaderMap) {
    remove_hop_by_hop(headers);
    remove_if(headers, |name| {
        is_credential(name) || matches!(name, "content-length" | "date" | REPLAYED | host::DIGEST)
    });
}

/// What to store for a response. `body` is `None` if it is too large.
pub(super) fn record(
    layer: &IdempotencyLayer,
    head: &response::Parts,
    body: Option<&Bytes>,
) -> Option<crate::Response> {
    if let Some((store_as, _)) = &layer.reference {
        // The work is done, so a panic must not abandon the claim.
        let reference = catch_unwind(AssertUnwindSafe(|| store_as(head, body))).ok()??;
        return Some(crate::Response::new(0, reference.to_string()));
    }
    let stored = crate::Response::new(head.status.as_u16().into(), body?.to_vec());
    let mut headers = head.headers.clone();
    keep_replayable(&mut headers);
    let headers = headers.iter();
    Some(headers.fold(stored, |stored, (name, value)| {
        stored.header(name.as_str(), value.as_bytes())
    }))
}

/// Builds the response to a retry that accepts the encodings in `accepted`.
pub(super) async fn replay(
    layer: &IdempotencyLayer,
    stored: Option<proto::StoredResponse>,
    accepted: &[String],
    host: Option<&Host>,
    mut buffer: Buffer,
) -> Result<Response<Body>, Problem> {
    let stored = stored.ok_or(RESPONSE_GONE)?;
    if Host::differs(host, &stored) {
        return Err(
            OTHER_HOST.caused_by("the key was completed with another Host or X-Forwarded-Host")
        );
    }
    let mut response = if let (0, Some((_, restore))) = (stored.status, &layer.reference) {
        let reference =
            serde_json::from_slice(&stored.body).map_err(|error| RESPONSE_GONE.caused_by(error))?;
        let restored = restore(reference)
            .await
            .map_err(|error| UNAVAILABLE.caused_by(error))?;
        restored.ok_or(RESPONSE_GONE)?
    } else {
        let status = u16::try_from(stored.status)
            .ok()
            .filter(|status| *status >= 200);
        let status = status.and_then(|status| StatusCode::from_u16(status).ok());
        let mut head = Response::new(()).into_parts().0;
        head.status = status
            .ok_or_else(|| RESPONSE_GONE.caused_by("the stored result has no HTTP status"))?;
        for header in &stored.headers {
            let name = HeaderName::try_from(&header.name);
            if let (Ok(name), Ok(value)) = (name, HeaderValue::from_bytes(&header.value)) {
                head.headers.append(name, value);
            }
        }
        buffer.push(&stored.body)?;
        let body = buffer.freeze();
        let decoded = decode(
            &mut head.headers,
            &body,
            accepted,
            Buffer::new(&layer.memory, 0)?,
        )?;
        Response::from_parts(head, decoded.unwrap_or(body).into())
    };
    keep_replayable(response.headers_mut());
    response
        .headers_mut()
        .insert(REPLAYED, HeaderValue::from_static("true"));
    layer.report("replayed", None);
    Ok(response)
}

/// The members of `Accept-Encoding`.
pub(super) fn accepted_encodings(headers: &HeaderMap) -> Vec<String> {
    codings(headers, ACCEPT_ENCODING)
}

fn codings(headers: &HeaderMap, name: HeaderName) -> Vec<String> {
    let tokens = tokens(headers, name).into_iter();
    tokens
        .map(|token| token.replace("x-gzip", "gzip"))
        .collect()
}

/// Decodes a body whose encoding the retry does not accept, if possible, and updates the headers.
fn decode(
    headers: &mut HeaderMap,
    body: &[u8],
    accepted: &[String],
    mut decoded: Buffer,
) -> Result<Option<Bytes>, Problem> {
    let mut applied = codings(headers, CONTENT_ENCODING);
    applied.retain(|coding| coding != "identity");
    let allows = |wanted: &str| {
        let mut entries = accepted
            .iter()
            .map(|entry| entry.split_once(";q=").unwrap_or((entry, "1")));
        let (_, weight) = entries.find(|(name, _)| *name == wanted)?;
        Some(weight.parse() != Ok(0.0_f32))
    };
    let is_accepted = |coding: &String| match accepted {
        [] => !tokens(headers, VARY)
            .iter()
            .any(|name| name == "accept-encoding"),
        _ => allows(coding).or_else(|| allows("*")).unwrap_or(false),
    };
    if applied.iter().all(is_accepted) {
        return Ok(None);
    }
    let mut reader: Box<dyn Read + '_> = Box::new(body);
    for coding in applied.iter().rev() {
        reader = match coding.as_str() {
            "gzip" => Box::new(MultiGzDecoder::new(reader)),
            "deflate" => Box::new(ZlibDecoder::new(reader)),
            _ => return Ok(None),
        };
    }
    let mut chunk = [0; 8192];
    loop {
        match reader.read(&mut chunk) {
            Ok(0) => break,
            Ok(length) if decoded.len() + length <= MAX_DECODED => {
                decoded.push(&chunk[..length])?
            }
            _ => return Ok(None),
        }
    }
    remove_if(headers, |name| {
        matches!(
            name,
            "content-encoding" | "content-md5" | "content-digest" | "repr-digest" | "digest"
        )
    });
    if let Some(etag) = headers
        .get_mut(ETAG)
        .filter(|etag| !etag.as_bytes().starts_with(b"W/"))
        && let Ok(weak) = HeaderValue::from_bytes(&[b"W/", etag.as_bytes()].concat())
    {
        *etag = weak;
    }
    Ok(Some(decoded.freeze()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::{Compression, read::ZlibEncoder};
    use std::sync::Arc;
    use tokio::sync::Semaphore;

    #[test]
    fn body_is_decoded_within_limits() {
        let mut deflated = Vec::new();
        let mut encoder = ZlibEncoder::new(&b"paid"[..], Compression::fast());
        encoder.read_to_end(&mut deflated).unwrap();
        for (coding, memory, expected, etag) in [
            ("deflate", 4, Ok(Some(Bytes::from("paid"))), "W/\"1\""),
            ("deflate", 3, Err("overloaded"), "\"1\""),
            ("gzip", 4, Ok(None), "\"1\""),
            ("br", 4, Ok(None), "\"1\""),
        ] {
            let headers = [(CONTENT_ENCODING, coding), (ETAG, "\"1\"")];
            let mut headers =
                HeaderMap::from_iter(headers.map(|(name, value)| (name, value.parse().unwrap())));
            let buffer = Buffer::new(&Arc::new(Semaphore::new(memory)), 0).unwrap();
            let decoded = decode(&mut headers, &deflated, &["identity".into()], buffer);
            assert_eq!(
                decoded.map_err(|problem| problem.kind),
                expected,
                "{coding}"
            );
            assert_eq!(headers[ETAG], etag, "{coding}");
            assert_eq!(
                headers.contains_key(CONTENT_ENCODING),
                !matches!(expected, Ok(Some(_)))
            );
        }
    }
}
