//! Requests that are rejected before they reach a handler.

use super::*;
use crate::support::calls::get_claim;
use prost::Message as _;

const MIB: usize = 1024 * 1024;
/// The largest response with its headers, plus 4 MiB.
const MAX_MESSAGE: usize = MIB + 32 * 1024 + 4 * MIB;

fn claim_of_size(bytes: usize) -> ClaimRequest {
    let with_body = |length| ClaimRequest {
        request: Some(claim_request::Request::Body(vec![b'x'; length].into())),
        ..claim("large", "a")
    };
    let overhead = with_body(bytes).encoded_len() - bytes;
    let request = with_body(bytes - overhead);
    assert_eq!(request.encoded_len(), bytes);
    request
}

#[tokio::test]
async fn size_limit() {
    let f = Fixture::start(Backend::Redis).await;
    let before = f.redis.dump().await;
    for bytes in [MAX_MESSAGE + 1, 2 * MAX_MESSAGE] {
        assert_eq!(
            f.error(claim_of_size(bytes)).await,
            invalid("TOO_LARGE", &[])
        );
    }
    let result = f
        .admin()
        .get_claim(get_claim(&"k".repeat(MAX_MESSAGE)))
        .await;
    assert_eq!(
        error_details(&result.unwrap_err()),
        invalid("TOO_LARGE", &[])
    );
    assert_eq!(f.redis.dump().await, before);
    f.call(claim_of_size(MAX_MESSAGE)).await.claimed();
}

#[tokio::test]
async fn size_limit_follows_max_response_body() {
    let mut settings = patient();
    settings.max_response_body = 6 * MIB;
    let f = Fixture::with(Backend::Redis, settings).await;
    let of_size = |bytes| complete("k", "a", &vec![7; bytes]);
    f.call(claim("k", "a")).await.claimed();
    assert!(matches!(
        f.call(of_size(6 * MIB)).await,
        Outcome::Completed(_)
    ));
    let error = f.error(of_size(6 * MIB + 1)).await;
    assert_eq!(error, invalid("TOO_LARGE", &["response.body"]));
    let error = f.error(of_size(MAX_MESSAGE + 5 * MIB)).await;
    assert_eq!(error, invalid("TOO_LARGE", &[]));
}

#[tokio::test]
async fn undecodable_protobuf() {
    let (f, raw) = start().await;
    let before = f.redis.dump().await;
    #[rustfmt::skip]
    let cases: [(&str, &[u8], &[&str]); 9] = [
        ("length past the end", b"\x1a\x7fk", &["key"]),
        ("overlong varint", b"\x68\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01", &["on_lease_over"]),
        ("varint for a string", b"\x18\x01", &["key"]),
        ("string for a varint", b"\x6a\x01a", &["on_lease_over"]),
        ("invalid UTF-8", b"\x1a\x01\xff", &["key"]),
        ("surrogate in UTF-8", b"\x1a\x03\xed\xa0\x80", &["key"]),
        ("unmatched end of group", b"\x1c", &["key"]),
        ("tag zero", b"\x00", &[]),
        ("truncated duration", b"\x52\x02\x08", &["lease"]),
    ];
    for (case, bytes, fields) in cases {
        let status = raw.call("Claim", &[], Sent::all(framed(bytes))).await;
        assert_eq!(
            error_details(&status),
            invalid("INVALID_FIELD", fields),
            "{case}"
        );
    }
    #[rustfmt::skip]
    let not_echoed: [(&str, &[u8], &str); 2] = [
        ("Complete", b"\x2a\x0c\x12\x0a\x0a\x08secret\xff\xff", "response.headers.name"),
        ("Claim", b"\x1a\x01k\x42\x08secret\xff\xff", "claim_token"),
    ];
    for (method, bytes, field) in not_echoed {
        let status = raw.call(method, &[], Sent::all(framed(bytes))).await;
        assert_eq!(error_details(&status), invalid("INVALID_FIELD", &[field]));
        assert!(status.message().contains("UTF-8"), "{status:?}");
        assert!(!format!("{status:?}").contains("secret"), "{status:?}");
    }
    assert_eq!(f.redis.dump().await, before);
}

#[tokio::test]
async fn invalid_framing() {
    let (f, raw) = start().await;
    let before = f.redis.dump().await;
    let valid = framed_message(&claim("k", "a"));
    let with_flag = |flag| Sent::all([&[flag], &valid[1..]].concat());
    for (case, body) in [
        ("no message", Sent::nothing()),
        ("truncated prefix", Sent::all(valid[..3].to_vec())),
        ("truncated message", Sent::all(valid[..20].to_vec())),
        ("compressed without grpc-encoding", with_flag(1)),
        ("unknown flag", with_flag(9)),
    ] {
        let status = raw.call("Claim", &[], body).await;
        assert_eq!(
            error_details(&status),
            invalid("INVALID_FIELD", &[]),
            "{case}"
        );
    }
    let announces_4_gib = Sent::without_end(vec![0, 0xff, 0xff, 0xff, 0xff]);
    let status = raw.call("Claim", &[], announces_4_gib).await;
    assert_eq!(error_details(&status), invalid("TOO_LARGE", &[]));
    assert_eq!(f.redis.dump().await, before);
}

#[tokio::test]
async fn empty_message_names_required_fields() {
    let f = Fixture::start(Backend::Redis).await;
    let clients = Clients::of(&f.service).await;
    for mut rpc in rpcs() {
        let required = match rpc.method {
            "Claim" | "GetClaim" | "InspectClaim" => "key",
            "RenewClaim" | "Complete" | "Abandon" => "key claim_token",
            "AcquireLock" | "GetLock" | "WatchLock" | "ListLockWaiters" => "resource",
            "RenewLock" | "ReleaseLock" => "resource lock_token",
            "TransferLock" => "resource from_lock_token lock_token",
            "ResolveClaim" => "key fencing_token reason resolution",
            "EndClaim" => "key fencing_token reason",
            "ForceReleaseLock" => "resource reason",
            "ResolveInspectedClaim" => "key etag reason resolution",
            "AcknowledgeDataLoss" => "id reason",
            "ListDataLosses" => "",
            "ListClaims" | "ListUncertainClaims" | "ListLocks" | "GetCredential" => "",
            other => panic!("list the required fields of {other}"),
        };
        rpc.request.clear();
        let fields: Vec<_> = required.split_whitespace().collect();
        let expected = (!fields.is_empty()).then(|| invalid("INVALID_FIELD", &fields));
        let error = rpc
            .send(&clients)
            .await
            .err()
            .map(|status| error_details(&status));
        assert_eq!(error, expected, "{}", rpc.method);
    }
}

/// A newer client may send fields that this server does not know.
#[tokio::test]
async fn unknown_field_is_ignored() {
    let (f, raw) = start().await;
    let field_1000 = b"\xc2\x3e\x03new";
    let message = [&claim("k", "a").encode_to_vec()[..], field_1000].concat();
    let status = raw.call("Claim", &[], Sent::all(framed(&message))).await;
    assert_eq!(status.code(), Code::Ok, "{status:?}");
    assert!(f.call(claim("k", "a")).await.claimed().already_held);
}
