//! Each call of a stream, and its twin by itself.

use super::*;
use crate::support::answers::Answer;
use crate::support::failures::{Told, told};
use crate::support::pipeline::OnStream;
use crate::support::requests::{abandon, complete, renew_claim, renew_lock, share};
use claimlock::rpc::proto::{AbandonEffect, CompleteRequest, RenewClaimRequest};
use claimlock_client::json::to_value;
use serde_json::Value;

/// What no two grants have in common.
const OF_ITS_OWN: [&str; 11] = [
    "fencingToken",
    "leaseLeft",
    "retentionLeft",
    "claimedAt",
    "completedAt",
    "receipt",
    "retryAfter",
    "since",
    "waited",
    "heldFor",
    "freeIn",
];

fn without_its_own(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            for (name, field) in fields {
                *field = match OF_ITS_OWN.contains(&name.as_str()) {
                    true => Value::from("there"),
                    false => without_its_own(field.take()),
                };
            }
        }
        Value::Array(items) => {
            for item in items {
                *item = without_its_own(item.take());
            }
        }
        _ => {}
    }
    value
}

fn seen<C: OnStream>(answer: Answer<C::Answer>) -> Result<Value, (Told, String)> {
    match answer {
        Ok(answer) => Ok(without_its_own(to_value(C::ANSWER, answer.get_ref()))),
        Err(status) => {
            // A stream names them in its text alone.
            let fields = Vec::new();
            let told = Told {
                fields,
                ..told(&status)
            };
            Err((told, status.message().to_owned()))
        }
    }
}

impl World {
    /// The same call about two names, one each way. What it came to, which has this in it.
    async fn alike<C: OnStream>(&self, about: &str, call: impl Fn(&str) -> C, has: &str) {
        let alone = call(&format!("alone-{about}")).alone(self.client.clone());
        let alone = seen::<C>(alone.await);
        let on_stream = self.stream.ask(call(&format!("stream-{about}"))).await;
        assert_eq!(seen::<C>(on_stream), alone);
        let came = format!("{alone:?}");
        assert!(came.contains(has), "{came} has no {has}");
    }
}

#[tokio::test]
async fn every_call_on_a_claim_is_answered_as_its_unary_twin() {
    let world = World::start().await;
    let other_request = |key: &str| ClaimRequest {
        operation: "another".to_owned(),
        ..claim(key, "b")
    };
    let renewal = |key: &str| RenewClaimRequest {
        checkpoint: Some(b"half"[..].into()),
        ..renew_claim(key, "a")
    };
    world
        .alike("k", |key| long_claim(key, "a"), "claimed")
        .await;
    world
        .alike("k", |key| long_claim(key, "a"), "alreadyHeld")
        .await;
    world.alike("k", |key| claim(key, "b"), "inFlight").await;
    world.alike("k", other_request, "mismatch").await;
    world.alike("k", renewal, "renewed").await;
    world
        .alike("k", |key| renew_claim(key, "b"), "TAKEN_OVER")
        .await;
    world
        .alike("k", |key| complete(key, "b", b"x"), "TAKEN_OVER")
        .await;
    world
        .alike("k", |key| complete(key, "a", b"x"), "completed")
        .await;
    world
        .alike("k", |key| complete(key, "a", b"x"), "completed")
        .await;
    world
        .alike("k", |key| complete(key, "a", b"y"), "COMPLETED")
        .await;
    world.alike("k", |key| claim(key, "b"), "replay").await;
    let abandoning = |name: &'static str, effect| move |key: &str| abandon(key, name, effect);
    let none = AbandonEffect::None;
    world.alike("k", abandoning("a", none), "COMPLETED").await;
    world
        .alike("given-up", |key| claim(key, "a"), "claimed")
        .await;
    world
        .alike("given-up", abandoning("a", none), "abandoned")
        .await;
    world
        .alike("given-up", |key| claim(key, "a"), "RELEASED")
        .await;
    world
        .alike("given-up", |key| claim(key, "b"), "attempt")
        .await;
    let unknown = AbandonEffect::Unknown;
    world
        .alike("given-up", abandoning("b", unknown), "abandoned")
        .await;
    world
        .alike("given-up", |key| claim(key, "c"), "takenOver")
        .await;
    world.finish().await;
}

