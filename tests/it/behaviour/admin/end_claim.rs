//! EndClaim stops a holder's renewals, but keeps the end of its lease.

use super::*;
use crate::support::leases::{hold_claim, wait_for_waiters};
use crate::support::outcome::Request as _;
use crate::support::stream::{Expect as _, Stream, claim_ref, detach, keep};

/// Ends a grant, and returns the claim.
async fn end(f: &Fixture, key: &str, grant: &Claimed) -> ClaimInfo {
    let response = f.end_claim(key, grant.fencing_token).await;
    assert!(response.ended, "{key}: {response:?}");
    response.claim.unwrap()
}

async fn assert_cannot_renew(f: &Fixture, key: &str) {
    check(f, renew_claim(key, "a"), LOST_FORCED).await;
    check(f, save(key, "a", b"later", 2), LOST_FORCED).await;
    check(f, claim(key, "a"), LOST_FORCED).await;
    let (mut stream, lease) = (Stream::open(&f.client()).await, claim_ref(key, "a"));
    for request in [keep(&lease), detach(&lease)] {
        assert_eq!(stream.call(request).await.lost(), LossReason::Forced);
    }
}

#[behaviour(claims)]
async fn lease_runs_out_and_then_the_policy_applies(f: &mut Fixture) {
    let first = prepare(f, "k", State::InFlight).await;
    let strict = grant(f, strict_claim("strict", "a")).await;
    f.advance(secs(10));
    end(f, "strict", &strict).await;
    let ended = end(f, "k", &first).await;
    assert_eq!(ended.state(), ClaimState::InFlight);
    assert_eq!(ended.ended_by_operator, Some(true));
    assert_eq!(ended.abandon_reason, "it hangs");
    let stored = f.get_claim("k").await.unwrap();
    assert_eq!(without_countdowns(stored), without_countdowns(ended));

    assert_cannot_renew(f, "k").await;
    for effect in [NONE, UNKNOWN] {
        check(f, abandon("k", "a", effect), LOST_FORCED).await;
    }
    assert!(!f.resolve("k", first.fencing_token, FORGET).await.resolved);
    check(f, claim("k", "b"), in_flight(1, "a", LEASE - secs(10))).await;

    f.advance(LEASE - secs(10));
    assert_cannot_renew(f, "k").await;
    check(f, claim("k", "b"), TAKEOVER.checkpoint(b"half")).await;
    check(f, complete("k", "a", b"late"), LOST_FORCED).await;
    assert_eq!(f.get_claim("k").await.unwrap().ended_by_operator, None);

    check(f, claim("strict", "b"), uncertain(1, "a", b"")).await;
    resolve(f, "strict", &strict, FORGET).await;
    check(f, complete("strict", "a", b"late"), LOST_FORCED).await;
}

#[behaviour(claims)]
async fn holder_can_still_complete(f: &mut Fixture) {
    for (key, delay) in [("within its lease", secs(1)), ("when uncertain", HOUR)] {
        end(f, key, &grant(f, strict_claim(key, "a")).await).await;
        f.advance(delay);
        check(f, complete(key, "b", b"other"), LOST_TAKEN_OVER).await;
        for _ in ["first", "retry"] {
            check(f, complete(key, "a", b"done"), completed(RETENTION)).await;
        }
        check(f, claim(key, "b"), replay(b"done", 1, RETENTION)).await;
    }
}

#[behaviour(claims)]
async fn stays_ended_for_its_retention(f: &mut Fixture) {
    let first = prepare(f, "k", State::InFlight).await;
    end(f, "k", &first).await;
    check(f, strict_claim("k", "b"), in_flight(1, "a", LEASE)).await;
    f.advance(KEPT + TOKEN_RETENTION);
    assert_cannot_renew(f, "k").await;
}

#[behaviour(claims)]
async fn applies_only_to_the_named_grant_in_flight(f: &mut Fixture) {
    for (state, is_ended) in [
        (State::InFlight, true),
        (State::LeaseOver, true),
        (State::Uncertain, true),
        (State::Absent, false),
        (State::Failed, false),
        (State::Abandoned, false),
        (State::Completed, false),
        (State::ExpiredInFlight, false),
    ] {
        let key = &format!("{state:?}");
        let fencing_token = prepare(f, key, state).await.fencing_token.max(1);
        let before = f.get_claim(key).await.map(without_countdowns);
        let stale = f.end_claim(key, fencing_token + 1).await;
        assert!(!stale.ended, "{key}");
        assert_eq!(stale.claim.map(without_countdowns), before, "{key}");
        for _ in ["first", "retry"] {
            let response = f.end_claim(key, fencing_token).await;
            let is_changed = response.claim.map(without_countdowns) != before;
            assert_eq!((response.ended, is_changed), (is_ended, is_ended), "{key}");
        }
    }
}

#[behaviour(claims)]
async fn holder_is_notified_and_its_stream_cannot_shorten_the_lease(f: &mut Fixture) {
    let server = f.serve(patient()).await;
    let mut stream = Stream::open(&server.coordination().await).await;
    let lease = hold_claim(f, "k").await;
    stream.renew_until_close(&lease).await;
    let fencing_token = f.get_claim("k").await.unwrap().fencing_token;
    assert!(f.end_claim("k", fencing_token).await.ended);
    assert_eq!(stream.next_lost().await, (lease, LossReason::Forced));
    stream.finish().await.1.unwrap();
    server.stop().await.unwrap();
    f.call(claim("k", "b")).await.in_flight();
}

#[behaviour(claims)]
async fn waiting_duplicate_proceeds_when_the_lease_expires(f: &mut Fixture) {
    let first = grant(f, claim("k", "a")).await;
    let waiter = tokio::spawn(claim("k", "b").wait(MINUTE).send(f.client()));
    wait_for_waiters(f.service.http, 1).await;
    end(f, "k", &first).await;
    check(f, claim("k", "c"), in_flight(1, "a", LEASE)).await;
    assert!(!waiter.is_finished());
    f.advance(LEASE);
    waiter.await.unwrap().unwrap().expect_grant(TAKEOVER);
}
