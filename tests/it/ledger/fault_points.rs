//! Services that end, or stand still, between two steps that belong together.

use super::world::{ask, faults, flush, on_ledger, patient};
use crate::support::answers::{acquired, claimed};
use crate::support::calls::force_release;
use crate::support::claims::{
    Answer, ClaimCall, FIRST, Grant, HOUR, LEASE, RETENTION, claim_with_body, lasting, save,
};
use crate::support::eventually;
use crate::support::metrics::Scrape;
use crate::support::postgres::{Postgres, connect};
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::requests::{abandon, acquire, claim, complete, response};
use crate::support::service::settle;
use crate::support::service::{Coordination, Service};
use crate::support::stream::{Expect as _, Stream, claim_ref, keep, keep_until_close, lock_ref};
use claimlock::rpc::proto::{AbandonEffect, ClaimRequest, LossReason};
use futures_util::future::join_all;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::time::sleep;

/// A Redis, a ledger, and a service that nothing happens to.
struct Steps {
    redis: RedisServer,
    postgres: Postgres,
    url: String,
    client: Coordination,
    service: Service,
}

impl Steps {
    async fn start() -> Self {
        let (redis, postgres) = tokio::join!(RedisServer::start(), Postgres::start());
        let url = postgres.new_url().await;
        let service = Service::with(&redis, on_ledger(&url)).await;
        Self {
            client: service.coordination().await,
            redis,
            postgres,
            url,
            service,
        }
    }

    /// Another service, to which this happens.
    async fn faulty(&self, what: String) -> Program {
        let faults = faults(what);
        // A part of the store's time is what a copy is given.
        let flags = ["--ledger-url", &self.url, "--store-timeout", "30s"];
        let program = Program::serve_with(&faults, &self.redis.url(), &flags).await;
        program.is_ready().await;
        program
    }

    async fn ask(&self, call: impl ClaimCall + Clone) -> Answer {
        ask(&self.client, call).await
    }

    /// What Redis has to say alone is the result.
    async fn redis_alone_replays(&mut self, key: &str, body: &[u8]) {
        self.postgres.stop();
        let answer = self.ask(claim(key, "after-all")).await;
        answer.expect_replay(Some(&response(body)), 1, RETENTION);
        self.postgres.start_again().await;
        // Whoever asks next is not to be told that it is away.
        connect(&self.url).await.expect("it answers");
    }
}

#[tokio::test]
async fn a_service_that_ends_at_a_claim_with_another_request_does_not_spoil_the_replay_of_the_right_one()
 {
    let mut steps = Steps::start().await;
    let places = [
        "claim.before-ledger",
        "claim.before-mirror",
        "claim.after-mirror",
    ];
    let programs = places.map(|place| steps.faulty(format!("{place}=end@1")));
    for (place, mut program) in places.into_iter().zip(join_all(programs).await) {
        steps.ask(claim(place, "a")).await.expect_grant(FIRST);
        let completed = steps.ask(complete(place, "a", b"done")).await;
        completed.expect_completed(RETENTION);
        flush(&steps.redis).await;

        let poisoned = program
            .coordination()
            .await
            .claim(claim_with_body(place, "b", b"another request"))
            .await;
        assert!(poisoned.is_err(), "{place}: {poisoned:?}");
        program.ends().await;

        let right = steps.ask(claim(place, "c")).await;
        right.expect_replay(Some(&response(b"done")), 1, RETENTION);
        let wrong = steps.ask(claim_with_body(place, "b", b"another request"));
        wrong.await.expect_mismatch("POST /v1/charges");
        steps.redis_alone_replays(place, b"done").await;
    }
}

