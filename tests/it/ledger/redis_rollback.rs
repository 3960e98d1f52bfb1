//! MARK_UNCERTAIN where a claim's end did not reach Redis: what the ledger says counts, and nobody is granted the key.

use super::world::{World, flush};
use crate::support::claims::{Answer, FIRST, MINUTE, RETENTION, strict_claim};
use crate::support::requests::{claim, complete, response, token};

/// The key is not granted to anybody, now or when the lease is over; then its result is replayed, or it is uncertain.
async fn ends_as_the_ledger_says(world: &mut World, key: &str, is_done: bool) {
    let early = world.ask(strict_claim(key, "early")).await;
    assert!(!matches!(early, Answer::Claimed(_)), "{early:?}");
    world.advance(MINUTE);
    // The laxer policy of a later claim changes nothing.
    for call in [strict_claim(key, "late"), claim(key, "lax")] {
        let answer = world.ask(call).await;
        if is_done {
            answer.expect_replay(Some(&response(b"done")), 1, RETENTION - MINUTE);
        } else {
            answer.expect_uncertain(1, "holder a", b"");
        }
    }
}

async fn claimed_strictly(world: &World, key: &str) {
    world.ask(strict_claim(key, "a")).await.expect_grant(FIRST);
}

async fn completes(world: &World, key: &str) {
    let completed = world.ask(complete(key, "a", b"done")).await;
    completed.expect_completed(RETENTION);
}

#[tokio::test]
async fn a_strict_claim_that_was_completed_while_redis_was_away_is_replayed_and_others_are_uncertain()
 {
    let mut world = World::start().await;
    claimed_strictly(&world, "silent").await;
    claimed_strictly(&world, "done").await;
    world.redis.kill();
    completes(&world, "done").await;
    world.redis.restart().await;
    ends_as_the_ledger_says(&mut world, "done", true).await;
    ends_as_the_ledger_says(&mut world, "silent", false).await;
}

#[tokio::test]
async fn a_strict_claim_that_an_application_completed_in_its_own_transaction_is_replayed() {
    let mut world = World::start().await;
    claimed_strictly(&world, "done").await;
    claimed_strictly(&world, "rolled back").await;
    let mut sql = world.sql().await;
    for (key, is_done) in [("done", true), ("rolled back", false)] {
        let transaction = sql.transaction().await.expect("a transaction");
        let complete = "SELECT claimlock.complete('default', '', $1, $2, 201, '{}', 'done'::bytea)";
        let completed = transaction.execute(complete, &[&key, &token("a")]).await;
        completed.expect("the token holds the claim");
        let ended = if is_done {
            transaction.commit().await
        } else {
            transaction.rollback().await
        };
        ended.expect("it ends");
    }
    ends_as_the_ledger_says(&mut world, "done", true).await;
    ends_as_the_ledger_says(&mut world, "rolled back", false).await;
}

#[tokio::test]
async fn a_strict_claim_is_replayed_or_uncertain_after_redis_was_emptied() {
    let mut world = World::start().await;
    for (key, is_done) in [("done", true), ("silent", false)] {
        claimed_strictly(&world, key).await;
        if is_done {
            completes(&world, key).await;
        }
        flush(&world.redis).await;
        ends_as_the_ledger_says(&mut world, key, is_done).await;
        flush(&world.redis).await;
        let again = world.ask(strict_claim(key, "again")).await;
        assert!(
            matches!(again, Answer::Uncertain(_) | Answer::Replay(_)),
            "{again:?}"
        );
    }
}

#[tokio::test]
async fn a_strict_claim_is_replayed_or_uncertain_after_redis_went_back_to_an_old_snapshot() {
    let mut world = World::start().await;
    let before_all = world.redis.snapshot();
    for key in ["done", "silent"] {
        claimed_strictly(&world, key).await;
    }
    let in_flight = world.redis.snapshot();
    completes(&world, "done").await;
    world.redis.go_back_to(&in_flight).await;
    ends_as_the_ledger_says(&mut world, "done", true).await;
    world.redis.go_back_to(&in_flight).await;
    ends_as_the_ledger_says(&mut world, "silent", false).await;
    world.redis.go_back_to(&before_all).await;
    let again = world.ask(strict_claim("silent", "again")).await;
    again.expect_uncertain(1, "holder a", b"");
}
