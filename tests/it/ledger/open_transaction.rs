//! An application's transaction may stay open for long after it completed a claim: nobody waits for it.

use super::application::{World, on, unhurried};
use super::world::patient;
use crate::support::answers::claimed;
use crate::support::claims::{Answer, FIRST, HOUR, RETENTION, lasting, strict_claim};
use crate::support::eventually;
use crate::support::metrics::Scrape;
use crate::support::requests::{abandon, claim, complete, millis, renew_claim};
use crate::support::shell::Shell;
use claimlock::config::Settings;
use claimlock::rpc::proto::{AbandonEffect, ClaimRequest};
use futures_util::future::{join, join_all};
use std::time::{Duration, Instant};

/// For how long the application's transaction stays open.
const OPEN_FOR: Duration = Duration::from_secs(3);
/// How many calls of a kind arrive in that time, one after the other.
const ARRIVALS: u32 = 100;

/// How long each call took that arrived so.
async fn arriving(calls: u32, call: impl AsyncFn(String)) -> Vec<Duration> {
    let call = &call;
    join_all((0..calls).map(|number| async move {
        tokio::time::sleep(OPEN_FOR * number / ARRIVALS).await;
        let sent = Instant::now();
        call(number.to_string()).await;
        sent.elapsed()
    }))
    .await
}

/// Tells how long calls of a kind took, and returns what half of them took at most.
fn tell(what: &str, mut took: Vec<Duration>) -> Duration {
    took.sort_unstable();
    let at = |part: usize| took[(took.len() - 1) * part / 100];
    let (p50, p99, slowest) = (at(50), at(99), at(100));
    eprintln!("{what}: p50 {p50:?}, p99 {p99:?}, slowest {slowest:?}");
    p50
}

#[tokio::test]
async fn a_completion_that_commits_after_the_lease_is_not_forgotten() {
    let world = World::start().await;
    let (application, shell) = (world.application().await, Shell::new(world.service.grpc));
    let request = ClaimRequest {
        lease: millis(3000),
        ..strict_claim("k", "a")
    };
    let token = claimed(world.coordination.clone().claim(request).await).fencing_token;
    application.run("BEGIN").await;
    application.complete(&on("k", "a")).await.unwrap();
    eventually("the claim to look uncertain", async || {
        shell
            .run("claims get k", &[])
            .await
            .stdout
            .contains("ended")
            .then_some(())
    })
    .await;
    application.run("COMMIT").await;
    let forget = format!("claims resolve k --forget --reason r --fencing-token {token}");
    assert_eq!(shell.run(&forget, &[]).await.code, 82);
}

