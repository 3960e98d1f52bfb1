//! Claims whose future or guard is dropped, and claims that wait.

use super::{HOUR, Proxied, begin, take_over};
use crate::support::metrics::{Scrape, handled};
use crate::support::proxy::Mode;
use claimlock_client::{
    Attempt, Claim, Client, Effect, Idempotency, IdempotentError, Response, WorkError,
};
use futures_util::future::join_all;
use std::cell::Cell;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

const SHORT: Duration = Duration::from_millis(300);

fn charged() -> Response {
    Response::new(201, "charged")
}

async fn charge(_: &Claim) -> Result<Response, WorkError<()>> {
    Ok(charged())
}

async fn assert_replay(client: &Client, key: &str, response: Option<Response>) {
    let outcome = client.idempotent(&take_over(key), charge).await.unwrap();
    let replayed = true;
    assert_eq!(outcome, Idempotency::Done { response, replayed });
}

#[tokio::test]
async fn concurrent_callers_share_one_result() {
    let t = Proxied::start().await;
    let (request, runs) = (take_over("k").wait(HOUR), Cell::new(0));
    let callers = (0..20).map(|_| {
        t.client.idempotent(&request, async |claim| {
            runs.set(runs.get() + 1);
            Scrape::wait_for(&t.fixture.service, "claimlock_waiters", 19).await;
            charge(claim).await
        })
    });
    for outcome in join_all(callers).await {
        let outcome = outcome.unwrap();
        assert!(
            matches!(outcome, Idempotency::Done { response, .. } if response == Some(charged()))
        );
    }
    assert_eq!(runs.get(), 1);
}

#[tokio::test]
async fn dropped_guard_keeps_the_last_checkpoint() {
    let t = Proxied::start().await;
    let claim = begin(&t.client, &take_over("k")).await;
    for page in ["page 1", "page 2", "page 3"] {
        claim.save_checkpoint(page.into()).await.unwrap().unwrap();
    }
    drop(claim);
    t.recover().await;
    let next = begin(&t.direct, &take_over("k")).await;
    assert_eq!(
        (next.checkpoint(), next.taken_over()),
        (&b"page 3"[..], true)
    );
}

#[tokio::test]
async fn complete_sends_the_receipt() {
    let t = Proxied::start().await;
    let mut claim = begin(&t.client, &take_over("k")).await;
    t.fixture.lose_data().await;
    claim
        .complete(Some(charged()), None)
        .await
        .unwrap()
        .unwrap();
    assert_replay(&t.direct, "k", Some(charged())).await;
}

#[tokio::test]
async fn result_is_stored_after_cancellation() {
    let t = Proxied::start().await;
    let (request, done) = (take_over("k"), Notify::new());
    let call = t.client.idempotent(&request, async |claim| {
        t.proxy.set(Mode::Cut).await;
        done.notify_one();
        charge(claim).await
    });
    tokio::select! {
        outcome = call => panic!("{outcome:?}"),
        () = done.notified() => {}
    }
    t.recover().await;
    assert_replay(&t.direct, "k", Some(charged())).await;
}

#[tokio::test]
async fn result_is_stored_after_an_outage() {
    let t = Proxied::start().await;
    let call_timeout = Duration::from_secs(2);
    let impatient = t.client.with_call_timeout(call_timeout);
    let mut cancelled = begin(&t.client, &take_over("cancelled")).await;
    let mut failed = begin(&impatient, &take_over("failed")).await;
    let request = take_over("helper");
    let outcome = impatient.idempotent(&request, async |claim| {
        t.proxy.set(Mode::Cut).await;
        let completion = timeout(SHORT, cancelled.complete(Some(charged()), None));
        completion.await.unwrap_err();
        failed.complete(Some(charged()), None).await.unwrap_err();
        charge(claim).await
    });
    let outcome = outcome.await;
    assert!(
        matches!(outcome, Err(IdempotentError::NotStored { response, .. }) if response == charged())
    );
    drop((cancelled, failed));
    // The background completions must outlast one call timeout.
    sleep(call_timeout + SHORT).await;
    t.recover().await;
    for key in ["cancelled", "failed", "helper"] {
        assert_replay(&t.direct, key, Some(charged())).await;
    }
}

#[tokio::test]
async fn rejected_result_still_completes() {
    let t = Proxied::start().await;
    let invalid = || Response::new(1_000_000, "charged");
    let mut claim = begin(&t.client, &take_over("guard")).await;
    claim.complete(Some(invalid()), None).await.unwrap_err();
    drop(claim);
    let (request, work) = (take_over("helper"), async |_: &Claim| {
        Ok::<_, WorkError<()>>(invalid())
    });
    let outcome = t.client.idempotent(&request, work).await;
    assert!(
        matches!(outcome, Err(IdempotentError::NotStored { response, .. }) if response == invalid())
    );
    t.recover().await;
    for key in ["guard", "helper"] {
        assert_replay(&t.direct, key, None).await;
    }
}

#[tokio::test]
async fn cancelled_abandon_keeps_its_effect() {
    let t = Proxied::start().await;
    let claim = begin(&t.client, &take_over("k")).await;
    t.proxy.set(Mode::Cut).await;
    let abandon = timeout(SHORT, claim.abandon(Effect::None, "declined"));
    abandon.await.unwrap_err();
    t.recover().await;
    assert!(!begin(&t.direct, &take_over("k")).await.taken_over());
}

#[tokio::test]
async fn waiter_does_not_poll() {
    let t = Proxied::start().await;
    let claim = begin(&t.client, &take_over("k").holder("first")).await;
    let (request, mut holders) = (take_over("k").wait(HOUR), Vec::new());
    let waiter = t
        .client
        .begin_with(&request, |in_flight| holders.push(in_flight.holder.clone()));
    let (attempt, ()) = tokio::join!(waiter, async {
        Scrape::wait_for(&t.fixture.service, "claimlock_waiters", 1).await;
        // Longer than the longest `retry_after`.
        sleep(Duration::from_millis(1500)).await;
        claim.abandon(Effect::None, "").await.unwrap().unwrap();
    });
    assert!(matches!(attempt, Ok(Attempt::Claimed(_))), "{attempt:?}");
    assert_eq!(holders, ["first"]);
    // The holder's call, the waiter's call for the callback, and its wait.
    let claims = handled("CoordinationService", "Claim", "OK");
    assert_eq!(Scrape::of(&t.fixture.service).await.value(&claims), 3.0);
}

#[tokio::test]
async fn waiter_survives_a_restart() {
    let t = Proxied::start().await;
    let claim = begin(&t.direct, &take_over("k")).await;
    let client = t.client.clone();
    let waiter = tokio::spawn(async move { begin(&client, &take_over("k").wait(HOUR)).await });
    Scrape::wait_for(&t.fixture.service, "claimlock_waiters", 1).await;
    let _restarted = t.restart().await;
    claim.abandon(Effect::None, "").await.unwrap().unwrap();
    drop(waiter.await.unwrap());
}