#[tokio::test]
async fn every_call_on_a_lock_is_answered_as_its_unary_twin() {
    let world = World::start().await;
    let waits_a_little = |resource: &str| AcquireLockRequest {
        wait: proto_duration(Duration::from_millis(20)),
        ..acquire(resource, "b")
    };
    world
        .alike("l", |name| acquire(name, "a"), "acquired")
        .await;
    world
        .alike("l", |name| acquire(name, "a"), "alreadyHeld")
        .await;
    world.alike("l", |name| acquire(name, "b"), "held").await;
    world.alike("l", waits_a_little, "held").await;
    world
        .alike("l", |name| share(name, "a", 3), "INVALID_FIELD")
        .await;
    world
        .alike("l", |name| renew_lock(name, "a"), "renewed")
        .await;
    world.alike("l", |name| renew_lock(name, "b"), "lost").await;
    world.alike("l", |name| release(name, "b"), "lost").await;
    world
        .alike("l", |name| release(name, "a"), "released")
        .await;
    world
        .alike("l", |name| release(name, "a"), "released")
        .await;
    world
        .alike("l", |name| renew_lock(name, "a"), "RELEASED")
        .await;
    world
        .alike("l", |name| acquire(name, "a"), "RELEASED")
        .await;
    world
        .alike("l", |name| share(name, "c", 2), "acquired")
        .await;
    world
        .alike("l", |name| share(name, "d", 2), "acquired")
        .await;
    world.alike("l", |name| share(name, "f", 2), "held").await;
    world.finish().await;
}

#[tokio::test]
async fn every_call_fails_as_its_unary_twin() {
    let settings = Settings {
        max_response_body: 1000,
        store_timeout: Duration::from_millis(300),
        ..Settings::default()
    };
    let world = World::with(settings).await;
    let too_large = |key: &str| complete(key, "a", &[0; 2000]);
    let two_fields = |key: &str| CompleteRequest {
        claim_token: "short".to_owned(),
        retention: proto_duration(Duration::from_millis(1)),
        ..complete(key, "a", b"")
    };
    world.alike("k", too_large, "TOO_LARGE").await;
    world.alike("k", two_fields, "INVALID_FIELD").await;
    world.alike("k", |_| claim("", "a"), "INVALID_FIELD").await;
    world
        .alike("k", |_| renew_claim("", "a"), "INVALID_FIELD")
        .await;
    let no_key = |_: &str| abandon("", "a", AbandonEffect::None);
    world.alike("k", no_key, "INVALID_FIELD").await;
    world
        .alike("l", |_| acquire("", "a"), "INVALID_FIELD")
        .await;
    world
        .alike("l", |_| renew_lock("", "a"), "INVALID_FIELD")
        .await;
    world
        .alike("l", |_| release("", "a"), "INVALID_FIELD")
        .await;
    world.redis.stop_process();
    world
        .alike("k", |key| claim(key, "a"), "STORE_UNAVAILABLE")
        .await;
    world
        .alike("l", |name| acquire(name, "a"), "STORE_UNAVAILABLE")
        .await;
    world
        .alike("l", |name| release(name, "a"), "STORE_UNAVAILABLE")
        .await;
    world.redis.resume_process();
}

#[tokio::test]
async fn realtime_a_deadline_is_that_of_one_call() {
    let world = World::start().await;
    world.redis.stop_process();
    let soon = Duration::from_millis(100);
    let hasty = world.stream.send_within(claim("hasty", "a"), Some(soon));
    let patient = world.stream.send_within(claim("patient", "a"), Some(LONG));
    let unhurried = world.stream.send(claim("unhurried", "a"));
    let failed = told(&hasty.comes().await.expect_err("its time is over"));
    assert_eq!(failed.reason, "DEADLINE_EXCEEDED");
    world.redis.resume_process();
    claimed(patient.comes().await);
    claimed(unhurried.comes().await);
    // Whoever gave up so soon is not thought to hold anything.
    eventually("the key to be free", async || {
        let request = claim("hasty", "b");
        let answer = world
            .client
            .clone()
            .claim(request)
            .await
            .expect("an answer");
        let outcome = answer.into_inner().outcome.expect("an outcome");
        matches!(
            outcome,
            claimlock::rpc::proto::claim_response::Outcome::Claimed(_)
        )
        .then_some(())
    })
    .await;

    // A wait is cut to what the deadline leaves.
    acquired(world.stream.ask(waits_for("lock", "a")).await);
    let a_while = Some(Duration::from_secs(1));
    let waiter = world.stream.send_within(waits_for("lock", "b"), a_while);
    held(waiter.comes().await);
    world.finish().await;
}