/// Claims one key, whose holder's transaction stays open, and others meanwhile.
async fn nobody_waits_for_an_open_transaction(lease: Option<prost_types::Duration>) {
    // Few connections, so that those which wait for the row would be missed.
    let mut settings = unhurried();
    settings.ledger.connections = 4;
    let world = World::with(settings).await;
    let (world, application) = (&world, world.application().await);
    let duplicate = &async |name: String| {
        let answer = world.ask(claim("k", &name)).await;
        assert!(matches!(answer, Answer::InFlight(_)), "{answer:?}");
    };
    let other = async |key: String| {
        world.ask(claim(&key, "a")).await.expect_grant(FIRST);
        let completed = world.ask(complete(&key, "a", b"")).await;
        completed.expect_completed(RETENTION);
    };
    let before = arriving(ARRIVALS / 3, async |name| {
        other(format!("before-{name}")).await
    })
    .await;
    tell("other keys, claimed and completed, before", before);

    let held = ClaimRequest {
        lease,
        ..claim("k", "a")
    };
    world.ask(held).await;
    application.run("BEGIN").await;
    application.pay("k").await;
    assert_eq!(application.complete(&on("k", "a")).await, Ok(()));
    let (duplicates, others) = join(arriving(ARRIVALS, duplicate), arriving(ARRIVALS, other)).await;
    let at_once = join_all((0..100).map(|number| async move {
        let sent = Instant::now();
        duplicate(format!("at-once-{number}")).await;
        sent.elapsed()
    }))
    .await;
    // Whoever waits for the row gives up now and then, and tries again.
    let tried = async || {
        let tried = "claimlock_ledger_duration_seconds_count{statement=\"claim\"}";
        Scrape::of(&world.service).await.value(tried)
    };
    let tried_before = tried().await;
    for number in 0..5 {
        duplicate(format!("alone-{number}")).await;
    }
    assert!(tried().await - tried_before <= 5.0);
    // All have been answered, and only now it ends.
    application.run("COMMIT").await;
    let p50s = [
        tell("the same meanwhile", others),
        tell("duplicates", duplicates),
        tell("a hundred duplicates at once", at_once),
    ];
    assert!(p50s.iter().all(|took| *took < OPEN_FOR / 3));

    join_all((0..100).map(|number| async move {
        // For a moment Redis's word for a live lease still counts.
        let duplicate = claim("k", &number.to_string());
        let answer = world.no_longer_in_flight(duplicate).await;
        answer.expect_replay(None, 1, RETENTION);
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn realtime_an_open_transaction_that_completed_a_claim_holds_up_no_duplicate_and_no_other_key()
 {
    nobody_waits_for_an_open_transaction(lasting(HOUR)).await;
}

/// Then only whoever has locked the row knows what is true.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn realtime_an_open_transaction_holds_up_no_duplicate_when_the_lease_is_over_either() {
    nobody_waits_for_an_open_transaction(millis(1)).await;
}

#[tokio::test]
async fn whoever_waits_for_an_open_transaction_asks_only_now_and_then_once_the_lease_is_over() {
    let world = World::start().await;
    let application = world.application().await;
    let held = ClaimRequest {
        lease: millis(200),
        ..claim("k", "a")
    };
    world.ask(held).await;
    application.run("BEGIN").await;
    application.pay("k").await;
    assert_eq!(application.complete(&on("k", "a")).await, Ok(()));
    let meanwhile = async {
        tokio::time::sleep(OPEN_FOR / 6).await;
        let (before, since) = (questions(&world).await, Instant::now());
        tokio::time::sleep(OPEN_FOR / 3).await;
        // A busy machine may not have come to it yet.
        let asked = eventually("it to ask", async || {
            let asked = questions(&world).await - before;
            (asked > 0.0).then_some(asked)
        })
        .await;
        let a_second = asked / since.elapsed().as_secs_f64();
        application.run("COMMIT").await;
        a_second
    };
    let (answer, a_second) = join(world.ask(patient("k", "b")), meanwhile).await;
    answer.expect_replay(None, 1, RETENTION);
    // Without a pause it is hundreds.
    assert!(a_second < 100.0, "{a_second}");
}

/// How often the ledger was asked about claims.
async fn questions(world: &World) -> f64 {
    let scrape = Scrape::of(&world.service).await;
    let count = |statement: &str| {
        let series =
            format!("claimlock_ledger_duration_seconds_count{{statement=\"{statement}\"}}");
        scrape.value(&series)
    };
    count("claim") + count("look")
}

#[tokio::test]
async fn a_strict_claim_is_never_granted_after_a_transaction_that_was_rolled_back() {
    let world = World::start().await;
    let application = world.application().await;
    let silent = ClaimRequest {
        lease: millis(1),
        ..claim("k", "a")
    };
    world.ask(silent).await;
    application.run("BEGIN").await;
    assert_eq!(application.complete(&on("k", "a")).await, Ok(()));
    let meanwhile = world.ask(strict_claim("k", "b")).await;
    assert!(matches!(meanwhile, Answer::InFlight(_)), "{meanwhile:?}");
    application.run("ROLLBACK").await;
    for call in [strict_claim("k", "b"), claim("k", "c")] {
        world.ask(call).await.expect_uncertain(1, "holder a", b"");
    }
}

/// Each of them tries until its time is over, and a try that waited for its row would hold one of two connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn realtime_an_open_transaction_that_completed_many_claims_holds_up_no_other_key_while_their_holders_ask()
 {
    const CLAIMS: usize = 200;
    let mut settings = Settings::default();
    settings.ledger.connections = 2;
    // Their holders ask for as long as this, and all others have to be answered in it.
    settings.ledger.timeout = Duration::from_secs(5);
    let world = World::with(settings).await;
    let (world, application) = (&world, world.application().await);
    let held: Vec<String> = (0..CLAIMS).map(|number| format!("held-{number}")).collect();
    for key in &held {
        world.ask(claim(key, "a")).await.expect_grant(FIRST);
    }
    application.run("BEGIN").await;
    for key in &held {
        assert_eq!(application.complete(&on(key, "a")).await, Ok(()));
    }

    let holders = join_all(held.iter().enumerate().map(async |(number, key)| {
        let failure = match number % 3 {
            0 => world.failure(renew_claim(key, "a")).await,
            1 => world.failure(complete(key, "a", b"")).await,
            _ => {
                let abandonment = abandon(key, "a", AbandonEffect::Unknown);
                world.failure(abandonment).await
            }
        };
        assert_eq!(failure.reason, "LEDGER_UNAVAILABLE");
    }));
    let others = async {
        for number in 0..20 {
            let key = format!("other-{number}");
            world.ask(claim(&key, "a")).await.expect_grant(FIRST);
            let completed = world.ask(complete(&key, "a", b"")).await;
            completed.expect_completed(RETENTION);
        }
    };
    join(holders, others).await;
    application.run("COMMIT").await;
    let completed = world.ask(complete(&held[1], "a", b"")).await;
    assert!(matches!(completed, Answer::Lost(_)), "{completed:?}");
}
