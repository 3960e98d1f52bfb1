//! A stored response is replayed byte for byte.

use crate::support::builders::*;
use crate::support::claim_states::records;
use crate::support::claims::*;
use crate::support::expect::*;
use crate::support::failures::{error_details, invalid};
use crate::support::outcome::Request;
use crate::support::requests::{claim, complete};
use crate::support::service::{Coordination, patient};
use crate::support::{Backend, Fixture, behaviour, calls};
use claimlock::testing::Config;
use claimlock_client::proto::*;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

fn stored(status: i32, headers: &[(&str, &[u8])], body: &[u8]) -> Option<StoredResponse> {
    let header = |(name, value): &(&str, &[u8])| Header {
        name: (*name).to_owned(),
        value: value.to_vec().into(),
    };
    Some(StoredResponse {
        status,
        headers: headers.iter().map(header).collect(),
        body: body.to_vec().into(),
    })
}

/// The period is prime, so that misplaced chunks do not compare equal.
fn pattern(length: usize) -> Vec<u8> {
    let mut bytes = Vec::from_iter(0..251).repeat(length / 251 + 1);
    bytes.truncate(length);
    bytes
}

fn completion(key: &str, response: Option<StoredResponse>) -> CompleteRequest {
    complete(key, "a", b"").response(response)
}

/// Stores a response inline and in its own Redis key, and replays each through two clients.
async fn assert_round_trip(
    f: &Fixture,
    other: &Coordination,
    key: &str,
    response: Option<StoredResponse>,
) {
    let clients = [("a", f.client()), ("b", other.clone())];
    for (place, retention) in [("inline", RETENTION), ("separate", HOUR)] {
        let key = &format!("{key} {place}");
        grant(f, claim(key, "a")).await;
        let request = completion(key, response.clone()).response_retention(retention);
        check(f, request, completed(RETENTION)).await;
        for (name, client) in clients.clone() {
            let replayed = claim(key, name).send(client).await.unwrap().replay();
            assert!(replayed.response == response, "{key}, replayed to {name}");
        }
    }
}

#[behaviour(claims)]
async fn any_content(f: &mut Fixture) {
    let second = f.serve(patient()).await;
    let other = second.coordination().await;
    let all = &Vec::from_iter(0..=255)[..];
    let repeated: [(&str, &[u8]); 6] = [
        ("set-cookie", b"b=2"),
        ("Location", b"/elsewhere"),
        ("set-cookie", b"a=1"),
        ("Set-Cookie", b"c=3"),
        ("set-cookie", b"b=2"),
        ("h\u{e9}ader: not HTTP\r\n", b"x"),
    ];
    let many =
        Vec::from_iter((0..1000).map(|n| (["a", "b", "c"][n % 3], &all[n % 200..][..n % 20])));
    let binary: [(&str, &[u8]); 3] = [("all", all), ("nul", b"\0"), ("empty", b"")];
    for (key, response) in [
        ("all bytes", stored(200, &binary, all)),
        ("repeated headers", stored(302, &repeated, b"")),
        ("many headers", stored(200, &many, b"body")),
        ("none", None),
        ("empty", Some(StoredResponse::default())),
        ("empty body", stored(204, &[], b"")),
        ("status 0", stored(0, &[], b"body")),
        ("status 999", stored(999, &[("a", b"")], b"")),
    ] {
        assert_round_trip(f, &other, key, response).await;
    }
    for byte in [0, b'\n', b'\r', 0x7f, 0x80, 0xc0, 0xff] {
        let response = stored(200, &[("x", &[byte])], &[byte]);
        assert_round_trip(f, &other, &format!("byte {byte}"), response).await;
    }
}

/// Around each length at which a length prefix changes its size.
#[behaviour(claims)]
async fn boundary_lengths(f: &mut Fixture) {
    let second = f.serve(patient()).await;
    let other = second.coordination().await;
    for boundary in [1, 32, 64, 128, 256, 16 * KIB, 64 * KIB, 128 * KIB] {
        for length in boundary - 1..=boundary + 1 {
            let response = stored(200, &[], &pattern(length));
            assert_round_trip(f, &other, &format!("{length} bytes"), response).await;
        }
    }
}

#[behaviour(claims)]
async fn default_size_limits(f: &mut Fixture) {
    let (value, body) = (pattern(16 * KIB - 1), pattern(MIB + 1));
    let headers: [(&str, &[u8]); 3] = [("a", &value), ("b", &value), ("c", b"")];
    grant(f, claim("k", "a")).await;
    let before = records(f).await;
    for (field, response) in [
        ("response.body", stored(200, &headers[..2], &body)),
        ("response.headers", stored(200, &headers, b"")),
    ] {
        let error = f.error(completion("k", response)).await;
        assert_eq!(error, invalid("TOO_LARGE", &[field]));
    }
    assert_eq!(records(f).await, before);
    check(f, complete("k", "a", b"smaller"), completed(RETENTION)).await;

    let largest = stored(200, &headers[..2], &body[..MIB]);
    assert_round_trip(f, &f.client(), "largest", largest).await;
}

#[behaviour(claims)]
async fn configured_size_limits(backend: Backend) {
    let settings = Config {
        max_response_body: 10,
        max_response_headers: 4,
        ..patient()
    };
    let f = Fixture::with(backend, settings).await;
    let headers: [(&str, &[u8]); 3] = [("a", b"1"), ("b", b"2"), ("c", b"")];
    let largest = stored(200, &headers[..2], b"0123456789");
    assert_round_trip(&f, &f.client(), "largest", largest).await;

    let fence = grant(&f, claim("k", "a")).await.fencing_token;
    let too_large = stored(200, &headers, b"0123456789a");
    let error = f.error(completion("k", too_large.clone())).await;
    assert_eq!(
        error,
        invalid("TOO_LARGE", &["response.headers", "response.body"])
    );
    let mut request = calls::resolve_claim("k", fence);
    request.resolution = too_large.map(resolve_claim_request::Resolution::Complete);
    let error = error_details(&f.admin().resolve_claim(request).await.unwrap_err());
    assert_eq!(
        error,
        invalid("TOO_LARGE", &["complete.headers", "complete.body"])
    );
}

#[behaviour(claims)]
async fn only_equal_response_is_a_retry(f: &mut Fixture) {
    let (a, b): (_, (&str, &[u8])) = (("a", &b"1"[..]), ("b", b"2"));
    let first = stored(200, &[a, b], b"body");
    for (key, response) in [("k", first.clone()), ("none", None)] {
        grant(f, claim(key, "a")).await;
        check(f, completion(key, response), completed(RETENTION)).await;
    }
    let before = records(f).await;
    check(f, completion("k", first.clone()), completed(RETENTION)).await;
    check(f, completion("none", None), completed(RETENTION)).await;
    check(f, completion("none", stored(0, &[], b"")), LOST_COMPLETED).await;
    for other in [
        None,
        stored(0, &[], b""),
        stored(201, &[a, b], b"body"),
        stored(200, &[b, a], b"body"),
        stored(200, &[a], b"body"),
        stored(200, &[a, b, b], b"body"),
        stored(200, &[("A", b"1"), b], b"body"),
        stored(200, &[("a", b"1b2")], b"body"),
        stored(200, &[("a1", b""), b], b"body"),
        stored(200, &[a, b], b"bodz"),
        stored(200, &[a, b], b"body\0"),
    ] {
        check(f, completion("k", other), LOST_COMPLETED).await;
    }
    assert_eq!(records(f).await, before);
    assert_eq!(f.call(claim("k", "b")).await.replay().response, first);
}
