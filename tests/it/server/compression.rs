//! gzip-compressed requests.

use crate::support::failures::{invalid, told};
use crate::support::raw::{Raw, Sent, framed};
use crate::support::redis::RedisServer;
use crate::support::requests::{claim, complete};
use crate::support::service::{Service, patient};
use crate::support::stream::{Expect as _, Stream, claim_ref, keep};
use claimlock::config::Settings;
use claimlock::rpc::proto::claim_response::Outcome;
use flate2::Compression;
use flate2::write::GzEncoder;
use std::io::Write as _;
use tonic::Code;
use tonic::codec::CompressionEncoding::Gzip;

const MIB: usize = 1024 * 1024;
const GZIP: &[(&str, &str)] = &[("grpc-encoding", "gzip")];

/// A compressed message that expands to this many MiB of zeros.
fn zeros(mebibytes: usize) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&vec![0; MIB]).expect("writes to memory");
    let mut message = framed(
        &encoder
            .finish()
            .expect("writes to memory")
            .repeat(mebibytes),
    );
    message[0] = 1;
    message
}

#[tokio::test]
async fn unary_and_streaming_requests_may_be_compressed() {
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, patient()).await;
    let mut client = service.coordination().await.send_compressed(Gzip);
    let claimed = client.claim(claim("k", "a")).await.expect("a claim");
    let accepted = claimed.metadata().get("grpc-accept-encoding");
    assert_eq!(accepted.expect("the encodings"), "gzip,identity");

    let mut stream = Stream::open(&client).await;
    for _ in 0..3 {
        stream.ask(keep(&claim_ref("k", "a"))).await.renewed();
    }
    let body = b"0123456789".repeat(50_000);
    let completed = client.complete(complete("k", "a", &body)).await;
    completed.expect("a completion");
    let replayed = client.claim(claim("k", "b")).await.expect("a replay");
    let Some(Outcome::Replay(replay)) = replayed.into_inner().outcome else {
        panic!("not a replay");
    };
    assert!(replay.response.expect("the stored response").body == body);
}

#[tokio::test]
async fn bad_compressed_requests_are_rejected_with_their_cause() {
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, patient()).await;
    let raw = Raw::to(&service).await;
    for method in ["Claim", "KeepAlive", "Pipeline"] {
        let status = raw.call(method, GZIP, Sent::all(zeros(100))).await;
        assert_eq!(told(&status), invalid("TOO_LARGE", &[]), "{method}");
        let truncated = zeros(1)[..100].to_vec();
        let status = raw.call(method, GZIP, Sent::all(truncated)).await;
        assert_eq!(told(&status), invalid("INVALID_FIELD", &[]), "{method}");
    }
    let zstd = [("grpc-encoding", "zstd")];
    let status = raw.call("Claim", &zstd, Sent::all(zeros(1))).await;
    assert_eq!(status.code(), Code::Unimplemented);
    let accepted = status.metadata().get("grpc-accept-encoding");
    assert_eq!(accepted.expect("the encodings"), "gzip,identity");
}

#[tokio::test]
async fn the_decompressed_size_counts_against_request_memory() {
    let redis = RedisServer::start().await;
    let settings = Settings {
        request_memory: MIB,
        ..patient()
    };
    let service = Service::with(&redis, settings).await;
    let raw = Raw::to(&service).await;
    for path in [
        "/claimlock.v1.CoordinationService/Claim",
        "/grpc.health.v1.Health/Check",
    ] {
        let status = raw.call_path(path, GZIP, Sent::all(zeros(3))).await;
        assert_eq!(told(&status).reason, "OVERLOADED", "{path}");
        let pushback = status.metadata().get("grpc-retry-pushback-ms");
        assert_eq!(pushback.expect("a retry delay"), "500");
    }
    // The memory was released.
    let mut client = service.coordination().await.send_compressed(Gzip);
    let mut large = claim("k", "a");
    large.holder = "h".repeat(MIB / 2);
    let status = client
        .claim(large)
        .await
        .expect_err("the holder is too long");
    assert_eq!(told(&status).fields, ["holder"]);
}
