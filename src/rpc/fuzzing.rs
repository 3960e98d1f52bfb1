//! Request parsing invariants, checked by the fuzzers in `fuzz/`.

use super::expansion::HeaderLimit;
use super::handlers::convert;
use super::{connect, descriptors};
use claimlock_client::proto::{
    AbandonRequest, AcquireLockRequest, ClaimRequest, CompleteRequest, GetClaimRequest,
    GetLockRequest, KeepAliveRequest, ListClaimsRequest, ListLocksRequest, PipelineRequest,
    ReleaseLockRequest, RenewClaimRequest, RenewLockRequest, ResolveClaimRequest,
    ResolveInspectedClaimRequest,
};
use claimlock_domain::duration::{Millis, Retention};
use claimlock_domain::failure::Failure;
use claimlock_domain::limits::Limits;
use claimlock_domain::permit::Permit;
use prost::Message;
use prost_reflect::DynamicMessage;
use std::sync::Arc;

/// Decodes and parses a message. Asserts that it round-trips and that every violation names a
/// field.
fn parsed<M: Message + Default + Clone + PartialEq, T>(
    bytes: &[u8],
    parse: impl Fn(M) -> Result<T, Failure>,
) -> Option<T> {
    let message = M::decode(bytes).ok()?;
    let again = M::decode(&message.encode_to_vec()[..]).expect("an encoded message decodes");
    assert_eq!(again.encode_to_vec(), message.encode_to_vec());
    match parse(message) {
        Ok(parsed) => Some(parsed),
        Err(Failure::Invalid(violations)) => {
            assert!(!violations.is_empty());
            assert!(
                violations
                    .iter()
                    .all(|violation| !violation.field.is_empty())
            );
            None
        }
        Err(failure) => panic!("parsing returned a non-validation failure: {failure:?}"),
    }
}

/// Asserts that even a malformed message decodes to no more headers than were charged for, and that
/// the limit changes only messages that still exceed it.
fn bounded<M: Message + Default + PartialEq + std::fmt::Debug>(method: &str, bytes: &[u8]) {
    const MAX: usize = 2;
    let limit = HeaderLimit::of(&format!("/claimlock.v1.{method}"), MAX);
    let (scan, mut message) = (limit.expect(method).scan(bytes, 0), M::default());
    drop(message.merge(scan.reduced.as_deref().unwrap_or(bytes)));
    let headers = format!("{message:#?}").matches("Header {\n").count();
    assert!(headers <= scan.peak && scan.peak <= 2 * (MAX + 1));
    assert!(headers > MAX || M::decode(bytes).ok().is_none_or(|whole| whole == message));
}

