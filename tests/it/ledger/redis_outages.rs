//! Redis goes away and comes back while streams keep claims alive, while others wait for them, and while operators take them away.

use super::world::{World, ask, patient};
use crate::support::claims::{
    Answer, ClaimCall as _, FIRST, Grant, HOUR, LEASE, MINUTE, RETENTION, SECOND, lasting,
};
use crate::support::eventually;
use crate::support::metrics::Scrape;
use crate::support::redis::name_of_claim;
use crate::support::requests::{claim, complete, response, told_millis};
use crate::support::stream::{Expect as _, Stream, claim_ref, keep, keep_until_close};
use claimlock::rpc::proto::resolve_claim_request::Resolution;
use claimlock::rpc::proto::{ClaimRequest, EraseResponse, Forget, LossReason};

const TAKEN_OVER: Grant<'_> = Grant {
    attempt: 2,
    taken_over: true,
    ..FIRST
};

#[tokio::test]
async fn a_stream_keeps_a_claim_alive_while_redis_is_away_and_ends_it_when_it_closes_after_that() {
    let mut world = World::start().await;
    world.ask(claim("k", "a")).await.expect_grant(FIRST);
    let mut stream = Stream::open(&world.client).await;
    let lease = claim_ref("k", "a");
    stream.ask(keep_until_close(&lease)).await.renewed();
    world.redis.kill();
    for _ in 0..2 {
        world.advance(LEASE * 2 / 3);
        let renewed = stream.ask(keep(&lease)).await.renewed();
        assert!(told_millis(renewed.lease_left) > 20_000, "{renewed:?}");
        let other = world.ask(claim("k", "b")).await;
        other.expect_in_flight(1, "holder a", LEASE);
    }
    // It comes back with a copy whose lease is over.
    world.redis.restart().await;
    let other = world.ask(claim("k", "b")).await;
    other.expect_in_flight(1, "holder a", LEASE);

    stream.ask(keep(&lease)).await.renewed();
    drop(stream);
    let next = eventually("the lease to end with its stream", async || {
        let answer = world.ask(claim("k", "b")).await;
        matches!(answer, Answer::Claimed(_)).then_some(answer)
    });
    next.await.expect_grant(TAKEN_OVER);
}

#[tokio::test]
async fn a_stream_is_told_of_a_takeover_that_redis_did_not_hear_of() {
    let mut world = World::start().await;
    world.ask(claim("k", "a")).await.expect_grant(FIRST);
    let mut stream = Stream::open(&world.client).await;
    let lease = claim_ref("k", "a");
    stream.ask(keep(&lease)).await.renewed();
    // Whoever takes it over does so elsewhere, and that service is gone before Redis is back.
    let elsewhere = world.another().await;
    let other = elsewhere.coordination().await;
    world.redis.kill();
    world.advance(MINUTE);
    ask(&other, claim("k", "b")).await.expect_grant(TAKEN_OVER);
    drop(elsewhere);
    world.redis.restart().await;
    assert_eq!(stream.next_lost().await, (lease, LossReason::TakenOver));
}

#[tokio::test]
async fn those_who_wait_hear_of_a_completion_while_redis_is_away_and_when_it_is_back() {
    let mut world = World::start().await;
    for key in ["away", "back"] {
        world.ask(claim(key, "a")).await.expect_grant(FIRST);
    }
    let client = world.client.clone();
    let (away, back) = (
        ask(&client, patient("away", "b")),
        ask(&client, patient("back", "b")),
    );
    let meanwhile = async {
        // Both are known to wait.
        tokio::time::sleep(SECOND / 2).await;
        world.redis.kill();
        world.ask(complete("away", "a", b"done")).await;
        tokio::time::sleep(SECOND * 2).await;
        world.redis.restart().await;
        world.ask(complete("back", "a", b"done")).await;
    };
    let (away, back, ()) = tokio::join!(away, back, meanwhile);
    for replay in [away, back] {
        assert!(matches!(replay, Answer::Replay(_)), "{replay:?}");
    }
}

#[tokio::test]
async fn what_was_completed_while_redis_was_away_is_replayed_before_the_lease_that_redis_knows_of_is_over()
 {
    let mut world = World::start().await;
    let long = ClaimRequest {
        lease: lasting(MINUTE * 60),
        ..claim("k", "a")
    };
    assert!(matches!(world.ask(long).await, Answer::Claimed(_)));
    world.redis.kill();
    let completed = world.ask(complete("k", "a", b"done")).await;
    completed.expect_completed(RETENTION);
    world.redis.restart().await;
    let replay = world.ask(patient("k", "b")).await;
    replay.expect_replay(Some(&response(b"done")), 1, RETENTION);
}

