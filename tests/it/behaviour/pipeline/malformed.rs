//! Messages that are no calls: each is answered with an error, and the stream goes on.

use super::*;
use crate::support::failures::told;
use crate::support::pipeline::as_status;
use crate::support::raw::{Raw, Sent, framed, framed_message};
use claimlock::rpc::proto::PipelineRequest;
use claimlock::rpc::proto::pipeline_request::Call;
use claimlock::rpc::proto::pipeline_response::Result as Outcome;
use tonic::Code;

fn with_id(request_id: i64) -> PipelineRequest {
    PipelineRequest {
        request_id,
        timeout: None,
        call: Some(Call::Claim(claim("key", "a"))),
    }
}

async fn is_refused(world: &World, request: PipelineRequest, field: &str) {
    let what = format!("{request:?}");
    let outcome = world.stream.send_as_it_is(request).await;
    let Ok(Outcome::Error(error)) = outcome else {
        panic!("{what}: {outcome:?}");
    };
    assert!(error.message.contains(field), "{what}: {error:?}");
    let told = told(&as_status(error));
    assert_eq!(
        (told.code, told.reason.as_str(), told.retry_after),
        (Code::InvalidArgument, "INVALID_FIELD", None),
        "{what}"
    );
}

#[tokio::test]
async fn a_malformed_call_is_answered_with_an_error_and_the_stream_goes_on() {
    let world = World::start().await;
    let before = world.redis.dump().await;
    let timeout = |seconds, nanos| PipelineRequest {
        timeout: Some(prost_types::Duration { seconds, nanos }),
        ..with_id(1)
    };
    for (request, field) in [
        (with_id(0), "request_id"),
        (with_id(-1), "request_id"),
        (timeout(0, 0), "timeout"),
        (timeout(-1, 0), "duration"),
        (timeout(1, -1), "duration"),
        (
            PipelineRequest {
                call: None,
                ..with_id(1)
            },
            "call",
        ),
        (
            PipelineRequest {
                call: Some(Call::Claim(ClaimRequest::default())),
                ..with_id(1)
            },
            "key",
        ),
    ] {
        is_refused(&world, request, field).await;
    }
    assert_eq!(world.redis.dump().await, before);
    claimed(world.stream.ask(claim("key", "a")).await);
    world.finish().await;
}

#[tokio::test]
async fn a_request_id_can_be_used_again_once_its_call_is_answered_and_not_before() {
    let world = World::start().await;
    acquired(world.stream.ask(acquire("lock", "a")).await);
    let waiter = world.stream.send(waits_for("lock", "b"));
    let in_use = with_id(waiter.request_id);
    is_refused(&world, in_use.clone(), "request_id").await;
    world
        .stream
        .ask(release("lock", "a"))
        .await
        .expect("it is released");
    acquired(waiter.comes().await);
    let outcome = world.stream.send_as_it_is(in_use).await;
    assert!(matches!(outcome, Ok(Outcome::Claim(_))), "{outcome:?}");
    world.finish().await;
}

#[tokio::test]
async fn bytes_that_are_no_message_end_their_stream_and_no_other() {
    let world = World::start().await;
    let raw = Raw::to(&world.service).await;
    for bytes in [framed(b"\xff"), framed(&[0x1a, 0x03, 0x0a, 0x01, 0xff])] {
        let sent = Sent::all([framed_message(&with_id(1)), bytes].concat());
        let status = raw.call("Pipeline", &[], sent).await;
        assert_eq!(told(&status).reason, "INVALID_FIELD", "{status:?}");
        claimed(world.stream.ask(claim("key", "a")).await);
    }
    world.finish().await;
}

#[tokio::test]
async fn a_stream_that_reads_no_more_ends_at_once_though_a_call_on_it_waits() {
    let world = World::start().await;
    acquired(world.stream.ask(acquire("lock", "a")).await);
    let waits = PipelineRequest {
        call: Some(Call::AcquireLock(waits_for("lock", "b"))),
        ..with_id(1)
    };
    let sent = Sent::all([framed_message(&waits), framed(b"\xff")].concat());
    let raw = Raw::to(&world.service).await;
    // Much sooner than the wait is over.
    let ended = tokio::time::timeout(Duration::from_secs(30), raw.call("Pipeline", &[], sent));
    let status = ended.await.expect("it ends");
    assert_eq!(told(&status).reason, "INVALID_FIELD", "{status:?}");
    world.finish().await;
}
