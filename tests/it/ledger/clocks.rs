//! Clocks of Redis and of PostgreSQL that have nothing to do with each other.

use super::world::{World, flush};
use crate::support::claims::{
    Answer, FIRST, Grant, HOUR, LEASE, MINUTE, RETENTION, SECOND, lasting,
};
use crate::support::requests::{claim, complete, renew_claim, response};
use claimlock::rpc::proto::CompleteRequest;
use std::time::Duration;

const AN_HOUR: f64 = 3600.0;
const TAKEN_OVER: Grant<'_> = Grant {
    attempt: 2,
    taken_over: true,
    ..FIRST
};

fn complete_for(key: &str, name: &str, retention: Duration) -> CompleteRequest {
    CompleteRequest {
        retention: lasting(retention),
        ..complete(key, name, b"done")
    }
}

/// A claim from its lease to the end of its retention.
async fn goes_as_ever(world: &mut World) {
    world.ask(claim("k", "a")).await.expect_grant(FIRST);
    world.advance(LEASE / 2);
    let renewed = world.ask(renew_claim("k", "a")).await;
    assert!(matches!(renewed, Answer::Renewed(_)), "{renewed:?}");
    world.advance(LEASE * 2 / 3);
    for is_emptied in [false, true] {
        if is_emptied {
            flush(&world.redis).await;
        }
        let other = world.ask(claim("k", "b")).await;
        other.expect_in_flight(1, "holder a", LEASE / 3);
    }
    world.advance(LEASE / 2);
    world.ask(claim("k", "b")).await.expect_grant(TAKEN_OVER);

    let completed = world.ask(complete_for("k", "b", HOUR)).await;
    completed.expect_completed(HOUR);
    world.advance(HOUR - MINUTE);
    for is_emptied in [false, true] {
        if is_emptied {
            flush(&world.redis).await;
        }
        let replay = world.ask(claim("k", "c")).await;
        replay.expect_replay(Some(&response(b"done")), 2, MINUTE);
    }
    world.advance(MINUTE + SECOND);
    world.ask(claim("k", "d")).await.expect_grant(FIRST);
}

#[tokio::test]
async fn leases_and_retentions_last_as_long_while_redis_is_an_hour_ahead_of_postgresql() {
    goes_as_ever(&mut World::with_clocks([AN_HOUR, 0.0]).await).await;
}

#[tokio::test]
async fn leases_and_retentions_last_as_long_while_redis_is_an_hour_behind_postgresql() {
    goes_as_ever(&mut World::with_clocks([0.0, AN_HOUR]).await).await;
}

#[tokio::test]
async fn leases_and_retentions_last_as_long_where_the_clock_of_redis_is_set_an_hour_on_or_back() {
    for jump in [AN_HOUR, -AN_HOUR] {
        let mut world = World::copied_at_leisure().await;
        for key in ["silent", "done", "completed"] {
            world.ask(claim(key, "a")).await.expect_grant(FIRST);
        }
        let completed = world.ask(complete_for("completed", "a", 2 * HOUR)).await;
        completed.expect_completed(2 * HOUR);
        world.jump([jump, 0.0]);

        for key in ["silent", "done"] {
            let other = world.ask(claim(key, "b")).await;
            other.expect_in_flight(1, "holder a", LEASE);
        }
        let done = world.ask(complete("done", "a", b"done")).await;
        done.expect_completed(RETENTION);
        // How long it is kept Redis counts by its own clock, and never longer than the ledger.
        let replay = world.ask(claim("completed", "b")).await;
        let told = if jump > 0.0 { HOUR } else { 2 * HOUR };
        replay.expect_replay(Some(&response(b"done")), 1, told);

        world.advance(MINUTE);
        let silent = world.ask(claim("silent", "b")).await;
        silent.expect_grant(TAKEN_OVER);
        world.advance(2 * HOUR - 2 * MINUTE);
        let replay = world.ask(claim("completed", "b")).await;
        replay.expect_replay(Some(&response(b"done")), 1, MINUTE);
        world.advance(MINUTE + SECOND);
        world.ask(claim("completed", "b")).await.expect_grant(FIRST);
    }
}

#[tokio::test]
async fn a_claim_is_completed_and_replayed_where_the_clock_of_postgresql_is_set_an_hour_on_or_back()
{
    for jump in [AN_HOUR, -AN_HOUR] {
        let mut world = World::copied_at_leisure().await;
        let before = world.ask(claim("k", "a")).await.expect_grant(FIRST);
        world.jump([0.0, jump]);
        // Redis counts the lease by its own clock.
        let other = world.ask(claim("k", "b")).await;
        other.expect_in_flight(1, "holder a", LEASE);
        let completed = world.ask(complete("k", "a", b"done")).await;
        completed.expect_completed(RETENTION);
        for is_emptied in [false, true] {
            if is_emptied {
                flush(&world.redis).await;
            }
            let replay = world.ask(claim("k", "b")).await;
            replay.expect_replay(Some(&response(b"done")), 1, RETENTION);
        }
        let after = world.ask(claim("l", "a")).await.expect_grant(FIRST);
        assert!(after.fencing_token > before.fencing_token);
    }
}
