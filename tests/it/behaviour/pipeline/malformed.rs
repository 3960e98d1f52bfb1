//! An invalid request gets an error response. An undecodable one ends only its own stream.

use super::*;
use crate::support::failures::invalid;
use crate::support::raw::{self, Raw, framed, framed_message};

fn with_id(request_id: i64) -> PipelineRequest {
    pipeline_request(request_id, claim("k", "a").into_call())
}

async fn assert_rejected(pipe: &Pipeline, request: PipelineRequest, field: &str) {
    let status = pipe.call_raw(request).await.unwrap_err();
    assert_eq!(
        error_details(&status),
        invalid("INVALID_FIELD", &[field]),
        "{status:?}"
    );
}

#[tokio::test]
async fn invalid_fields() {
    let f = Fixture::start(Backend::Redis).await;
    let pipe = open(&f).await;
    let before = f.redis.dump().await;
    let with_timeout = |seconds, nanos| PipelineRequest {
        timeout: Some(prost_types::Duration { seconds, nanos }),
        ..with_id(1)
    };
    let with_call = |call| PipelineRequest { call, ..with_id(1) };
    for (request, field) in [
        (with_id(0), "request_id"),
        (with_id(-1), "request_id"),
        (with_timeout(0, 0), "timeout"),
        (with_timeout(-1, 0), "timeout"),
        (with_timeout(1, -1), "timeout"),
        (with_call(None), "call"),
        (with_call(Some(claim("", "a").into_call())), "key"),
    ] {
        assert_rejected(&pipe, request, field).await;
    }
    assert_eq!(f.redis.dump().await, before);
    pipe.call(claim("k", "a")).await.claimed();
    pipe.finish().await.unwrap();
}

#[tokio::test]
async fn request_id_in_use() {
    let f = Fixture::start(Backend::Redis).await;
    let pipe = open(&f).await;
    hold_lock(&f, "r").await;
    let waiter = pipe.send(waiting_lock("r", "b"));
    let duplicate = with_id(waiter.request_id);
    assert_rejected(&pipe, duplicate.clone(), "request_id").await;
    pipe.call(release("r", "a")).await.released();
    waiter.outcome().await.acquired();
    pipe.call_raw(duplicate).await.unwrap();
}

#[tokio::test]
async fn undecodable_message() {
    let f = Fixture::start(Backend::Redis).await;
    let (pipe, raw) = (open(&f).await, Raw::to(&f.service).await);
    hold_lock(&f, "r").await;
    // A call that is waiting must not keep the stream open.
    let waiter = pipeline_request(1, waiting_lock("r", "b").into_call());
    for bytes in [framed(b"\xff"), framed(b"\x1a\x03\x0a\x01\xff")] {
        let body = raw::Sent::all([framed_message(&waiter), bytes].concat());
        let status = timeout(BOUND, raw.call("Pipeline", &[], body)).await;
        assert_eq!(error_details(&status.unwrap()).reason, "INVALID_FIELD");
        pipe.call(claim("k", "a")).await.claimed();
    }
}
