//! gzip-compressed requests.

use crate::support::failures::{error_details, invalid};
use crate::support::outcome::Request as _;
use crate::support::program::Program;
use crate::support::raw::{Raw, Sent, framed};
use crate::support::requests::{claim, complete};
use crate::support::service::patient;
use crate::support::stream::{Stream, claim_ref};
use crate::support::{Backend, Fixture};
use flate2::{Compression, write::GzEncoder};
use std::io::Write as _;
use std::sync::LazyLock;
use tonic::Code;
use tonic::codec::CompressionEncoding::Gzip;

const MIB: usize = 1024 * 1024;
const GZIP: &[(&str, &str)] = &[("grpc-encoding", "gzip")];

/// A compressed message that expands to this many MiB of zeros.
fn zeros(mebibytes: usize) -> Vec<u8> {
    static MEMBER: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&vec![0; MIB]).unwrap();
        encoder.finish().unwrap()
    });
    [&[1], &framed(&MEMBER.repeat(mebibytes))[1..]].concat()
}

#[tokio::test]
async fn unary_and_streaming() {
    let f = Fixture::start(Backend::Redis).await;
    let mut client = f.client().send_compressed(Gzip);
    let response = client.claim(claim("k", "a")).await.unwrap();
    let accepted = response.metadata().get("grpc-accept-encoding");
    assert_eq!(accepted.unwrap(), "gzip,identity");
    let mut stream = Stream::open(&client).await;
    for _ in 0..3 {
        stream.renew(&claim_ref("k", "a")).await;
    }
    let body = b"0123456789".repeat(50_000);
    client.complete(complete("k", "a", &body)).await.unwrap();
    let replay = claim("k", "b").send(client).await.unwrap().replay();
    assert!(replay.response.unwrap().body == body);
}

#[tokio::test]
async fn bomb_truncated_or_unknown_encoding() {
    let f = Fixture::start(Backend::Redis).await;
    let raw = Raw::to(&f.service).await;
    for method in ["Claim", "KeepAlive", "Pipeline"] {
        let status = raw.call(method, GZIP, Sent::all(zeros(100))).await;
        assert_eq!(
            error_details(&status),
            invalid("TOO_LARGE", &[]),
            "{method}"
        );
        let truncated = Sent::all(zeros(1)[..100].to_vec());
        let status = raw.call(method, GZIP, truncated).await;
        assert_eq!(
            error_details(&status),
            invalid("INVALID_FIELD", &[]),
            "{method}"
        );
    }
    let zstd = [("grpc-encoding", "zstd")];
    let status = raw.call("Claim", &zstd, Sent::all(zeros(1))).await;
    assert_eq!(status.code(), Code::Unimplemented);
    let accepted = status.metadata().get("grpc-accept-encoding");
    assert_eq!(accepted.unwrap(), "gzip,identity");
}

#[tokio::test]
async fn decompressed_size_counts_as_request_memory() {
    let mut settings = patient();
    settings.request_memory = MIB;
    let f = Fixture::with(Backend::Redis, settings).await;
    let raw = Raw::to(&f.service).await;
    for path in [
        "/claimlock.v1.CoordinationService/Claim",
        "/grpc.health.v1.Health/Check",
    ] {
        let status = raw.call_path(path, GZIP, Sent::all(zeros(3))).await;
        assert_eq!(error_details(&status).reason, "OVERLOADED", "{path}");
        let pushback = status.metadata().get("grpc-retry-pushback-ms");
        assert_eq!(pushback.unwrap(), "500");
    }
    // The memory was released, so this request reaches validation.
    let mut large = claim("k", "a");
    large.holder = "h".repeat(MIB / 2);
    let result = large.send(f.client().send_compressed(Gzip)).await;
    assert_eq!(error_details(&result.unwrap_err()).fields, ["holder"]);
}

#[tokio::test]
async fn many_headers_do_not_exhaust_memory() {
    let field = |number, value: Vec<u8>| {
        let mut encoded = Vec::new();
        prost::encoding::bytes::encode(number, &value, &mut encoded);
        encoded
    };
    let f = Fixture::start(Backend::Redis).await;
    let program = Program::ready(&f.redis.url(), &["--request-memory", "32MiB"]).await;
    let raw = Raw::at(program.grpc).await;
    let empty = |number, count| field(number, b"\x12\0".repeat(count));
    let named = field(5, b"\x12\x03\x0a\x01a".repeat(40_000));
    let mixed = [empty(5, 40_000), named].concat();
    let (complete, nameless) = ("CoordinationService/Complete", Some("INVALID_FIELD"));
    for (method, message, reason) in [
        (complete, empty(5, 1000).repeat(2000), nameless),
        (complete, mixed, Some("TOO_LARGE")),
        ("AdminService/ResolveClaim", empty(6, 2 * MIB), nameless),
        (
            "CoordinationService/Pipeline",
            field(5, empty(5, 2 * MIB)),
            None,
        ),
    ] {
        let (path, body) = (format!("/claimlock.v1.{method}"), framed(&message));
        let status = raw.call_path(&path, &[], Sent::all(body)).await;
        let actual = (status.code() != Code::Ok).then(|| error_details(&status).reason);
        assert_eq!(actual.as_deref(), reason, "{method}");
        let peak = program.peak_memory_mib();
        assert!(peak < 128, "{method}: {peak} MiB");
    }
}
