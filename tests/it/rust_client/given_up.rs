//! What becomes of a claim whose caller gives up when the work is done, or has failed.

use super::holding::begun;
use super::{Desk, work};
use crate::support::BOUND;
use crate::support::blackhole::Mode;
use claimlock_client::proto::ClaimState;
use claimlock_client::{Effect, Idempotency, IdempotentError, Request, Response, WorkError};
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::Notify;

const TIMEOUT: Duration = Duration::from_secs(1);

impl Desk {
    /// The service can be reached again, and what was left to do in the background is done.
    async fn is_back(&self) {
        self.proxy.set(Mode::Pass).await;
        self.client.finish(BOUND).await;
    }

    async fn is_replayed(&self, expected: Option<Response>) {
        let answer = self.direct.idempotent(&Request::new("order-1"), work).await;
        let replayed = Idempotency::Done {
            response: expected,
            replayed: true,
        };
        assert_eq!(answer.expect("the service answers"), replayed);
    }
}

#[tokio::test]
async fn work_whose_caller_gives_up_while_its_result_is_being_stored_is_not_done_again() {
    let desk = Desk::start().await;
    let request = Request::new("order-1");
    let done = Notify::new();
    let answer = desk.client.idempotent(&request, async |_| {
        desk.proxy.set(Mode::Cut).await;
        done.notify_one();
        Ok::<_, WorkError<Infallible>>(Response::new(201, "charged"))
    });
    tokio::select! {
        answer = answer => panic!("{answer:?}"),
        () = done.notified() => {}
    }
    desk.is_back().await;
    desk.is_replayed(Some(Response::new(201, "charged"))).await;
}

#[tokio::test]
async fn work_whose_result_could_not_be_stored_in_time_is_not_done_again_once_the_service_is_back()
{
    let desk = Desk::start().await;
    let hasty = desk.client.with_call_timeout(TIMEOUT);
    let request = Request::new("order-1");
    let answer = hasty.idempotent(&request, async |_| {
        desk.proxy.set(Mode::Cut).await;
        Ok::<_, WorkError<Infallible>>(Response::new(201, "charged"))
    });
    let answer = answer.await;
    assert!(
        matches!(answer, Err(IdempotentError::NotStored { .. })),
        "{answer:?}"
    );
    desk.is_back().await;
    desk.is_replayed(Some(Response::new(201, "charged"))).await;
}

#[tokio::test]
async fn a_claim_that_is_dropped_after_its_result_could_not_be_stored_in_time_is_completed() {
    let desk = Desk::start().await;
    let hasty = desk.client.with_call_timeout(TIMEOUT);
    let mut claim = begun(&desk.client, &Request::new("order-1")).await;
    let mut other = begun(&hasty, &Request::new("order-2")).await;
    desk.proxy.set(Mode::Cut).await;
    let response = Some(Response::new(201, "charged"));
    let storing = claim.complete(response.clone(), None);
    let stored = tokio::time::timeout(Duration::from_millis(300), storing).await;
    assert!(stored.is_err(), "{stored:?}");
    let stored = other.complete(response.clone(), None).await;
    stored.expect_err("nobody answers");
    drop((claim, other));
    // For longer than the calls of one of them may take.
    tokio::time::sleep(TIMEOUT * 3 / 2).await;
    desk.is_back().await;
    desk.is_replayed(response).await;
    let info = desk.claim_info("order-2").await.expect("it is known");
    assert_eq!(info.state(), ClaimState::Completed);
}

#[tokio::test]
async fn a_claim_that_is_dropped_after_its_result_was_refused_is_completed_without_it() {
    let desk = Desk::start().await;
    let mut claim = begun(&desk.client, &Request::new("order-1")).await;
    let no_status = 1_000_000;
    let refused = claim.complete(Some(Response::new(no_status, "charged")), None);
    refused.await.expect_err("that is no status");
    drop(claim);
    desk.is_back().await;
    desk.is_replayed(None).await;
}

#[tokio::test]
async fn work_without_an_effect_has_none_though_its_caller_gives_up_while_that_is_told() {
    let desk = Desk::start().await;
    let claim = begun(&desk.client, &Request::new("order-1")).await;
    desk.proxy.set(Mode::Cut).await;
    let abandoning = claim.abandon(Effect::None, "declined");
    let abandoned = tokio::time::timeout(Duration::from_millis(300), abandoning).await;
    assert!(abandoned.is_err(), "{abandoned:?}");
    desk.is_back().await;
    let next = begun(&desk.direct, &Request::new("order-1")).await;
    assert!(!next.taken_over());
}