#[tokio::test]
async fn a_service_that_ends_at_a_renewal_leaves_the_claim_with_its_holder() {
    let steps = Steps::start().await;
    let places = [
        "renew.before-ledger",
        "renew.before-mirror",
        "renew.after-mirror",
    ];
    let programs = places.map(|place| steps.faulty(format!("{place}=end@1")));
    for (place, mut program) in places.into_iter().zip(join_all(programs).await) {
        steps.ask(claim(place, "a")).await.expect_grant(FIRST);
        let saves = save(place, "a", b"half done", 1);
        let mut caller = program.coordination().await;
        let unheard = caller.renew_claim(saves.clone()).await;
        assert!(unheard.is_err(), "{place}: {unheard:?}");
        program.ends().await;

        let other = steps.ask(claim(place, "b")).await;
        other.expect_in_flight(1, "holder a", LEASE);
        let renewed = steps.ask(saves).await;
        assert!(
            matches!(renewed, Answer::Renewed(_)),
            "{place}: {renewed:?}"
        );
        let completed = steps.ask(complete(place, "a", b"done")).await;
        completed.expect_completed(RETENTION);
        let replay = steps.ask(claim(place, "b")).await;
        replay.expect_replay(Some(&response(b"done")), 1, RETENTION);
    }
}

#[tokio::test]
async fn a_service_that_ends_at_an_abandon_leaves_the_key_to_one_other_once_it_is_asked_again() {
    let steps = Steps::start().await;
    let places = [
        "abandon.before-ledger",
        "abandon.before-mirror",
        "abandon.after-mirror",
    ];
    let programs = places.map(|place| steps.faulty(format!("{place}=end@1")));
    for (place, mut program) in places.into_iter().zip(join_all(programs).await) {
        steps.ask(claim(place, "a")).await.expect_grant(FIRST);
        let gives_up = abandon(place, "a", AbandonEffect::None);
        let mut caller = program.coordination().await;
        let unheard = caller.abandon(gives_up.clone()).await;
        assert!(unheard.is_err(), "{place}: {unheard:?}");
        program.ends().await;

        assert_eq!(steps.ask(gives_up).await, Answer::Abandoned, "{place}");
        let next = steps.ask(claim(place, "b")).await;
        next.expect_grant(Grant {
            attempt: 2,
            ..FIRST
        });
        let other = steps.ask(claim(place, "c")).await;
        other.expect_in_flight(2, "holder b", LEASE);
        let late = steps.ask(complete(place, "a", b"done")).await;
        assert_eq!(late, Answer::Lost(LossReason::Released), "{place}");
    }
}

/// Where a service stands still until the test lets it go on.
struct Gate(TempDir);

impl Gate {
    fn new() -> Self {
        Self(TempDir::new().expect("a temporary folder"))
    }

    fn file(&self) -> PathBuf {
        self.0.path().join("gate")
    }

    fn at(&self, place: &str) -> String {
        format!("{place}=stand@{}", self.file().display())
    }

    async fn is_reached(&self) {
        eventually("the service to come there", async || {
            self.file().exists().then_some(())
        })
        .await;
    }

    fn opens(&self) {
        fs::remove_file(self.file()).expect("somebody stands there");
    }
}

#[tokio::test]
async fn a_service_that_copies_late_that_a_claim_is_in_flight_leaves_redis_with_its_completion() {
    let mut steps = Steps::start().await;
    let gate = Gate::new();
    let slow = steps.faulty(gate.at("claim.before-mirror")).await;
    let slow = slow.coordination().await;
    steps.ask(claim("k", "a")).await.expect_grant(FIRST);
    flush(&steps.redis).await;

    let duplicate = ask(&slow, claim("k", "b"));
    let meanwhile = async {
        gate.is_reached().await;
        let completed = steps.ask(complete("k", "a", b"done")).await;
        completed.expect_completed(RETENTION);
        gate.opens();
    };
    let (duplicate, ()) = tokio::join!(duplicate, meanwhile);
    duplicate.expect_in_flight(1, "holder a", LEASE);
    steps.redis_alone_replays("k", b"done").await;
}

#[tokio::test]
async fn a_completion_that_is_copied_late_into_an_emptied_redis_is_replayed_from_there() {
    let mut steps = Steps::start().await;
    let gate = Gate::new();
    let slow = steps.faulty(gate.at("complete.before-mirror")).await;
    let slow = slow.coordination().await;
    ask(&slow, claim("k", "a")).await.expect_grant(FIRST);

    let completion = ask(&slow, complete("k", "a", b"done"));
    let meanwhile = async {
        gate.is_reached().await;
        flush(&steps.redis).await;
        let replay = steps.ask(claim("k", "b")).await;
        replay.expect_replay(Some(&response(b"done")), 1, RETENTION);
        flush(&steps.redis).await;
        gate.opens();
    };
    let (completion, ()) = tokio::join!(completion, meanwhile);
    completion.expect_completed(RETENTION);
    steps.redis_alone_replays("k", b"done").await;
}

