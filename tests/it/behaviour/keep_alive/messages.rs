//! An invalid request gets an error response. An undecodable one ends only its own stream.

use super::*;
use crate::support::claims::HOUR;
use crate::support::failures::{error_details, invalid};
use crate::support::pipeline::as_status;
use lease_ref::Kind;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tonic::Code;

fn lock(resource: &str, lock_token: &str) -> KeepAliveRequest {
    let (resource, lock_token) = (resource.into(), lock_token.into());
    renewal(Kind::Lock(LockRef {
        resource,
        lock_token,
    }))
}

fn key(scope: &str, key: &str, claim_token: &str) -> KeepAliveRequest {
    let (scope, key, claim_token) = (scope.into(), key.into(), claim_token.into());
    renewal(Kind::Claim(ClaimRef {
        scope,
        key,
        claim_token,
    }))
}

fn renewal(kind: Kind) -> KeepAliveRequest {
    let (tenant, kind) = (String::new(), Some(kind));
    keep(&LeaseRef { tenant, kind })
}

#[tokio::test]
async fn invalid_fields() {
    let f = Fixture::start(Backend::Redis).await;
    let (held, claimed) = (hold_lock(&f, "r").await, hold_claim(&f, "k").await);
    let (token, ms) = (token("a"), Duration::from_millis(1));
    let negative = Some(prost_types::Duration {
        seconds: -1,
        nanos: 0,
    });
    let all_bad = keep(&in_tenant("bad tenant", lock("", "").lease_ref.unwrap()));
    #[rustfmt::skip]
    let cases = [
        ("request_id", KeepAliveRequest { request_id: 0, ..keep(&held) }),
        ("request_id", KeepAliveRequest { request_id: -1, ..keep(&held) }),
        ("request_id", KeepAliveRequest { request_id: i64::MIN, ..keep(&held) }),
        ("lease_ref", KeepAliveRequest { lease_ref: None, ..keep(&held) }),
        ("lease_ref", keep(&LeaseRef::default())),
        ("tenant", keep(&in_tenant("bad tenant", held.clone()))),
        ("resource", lock("", &token)),
        ("resource", lock(&"r".repeat(256), &token)),
        ("resource", lock("r\n", &token)),
        ("lock_token", lock("r", "")),
        ("lock_token", lock("r", "short")),
        ("scope", key("é", "k", &token)),
        ("key", key("", "", &token)),
        ("claim_token", key("", "k", "")),
        ("24 h", with_lease(Duration::ZERO, keep(&held))),
        ("24 h", with_lease(24 * HOUR + ms, keep(&held))),
        ("1 h", with_lease(HOUR + ms, keep(&claimed))),
        ("negative", KeepAliveRequest { lease: negative, ..keep(&held) }),
        ("end_on_close", KeepAliveRequest { end_on_close: true, ..detach(&held) }),
        ("request_id,tenant,resource,lock_token", KeepAliveRequest { request_id: -7, ..all_bad }),
    ];
    let mut stream = open(&f.service).await;
    let before = f.redis.dump().await;
    for (parts, request) in cases {
        stream.send_raw(request.clone()).await;
        let response = stream.next().await;
        assert_eq!(response.request_id, request.request_id, "{parts}");
        // Only a valid reference is echoed.
        let echo = request
            .lease_ref
            .filter(|one| [&held, &claimed].contains(&one));
        assert_eq!(response.lease_ref, echo, "{parts}");
        let status = as_status(response.outcome.unwrap().error());
        let mut details = error_details(&status);
        let fields = std::mem::take(&mut details.fields);
        assert_eq!(details, invalid("INVALID_FIELD", &[]), "{parts}");
        assert_eq!(fields.len(), parts.split(',').count(), "{fields:?}");
        let text = status.message();
        assert!(parts.split(',').all(|part| text.contains(part)), "{text}");
        assert!(!text.contains("bad tenant"), "{text}");
    }
    assert_eq!(f.redis.dump().await, before);
    for (lease, duration) in [
        (&held, ms),
        (&held, 24 * HOUR),
        (&claimed, ms),
        (&claimed, HOUR),
    ] {
        stream
            .call(with_lease(duration, keep(lease)))
            .await
            .renewed();
    }
}

#[tokio::test]
async fn undecodable_messages() {
    let f = Fixture::start(Backend::Redis).await;
    let lease = hold_lock(&f, "r").await;
    let (mut stream, raw) = (open(&f.service).await, Raw::to(&f.service).await);
    for (case, bytes) in [
        ("unknown wire type", framed(b"\x3f")),
        ("truncated tag", framed(b"\xff\xff")),
        ("truncated field", framed(b"\x12\xff\x01\x00")),
        ("invalid UTF-8", framed(b"\x12\x03\x0a\x01\xff")),
        ("unknown frame flag", b"\x09\0\0\0\x03xyz".to_vec()),
        ("compressed frame", b"\x01\0\0\0\x03xyz".to_vec()),
        ("truncated frame", framed(&[7; 500])[..300].to_vec()),
    ] {
        let body = Sent::all([framed_message(&keep(&lease)), bytes].concat());
        let status = raw.call("KeepAlive", &[], body).await;
        let error = error_details(&status);
        let expected = (tonic::Code::InvalidArgument, "INVALID_FIELD");
        assert_eq!((error.code, &*error.reason), expected, "{case}");
        stream.renew(&lease).await;
    }
    let mut random = StdRng::seed_from_u64(1);
    for length in 1..100 {
        let mut noise = vec![0; length];
        random.fill_bytes(&mut noise);
        let status = raw.call("KeepAlive", &[], Sent::all(framed(&noise))).await;
        // Some noise decodes, as unknown fields.
        let expected = [Code::InvalidArgument, Code::Ok];
        assert!(expected.contains(&status.code()), "{noise:?}: {status:?}");
    }
    stream.renew(&lease).await;
}

#[tokio::test]
async fn oversized_messages() {
    let f = Fixture::start(Backend::Redis).await;
    let mut stream = open(&f.service).await;
    let huge = Sent::all(framed_message(&lock(&"r".repeat(6 << 20), "")));
    let status = Raw::to(&f.service).await.call("KeepAlive", &[], huge).await;
    assert_eq!(error_details(&status), invalid("TOO_LARGE", &[]));

    // Below the limit, the error does not echo the request.
    for _ in 0..3 {
        stream.send(lock(&"r".repeat(4 << 20), &token("a"))).await;
    }
    for _ in 0..3 {
        let response = stream.next().await;
        assert!(response.lease_ref.is_none());
        assert!(response.outcome.unwrap().error().message.len() < 200);
    }
    stream.renew(&hold_lock(&f, "r").await).await;
}

#[tokio::test]
async fn flood_of_invalid_requests() {
    let f = Fixture::start(Backend::Redis).await;
    let lease = hold_lock(&f, "r").await;
    let mut neighbour = Stream::open(&f.client()).await;
    let requests = tokio_stream::iter(vec![lock("", ""); 1000]);
    let mut responses = f.client().keep_alive(requests).await.unwrap().into_inner();
    for n in 0..1000 {
        let response = responses.message().await.unwrap().unwrap();
        response.outcome.unwrap().error();
        if n % 100 == 0 {
            neighbour.renew(&lease).await;
        }
    }
    assert_eq!(responses.message().await.unwrap(), None);
}
