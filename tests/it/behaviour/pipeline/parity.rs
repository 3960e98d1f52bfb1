//! Each call has the same result on a Pipeline as in a unary RPC.

use super::*;
use crate::support::claims::save;
use crate::support::pipeline::unary;
use AbandonEffect::{None as NoEffect, Unknown};
use serde_json::Value;
use tonic::Status;

/// Fields whose values differ between any two grants.
const VOLATILE: &str = "fencingToken leaseLeft retentionLeft claimedAt completedAt receipt identity retryAfter since waited heldFor freeIn";

fn mask(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.iter_mut().for_each(|(name, field)| {
            match VOLATILE.split(' ').any(|volatile| volatile == name) {
                true => *field = Value::Null,
                false => mask(field),
            }
        }),
        Value::Array(items) => items.iter_mut().for_each(mask),
        _ => {}
    }
}

fn describe(result: Result<CallResult, Status>) -> String {
    match result {
        Ok(result) => {
            let (request_id, result) = (0, Some(result));
            let response = PipelineResponse { request_id, result };
            let mut value = claimlock_client::json::to_value("PipelineResponse", &response);
            mask(&mut value);
            value.to_string()
        }
        Err(status) => format!("{:?} {}", error_details(&status), status.message()),
    }
}

/// A call on a given key or resource, and text that its result must contain.
type Step = (fn(&str) -> Call, &'static str);

/// Runs the steps on one name with unary RPCs, and on another with a Pipeline.
async fn compare(f: &Fixture, name: &str, steps: &[Step]) {
    let pipe = open(f).await;
    for (n, (call, expected)) in steps.iter().enumerate() {
        let (unary, piped) = tokio::join!(
            unary(f.client(), call(&format!("unary-{name}"))),
            pipe.call_raw(pipeline_request(1, call(&format!("piped-{name}")))),
        );
        let unary = describe(unary);
        assert_eq!(describe(piped), unary, "{name}, step {n}");
        assert!(unary.contains(expected), "{name}, step {n}: {unary}");
    }
    pipe.finish().await.unwrap();
}

#[behaviour(claims)]
async fn claims(f: &mut Fixture) {
    #[rustfmt::skip]
    let completed: &[Step] = &[
        (|k| long_claim(k, "a").into_call(), "claimed"),
        (|k| long_claim(k, "a").into_call(), "alreadyHeld"),
        (|k| claim(k, "b").into_call(), "inFlight"),
        (|k| ClaimRequest { operation: "other".into(), ..claim(k, "b") }.into_call(), "mismatch"),
        (|k| save(k, "a", b"half", 0).into_call(), "renewed"),
        (|k| renew_claim(k, "b").into_call(), "TAKEN_OVER"),
        (|k| complete(k, "b", b"x").into_call(), "TAKEN_OVER"),
        (|k| complete(k, "a", b"x").into_call(), "completed"),
        (|k| complete(k, "a", b"x").into_call(), "completed"),
        (|k| complete(k, "a", b"y").into_call(), "COMPLETED"),
        (|k| claim(k, "b").into_call(), "replay"),
        (|k| abandon(k, "a", NoEffect).into_call(), "COMPLETED"),
    ];
    compare(f, "completed", completed).await;
    let abandoned: &[Step] = &[
        (|k| claim(k, "a").into_call(), "claimed"),
        (|k| abandon(k, "a", NoEffect).into_call(), "abandoned"),
        (|k| claim(k, "a").into_call(), "RELEASED"),
        (|k| claim(k, "b").into_call(), "attempt"),
        (|k| abandon(k, "b", Unknown).into_call(), "abandoned"),
        (|k| claim(k, "c").into_call(), "takenOver"),
    ];
    compare(f, "abandoned", abandoned).await;
}

#[behaviour(locks)]
async fn exclusive_locks(f: &mut Fixture) {
    #[rustfmt::skip]
    let steps: &[Step] = &[
        (|r| acquire(r, "a").into_call(), "acquired"),
        (|r| acquire(r, "a").into_call(), "alreadyHeld"),
        (|r| acquire(r, "b").into_call(), "held"),
        (|r| AcquireLockRequest { wait: millis(20), ..acquire(r, "b") }.into_call(), "held"),
        (|r| share(r, "a", 3).into_call(), "INVALID_FIELD"),
        (|r| renew_lock(r, "a").into_call(), "renewed"),
        (|r| renew_lock(r, "b").into_call(), "lost"),
        (|r| release(r, "b").into_call(), "lost"),
        (|r| release(r, "a").into_call(), "released"),
        (|r| release(r, "a").into_call(), "released"),
        (|r| renew_lock(r, "a").into_call(), "RELEASED"),
        (|r| acquire(r, "a").into_call(), "RELEASED"),
    ];
    compare(f, "exclusive", steps).await;
}

#[behaviour(locks, shared)]
async fn shared_locks(f: &mut Fixture) {
    let steps: &[Step] = &[
        (|r| share(r, "a", 2).into_call(), "acquired"),
        (|r| share(r, "b", 2).into_call(), "acquired"),
        (|r| share(r, "c", 2).into_call(), "held"),
    ];
    compare(f, "shared", steps).await;
}

#[behaviour(claims, locks, redis_claims)]
async fn errors(backend: Backend) {
    let mut settings = store_timeout(Duration::from_millis(200));
    settings.max_response_body = 1000;
    let f = Fixture::with(backend, settings).await;
    let invalid: &[Step] = &[
        (|k| complete(k, "a", &[0; 2000]).into_call(), "TOO_LARGE"),
        (|_| complete("", "!", b"").into_call(), "claim_token"),
        (|_| claim("", "a").into_call(), "INVALID_FIELD"),
        (|_| renew_claim("", "a").into_call(), "INVALID_FIELD"),
        (|_| abandon("", "a", NoEffect).into_call(), "INVALID_FIELD"),
        (|_| acquire("", "a").into_call(), "INVALID_FIELD"),
        (|_| renew_lock("", "a").into_call(), "INVALID_FIELD"),
        (|_| release("", "a").into_call(), "INVALID_FIELD"),
    ];
    compare(&f, "invalid", invalid).await;
    pause_redis(&f);
    let unavailable: &[Step] = &[
        (|k| claim(k, "a").into_call(), "STORE_UNAVAILABLE"),
        (|r| acquire(r, "a").into_call(), "STORE_UNAVAILABLE"),
        (|r| release(r, "a").into_call(), "STORE_UNAVAILABLE"),
    ];
    compare(&f, "unavailable", unavailable).await;
}

#[behaviour(locks)]
async fn realtime_timeout_is_per_call(f: &mut Fixture) {
    let pipe = open(f).await;
    f.redis.stop_process();
    let short = pipe.send_within(long_claim("short", "a"), Some(Duration::from_millis(100)));
    let long = pipe.send_within(claim("long", "a"), Some(LONG));
    let none = pipe.send(claim("none", "a"));
    assert_eq!(
        error_details(&short.result().await.unwrap_err()).reason,
        "DEADLINE_EXCEEDED"
    );
    f.redis.resume_process();
    assert_new_grants(vec![long, none]).await;
    when_free(f, claim("short", "b")).await.claimed();

    // The timeout shortens a wait.
    hold_lock(f, "r").await;
    let waiter = pipe.send_within(waiting_lock("r", "b"), Some(Duration::from_millis(500)));
    waiter.outcome().await.held();
}