#[tokio::test]
async fn a_lease_that_redis_hears_of_late_is_over_when_the_ledger_says_so() {
    const SHORT: Duration = Duration::from_secs(2);
    let steps = Steps::start().await;
    let gate = Gate::new();
    // A part of this is what a copy is given.
    let (faults, timeout) = (faults(gate.at("claim.before-mirror")), "30s");
    let flags = ["--ledger-url", &steps.url, "--store-timeout", timeout];
    let slow = Program::serve_with(&faults, &steps.redis.url(), &flags).await;
    slow.is_ready().await;
    let slow = slow.coordination().await;

    let granted = ClaimRequest {
        lease: lasting(SHORT),
        ..claim("k", "a")
    };
    let meanwhile = async {
        gate.is_reached().await;
        let was_granted_by = Instant::now();
        steps.redis.stop_process();
        gate.opens();
        // The copy is on its way for most of the lease.
        sleep(SHORT * 3 / 4).await;
        steps.redis.resume_process();
        was_granted_by
    };
    let (granted, was_granted_by) = tokio::join!(ask(&slow, granted), meanwhile);
    assert!(matches!(granted, Answer::Claimed(_)), "{granted:?}");
    sleep((SHORT * 5 / 4).saturating_sub(was_granted_by.elapsed())).await;
    let next = steps.ask(claim("k", "b")).await;
    next.expect_grant(Grant {
        attempt: 2,
        taken_over: true,
        ..FIRST
    });
}

#[tokio::test]
async fn a_grant_whose_caller_goes_away_before_it_is_copied_is_taken_back_and_goes_to_whoever_waits()
 {
    let steps = Steps::start().await;
    let gate = Gate::new();
    let slow = steps.faulty(gate.at("claim.before-mirror")).await;
    let mut caller = slow.coordination().await;
    tokio::select! {
        answer = caller.claim(claim("k", "a")) => panic!("it goes away unheard: {answer:?}"),
        () = gate.is_reached() => {}
    }
    let began = Instant::now();
    let meanwhile = async {
        // It is in flight as far as anybody knows.
        let other = steps.ask(claim("k", "c")).await;
        other.expect_in_flight(1, "holder a", LEASE);
        gate.opens();
    };
    let (next, ()) = tokio::join!(steps.ask(patient("k", "b")), meanwhile);
    next.expect_grant(FIRST);
    assert!(began.elapsed() < LEASE);
}

#[tokio::test]
async fn a_service_that_ends_while_it_takes_back_a_grant_leaves_the_key_to_whoever_waits() {
    const SHORT: Duration = Duration::from_secs(2);
    let steps = Steps::start().await;
    for (place, lease) in [
        // Nothing is taken back, and the grant ends with its lease.
        ("undo.before-ledger", SHORT),
        ("undo.before-mirror", HOUR),
        ("undo.after-mirror", HOUR),
    ] {
        let gate = Gate::new();
        let faults = format!("{} {place}=end@1", gate.at("claim.before-mirror"));
        let mut program = steps.faulty(faults).await;
        let mut caller = program.coordination().await;
        let unheard = ClaimRequest {
            lease: lasting(lease),
            ..claim(place, "a")
        };
        tokio::select! {
            answer = caller.claim(unheard) => panic!("it goes away unheard: {answer:?}"),
            () = gate.is_reached() => {}
        }
        settle(&program.channel().await).await;
        gate.opens();
        program.ends().await;
        let next = steps.ask(patient(place, "b")).await;
        let is_taken_back = lease != SHORT;
        next.expect_grant(Grant {
            attempt: if is_taken_back { 1 } else { 2 },
            taken_over: !is_taken_back,
            ..FIRST
        });
    }
}