/// Parses `data` as the request type selected by its first byte. Asserts that rejections name their
/// fields, accepted requests are within the limits, and fingerprints are deterministic.
pub fn request(data: &[u8]) {
    let Some((which, bytes)) = data.split_first() else {
        return;
    };
    let limits = &Limits {
        max_retention: Retention::largest(Millis::new(86_400_000)).into(),
        max_response_body: 100,
        max_response_headers: 100,
        quotas: Arc::default(),
    };
    bounded::<CompleteRequest>("CoordinationService/Complete", bytes);
    bounded::<PipelineRequest>("CoordinationService/Pipeline", bytes);
    bounded::<ResolveClaimRequest>("AdminService/ResolveClaim", bytes);
    bounded::<ResolveInspectedClaimRequest>("AdminService/ResolveInspectedClaim", bytes);
    match which % 22 {
        0 => {
            let claim = |message| convert::claims::claim(message, limits);
            if let Some(parsed_once) = parsed::<ClaimRequest, _>(bytes, claim) {
                let again =
                    parsed::<ClaimRequest, _>(bytes, claim).expect("parsing is deterministic");
                assert_eq!(again.fingerprint, parsed_once.fingerprint);
                assert!(parsed_once.retention.millis().get() <= 86_400_000);
            }
        }
        1 => drop(parsed::<RenewClaimRequest, _>(
            bytes,
            convert::claims::renew_claim,
        )),
        2 => {
            let complete = |message| convert::claims::complete(message, limits);
            let taken = parsed::<CompleteRequest, _>(bytes, complete);
            if let Some(response) = taken.and_then(|taken| taken.response) {
                assert!(response.body().len() <= limits.max_response_body);
            }
        }
        3 => drop(parsed::<AbandonRequest, _>(bytes, convert::claims::abandon)),
        4 => drop(parsed::<AcquireLockRequest, _>(bytes, |message| {
            convert::locks::acquire(message, limits)
        })),
        5 => drop(parsed::<RenewLockRequest, _>(bytes, convert::locks::renew)),
        6 => drop(parsed::<ReleaseLockRequest, _>(
            bytes,
            convert::locks::release,
        )),
        7 => drop(parsed::<KeepAliveRequest, _>(bytes, |message| {
            convert::leases::keep_alive(message).1
        })),
        8 => drop(parsed::<PipelineRequest, _>(bytes, |message| {
            convert::pipeline::call(message, false)
        })),
        9 => drop(parsed::<GetClaimRequest, _>(
            bytes,
            convert::admin::claim_id,
        )),
        10 => drop(parsed::<ListClaimsRequest, _>(bytes, |message| {
            convert::admin::list_claims(message, &Permit::everything())
        })),
        11 => drop(parsed::<ResolveClaimRequest, _>(bytes, |message| {
            convert::admin::resolve_claim(message, limits)
        })),
        12 => drop(parsed::<GetLockRequest, _>(bytes, convert::admin::lock_id)),
        13 => drop(parsed::<ListLocksRequest, _>(bytes, |message| {
            convert::admin::list_locks(message, &Permit::everything())
        })),
        14 => drop(parsed(bytes, convert::admin::force_release_lock)),
        15 => drop(parsed(bytes, convert::inspected::claim_id)),
        16 => drop(parsed(bytes, |message| {
            convert::inspected::list(message, &Permit::everything())
        })),
        17 => drop(parsed(bytes, |message| {
            convert::inspected::change(message, limits)
        })),
        19 => drop(parsed(bytes, convert::data_loss::acknowledgement)),
        20 => drop(parsed(bytes, convert::admin::end_claim)),
        21 => drop(parsed(bytes, convert::locks::transfer)),
        _ => drop(parsed(bytes, |m| convert::locks::watch(m, limits))),
    }
}

/// Transcodes `data` as the JSON request of every unary RPC. Asserts that an error is short, and that
/// an accepted request barely grows and means what prost-reflect alone would make of it.
pub fn json(data: &[u8]) {
    for service in descriptors::POOL.services() {
        for input in service
            .methods()
            .filter(descriptors::is_unary)
            .map(|method| method.input())
        {
            let mut encoded = Vec::new();
            match connect::json::to_protobuf(&input, data, 3, &mut encoded) {
                Ok(()) => {
                    assert!(encoded.len() <= 2 * data.len());
                    let text = str::from_utf8(data)
                        .expect("JSON is UTF-8")
                        .trim_start_matches('\u{feff}');
                    let mut parser = serde_json::Deserializer::from_str(text);
                    let expected = DynamicMessage::deserialize(input.clone(), &mut parser);
                    let actual = DynamicMessage::decode(input, &encoded[..]).expect("valid");
                    // The library lacks the forms of `json_bytes`, whose names may have escapes.
                    let has = |parts: &[&str]| parts.iter().any(|part| text.contains(part));
                    match expected {
                        Ok(_) if has(&["\"value\"", "\\u"]) && has(&["/", "\\u002"]) => {}
                        Ok(expected) => {
                            assert_eq!(actual.encode_to_vec(), expected.encode_to_vec())
                        }
                        Err(_) => {
                            let forms = ["Text", "_text", "Json", "_json", "/", "\\"];
                            assert!(has(&forms), "{text}");
                        }
                    }
                }
                Err(Failure::Invalid(all)) => assert!(all[0].refused.why.len() < 1000),
                Err(failure) => panic!("not a validation failure: {failure:?}"),
            }
        }
    }
}

#[cfg(test)]
#[test]
fn corpus_satisfies_invariants() {
    claimlock_domain::fuzzing::tests::run("request", request);
    claimlock_domain::fuzzing::tests::run("json", json);
}
