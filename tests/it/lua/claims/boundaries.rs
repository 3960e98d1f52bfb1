//! Everything expires exactly at its deadline, on a frozen clock.

use super::*;

/// At second 0, with a token retention of 7 s.
async fn frozen() -> Runner {
    let mut s = Runner::start().await;
    s.freeze_at(0);
    s.common.memory = Duration::from_secs(7);
    s
}

/// With a lease of 1 s and a retention of 3 s.
async fn granted() -> Runner {
    let mut s = frozen().await;
    s.grant(claim("a").lease(1000).retention(3000)).await;
    s
}

#[tokio::test]
async fn command_deadline_is_inclusive() {
    let mut s = frozen().await;
    s.check_late(claim("a")).await;
    s.common.not_after = s.now().await;
    s.grant(claim("a")).await;
}

#[tokio::test]
async fn lease() {
    let mut s = granted().await;
    let fence = s.now().await;
    s.check(claim("b"), "in_flight ..").await;
    assert_eq!(s.info().await[STATE], "IN_FLIGHT");
    s.freeze_at(1);
    assert_eq!(s.info().await[STATE], "LEASE_OVER");
    let uncertain = format!("uncertain {} 1 '' holder trace 1", fence + 1_000_000);
    s.check(claim("b").strict(), &uncertain).await;
    s.check(resolve(fence, "complete"), "resolved ..").await;
    s.finish().await;
}

#[tokio::test]
async fn completed_record_and_its_tokens() {
    let mut s = granted().await;
    let completed = &format!("completed {}", s.now().await + 3_000_000);
    s.check(complete("a", "done"), completed).await;
    s.freeze_at(3);
    assert_eq!(s.info().await, [""]);
    s.check(claim("a"), "replay 0 '' ..").await;
    s.check(complete("a", "done"), completed).await;
    s.check(abandon("b", "NONE"), "abandoned").await;

    // The record still exists for `b`, which was spent at second 3.
    s.freeze_at(7);
    s.check(complete("a", "done"), "lost NOT_FOUND").await;
    s.check(claim("b"), "lost RELEASED").await;
    s.freeze_at(10);
    s.check(renew("b"), "lost NOT_FOUND").await;
    s.finish().await;
}

#[tokio::test]
async fn in_flight_record_and_its_holder() {
    let mut s = granted().await;
    s.freeze_at(3);
    assert_eq!(s.info().await[STATE], "LEASE_OVER");
    s.freeze_at(4);
    assert_eq!(s.info().await, [""]);
    s.check(claim("b"), "claimed 0 _ 1 _ 0 ..").await;
    // The token retention counts from the end of the lease.
    s.freeze_at(7);
    s.check(claim("a"), "lost TAKEN_OVER").await;
    s.freeze_at(8);
    s.check(claim("a"), "in_flight ..").await;
    s.finish().await;
}

#[tokio::test]
async fn response() {
    let mut s = granted().await;
    s.run(complete("a", "done").argv(11, 2000)).await;
    s.freeze_at(1);
    s.check(claim("b"), "replay 1 done ..").await;
    assert!(s.evict("{k}:r").await);
    s.check(claim("b"), "response_lost").await;
    assert_eq!(s.info().await[RESPONSE_BYTES], "4");
    s.freeze_at(2);
    assert_eq!(s.info().await[RESPONSE_BYTES], "0");
    s.check(claim("b"), "replay 0 '' ..").await;
    s.finish().await;
}

#[tokio::test]
async fn receipt_applies_once_tokens_expire() {
    let mut s = frozen().await;
    s.run(abandon("b", "NONE")).await;
    let completion = complete_with_receipt(s.now().await + HOUR_US);
    s.freeze_at(6);
    s.check(completion.clone(), "lost NOT_FOUND").await;
    // Redis deletes a key only after its expiry time.
    s.freeze_at(7);
    assert_eq!(s.strings().await.len(), 1);
    s.check(completion, "recorded _").await;
    s.finish().await;
}