async fn has_tried_to_end_a_lease(service: &Service) {
    eventually("the service to try to end the lease", async || {
        let tried = "claimlock_ledger_duration_seconds_count{statement=\"end_lease\"}";
        (Scrape::of(service).await.value(tried) > 0.0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_lease_that_another_stream_is_just_renewing_does_not_end_with_the_one_that_had_it() {
    let steps = Steps::start().await;
    let service = Service::with(&steps.redis, on_ledger(&steps.url)).await;
    steps.ask(claim("k", "a")).await.expect_grant(FIRST);
    let lease = claim_ref("k", "a");
    let mut old = Stream::open(&service.coordination().await).await;
    old.ask(keep_until_close(&lease)).await.renewed();

    let gate = Gate::new();
    let slow = steps.faulty(gate.at("renew.before-mirror")).await;
    let mut new = Stream::open(&slow.coordination().await).await;
    new.send(keep_until_close(&lease)).await;
    gate.is_reached().await;
    drop(old);
    has_tried_to_end_a_lease(&service).await;
    gate.opens();
    new.next().await.outcome.expect("an outcome").renewed();
    // It ends when it has nothing more to clean up.
    service.stop().await.expect("it ends well");
    let other = steps.ask(claim("k", "b")).await;
    other.expect_in_flight(1, "holder a", LEASE);
}

#[tokio::test]
async fn a_lease_does_not_end_with_a_stream_that_had_it_before_one_of_whose_renewal_redis_never_hears()
 {
    let steps = Steps::start().await;
    let service = Service::with(&steps.redis, on_ledger(&steps.url)).await;
    steps.ask(claim("k", "a")).await.expect_grant(FIRST);
    let lease = claim_ref("k", "a");
    let mut old = Stream::open(&service.coordination().await).await;
    old.ask(keep_until_close(&lease)).await.renewed();

    let mut other = steps.faulty("renew.before-mirror=end@1".to_owned()).await;
    let mut new = Stream::open(&other.coordination().await).await;
    new.send(keep_until_close(&lease)).await;
    other.ends().await;
    drop(old);
    has_tried_to_end_a_lease(&service).await;
    service.stop().await.expect("it ends well");
    let other = steps.ask(claim("k", "b")).await;
    other.expect_in_flight(1, "holder a", LEASE);
}

#[tokio::test]
async fn a_stream_is_notified_of_a_takeover_when_the_cache_write_of_its_renewal_is_late() {
    let steps = Steps::start().await;
    let brief = Duration::from_millis(100);
    for takeover_is_cached_first in [false, true] {
        let key = format!("cached first: {takeover_is_cached_first}");
        let gate = Gate::new();
        let slow = steps.faulty(gate.at("renew.before-mirror")).await;
        let mut stream = Stream::open(&slow.coordination().await).await;
        // Once a notification arrives, the instance is subscribed and no longer polls.
        let mut admin = steps.service.admin().await;
        acquired(steps.client.clone().acquire_lock(acquire(&key, "a")).await);
        stream.ask(keep(&lock_ref(&key, "a"))).await.renewed();
        let released = admin.force_release_lock(force_release(&key)).await;
        released.expect("a response");
        stream.next_lost().await;

        let request = ClaimRequest {
            lease: lasting(brief),
            ..claim(&key, "a")
        };
        claimed(steps.client.clone().claim(request).await);
        let lease = claim_ref(&key, "a");
        stream.send(keep(&lease)).await;
        gate.is_reached().await;
        sleep(2 * brief).await;

        let take_over = async || claimed(steps.client.clone().claim(patient(&key, "b")).await);
        if takeover_is_cached_first {
            take_over().await;
            gate.opens();
        } else {
            gate.opens();
            stream.next().await.outcome.expect("an outcome").renewed();
            take_over().await;
        }
        // The notification can precede or follow the response to the renewal.
        let mut message = stream.next().await;
        if message.request_id != 0 {
            message = stream.next().await;
        }
        assert_eq!((message.request_id, message.lease_ref), (0, Some(lease)));
        let reason = message.outcome.expect("an outcome").lost();
        assert_eq!(reason, LossReason::TakenOver);
    }
}