/// Whether Redis has this response.
async fn has_secret(world: &World, key: &str) -> bool {
    let mut connection = world.redis.connect().await;
    let copy = redis::cmd("GET").arg(name_of_claim(key)).to_owned();
    let copy: Vec<u8> = copy
        .query_async(&mut connection)
        .await
        .expect("it is answered");
    String::from_utf8_lossy(&copy).contains("secretmark")
}

#[tokio::test]
async fn what_an_operator_took_away_while_redis_was_away_goes_from_its_copy_once_it_is_back() {
    let mut world = World::start().await;
    for key in ["forgotten", "erased"] {
        world.ask(claim(key, "a")).await.expect_grant(FIRST);
        let completed = world.ask(complete(key, "a", b"secretmark")).await;
        completed.expect_completed(RETENTION);
        // A busy machine may not have copied it in time: then it does for whoever asks next.
        eventually("its copy", async || {
            world.ask(claim(key, "b")).await;
            has_secret(&world, key).await.then_some(())
        })
        .await;
    }
    world.redis.kill();
    let forget = Resolution::Forget(Forget {});
    world.resolve("forgotten", forget).await;
    let erase = Resolution::EraseResponse(EraseResponse {});
    world.resolve("erased", erase).await;
    world.redis.restart().await;
    for key in ["forgotten", "erased"] {
        eventually("nothing of it to be left", async || {
            (!has_secret(&world, key).await).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn a_response_that_an_operator_corrected_while_redis_was_away_is_replayed_as_it_is_now() {
    let mut world = World::start().await;
    world.ask(claim("k", "a")).await.expect_grant(FIRST);
    let completed = world.ask(complete("k", "a", b"wrong")).await;
    completed.expect_completed(RETENTION);
    world.redis.kill();
    let right = Resolution::Complete(response(b"right"));
    world.resolve("k", right).await;
    world.redis.restart().await;
    let replay = world.ask(claim("k", "b")).await;
    replay.expect_replay(Some(&response(b"right")), 1, RETENTION);
}

#[tokio::test]
async fn a_lease_ends_with_a_stream_that_kept_it_from_when_redis_was_away_on() {
    let mut world = World::start().await;
    let long = ClaimRequest {
        lease: lasting(HOUR),
        ..claim("k", "a")
    };
    assert!(matches!(world.ask(long).await, Answer::Claimed(_)));
    let mut stream = Stream::open(&world.client).await;
    world.redis.kill();
    let lease = claim_ref("k", "a");
    stream.ask(keep_until_close(&lease)).await.renewed();
    // The poll after a new subscription uses Redis only if the last health check passed.
    Scrape::wait_for(&world.service, "claimlock_store_up", 0).await;
    world.redis.restart().await;
    Scrape::wait_for(&world.service, "claimlock_store_up", 1).await;
    let looks = "claimlock_store_duration_seconds_count{script=\"look_at_claim\"}";
    let before = Scrape::of(&world.service).await.value(looks);
    world.redis.run("CLIENT KILL TYPE pubsub").await;
    eventually("the lease to be looked at", async || {
        let now = Scrape::of(&world.service).await.value(looks);
        (now > before).then_some(())
    })
    .await;
    drop(stream);
    eventually("the lease to end with its stream", async || {
        let answer = world.ask(claim("k", "b")).await;
        matches!(answer, Answer::Claimed(_)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_copy_that_no_script_wrote_keeps_nobody_from_a_key_that_the_ledger_knows() {
    let world = World::copied_at_leisure().await;
    world.ask(claim("k", "a")).await.expect_grant(FIRST);
    let completed = world.ask(complete("k", "a", b"done")).await;
    completed.expect_completed(RETENTION);
    let mut connection = world.redis.connect().await;
    for (command, value) in [("SET", "garbage"), ("SET", ""), ("LPUSH", "a list")] {
        let mut broken = redis::pipe();
        broken.cmd("DEL").arg(name_of_claim("k"));
        broken.cmd(command).arg(name_of_claim("k")).arg(value);
        let broken = broken.exec_async(&mut connection).await;
        broken.expect("it is answered");
        // While the ledger is new a record may be of what Redis alone knows.
        let replay = eventually("an answer", async || {
            claim("k", "b").send(world.client.clone()).await.ok()
        });
        let replay = replay.await;
        replay.expect_replay(Some(&response(b"done")), 1, RETENTION);
    }
    // The copy is one again.
    let sql = world.sql().await;
    let lost = sql.batch_execute("TRUNCATE claimlock.claims").await;
    lost.expect("it may");
    let replay = world.ask(claim("k", "b")).await;
    replay.expect_replay(Some(&response(b"done")), 1, RETENTION);
}
