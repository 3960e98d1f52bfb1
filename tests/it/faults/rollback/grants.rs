//! What a rollback restores, and when it must change nothing.

use super::{Call, EXITS, Exit, LEASE, Proxied, STAGES, Stage, long_acquire, long_claim};
use crate::support::builders::*;
use crate::support::requests::*;
use crate::support::{Fixture, Outcome};
use claimlock_client::proto::*;

#[tokio::test]
async fn claim_and_lock_are_freed() {
    let (f, mut p) = Proxied::start().await;
    for (stage, exit) in STAGES.into_iter().flat_map(|s| EXITS.map(|e| (s, e))) {
        let id = &format!("{stage:?}-{exit:?}");
        let lock = long_acquire(id, "a").hold_at_least(LEASE).lock_delay(LEASE);
        p.stall(&f, stage).await;
        let calls = [
            p.send(&f, id, long_claim(id, "a")).await,
            p.send(&f, id, lock).await,
        ];
        let mut fence = 0;
        if stage == Stage::Executed {
            fence = f.get_claim(id).await.unwrap().fencing_token;
            assert_eq!(f.holders(id).await, ["holder a"]);
        }
        p.leave(exit, calls).await;
        p.resume(&f, 2).await;

        assert_eq!(f.get_claim(id).await, None);
        let next = f.call(claim(id, "b")).await.claimed();
        assert_eq!((next.attempt, next.taken_over), (1, false), "{id}");
        assert!(next.fencing_token > fence);
        f.call(abandon(id, "b", AbandonEffect::None)).await;
        f.call(acquire(id, "b")).await.acquired();
        f.call(release(id, "b")).await.released();
        // The token is not spent.
        let again = f.call(claim(id, "a")).await.claimed();
        assert!(!again.already_held && !again.taken_over);
        assert!(!f.call(acquire(id, "a")).await.acquired().already_held);
    }
    f.finish().await;
}

#[tokio::test]
async fn transfer_returns_to_the_ticket() {
    let (f, mut p) = Proxied::start().await;
    for (stage, exit) in STAGES.into_iter().flat_map(|s| EXITS.map(|e| (s, e))) {
        let id = &format!("{stage:?}-{exit:?}");
        f.call(long_acquire(id, "web")).await.acquired();
        p.stall(&f, stage).await;
        let call = p.send(&f, id, transfer(id, "web", "a")).await;
        p.leave(exit, [call]).await;
        p.resume(&f, 1).await;
        assert_eq!(f.holders(id).await, ["holder web"]);
        f.call(transfer(id, "web", "a")).await.acquired();
    }
    // The control: a retry has delivered the grant.
    f.call(long_acquire("r", "web")).await.acquired();
    p.stall(&f, Stage::Executed).await;
    let call = p.send(&f, "r", transfer("r", "web", "a")).await;
    f.call(transfer("r", "web", "a")).await.acquired();
    p.leave(Exit::Cancel, [call]).await;
    p.resume(&f, 1).await;
    assert_eq!(f.holders("r").await, ["holder a"]);
    f.finish().await;
}

#[tokio::test]
async fn semaphore_limit_is_removed() {
    let (f, mut p) = Proxied::start().await;
    let first = f.call(share("r", "first", 3)).await.acquired();
    p.roll_back(&f, "r", share("r", "gone", 2)).await;
    for name in ["second", "third"] {
        f.call(share("r", name, 0)).await.acquired();
    }
    f.call(share("r", "fourth", 0)).await.held();
    let renewed = f.call(renew_lock("r", "first")).await.renewed();
    assert_eq!(renewed.fencing_token, first.fencing_token);
    f.finish().await;
}

/// Leaves an expired claim of "first", with a checkpoint.
async fn expire_claim(f: &mut Fixture, key: &str) {
    let mut request = claim(key, "first");
    request.lease = millis(1000);
    f.call(request).await.claimed();
    let mut renewal = renew_claim(key, "first");
    renewal.checkpoint = Some("half done".into());
    f.call(renewal).await.renewed();
    f.advance(secs(2));
}

/// A claim whose policy and retention differ from the record's.
fn other_claim(key: &str, policy: LeaseOverPolicy) -> ClaimRequest {
    ClaimRequest {
        retention: proto_duration(secs(29 * 24 * 3600)),
        on_lease_over: policy.into(),
        ..long_claim(key, "gone")
    }
}

async fn assert_restored(f: &Fixture, p: &mut Proxied, key: &str, policy: LeaseOverPolicy) {
    let before = f.get_claim(key).await.unwrap();
    p.roll_back(f, key, other_claim(key, policy)).await;
    let mut after = f.get_claim(key).await.unwrap();
    assert!(to_millis(after.retention_left) <= to_millis(before.retention_left));
    (after.lease_left, after.retention_left) = (before.lease_left, before.retention_left);
    assert_eq!(after, before);
}

#[track_caller]
fn assert_takeover(outcome: Outcome, attempt: i64) {
    let grant = outcome.claimed();
    assert!(grant.taken_over && !grant.already_held);
    assert_eq!(
        (grant.attempt, &*grant.checkpoint),
        (attempt, &b"half done"[..])
    );
}

#[tokio::test]
async fn expired_claim_is_restored() {
    let (mut f, mut p) = Proxied::start().await;
    for key in ["resumed", "taken"] {
        expire_claim(&mut f, key).await;
        assert_restored(&f, &mut p, key, LeaseOverPolicy::TakeOver).await;
    }
    let mut other = claim("resumed", "next");
    other.operation = "DELETE /v1/charges".to_owned();
    f.call(other).await.expect_mismatch("POST /v1/charges");
    f.call(renew_claim("resumed", "first")).await.renewed();
    let completion = f.call(complete("resumed", "first", b"done")).await;
    assert!(matches!(completion, Outcome::Completed(_)));

    assert_takeover(f.call(claim("taken", "next")).await, 2);
    f.advance(secs(31));
    assert_takeover(f.call(claim("taken", "gone")).await, 3);
    f.finish().await;
}

#[tokio::test]
async fn abandoned_claim_is_restored() {
    let (mut f, mut p) = Proxied::start().await;
    // With an unknown effect, the holder may still complete it.
    f.call(claim("unknown", "a")).await.claimed();
    f.call(abandon("unknown", "a", AbandonEffect::Unknown))
        .await;
    assert_restored(&f, &mut p, "unknown", LeaseOverPolicy::TakeOver).await;
    let completion = f.call(complete("unknown", "a", b"done")).await;
    assert!(matches!(completion, Outcome::Completed(_)));

    // After a takeover, the first attempt may still have had an effect.
    expire_claim(&mut f, "taken").await;
    f.call(claim("taken", "a")).await.claimed();
    f.call(abandon("taken", "a", AbandonEffect::None)).await;
    assert_restored(&f, &mut p, "taken", LeaseOverPolicy::MarkUncertain).await;
    assert_takeover(f.call(claim("taken", "b")).await, 3);

    // With no effect, any request may follow, whatever the rolled-back one was.
    f.call(claim("none", "a")).await.claimed();
    f.call(abandon("none", "a", AbandonEffect::None)).await;
    let mut request = other_claim("none", LeaseOverPolicy::MarkUncertain);
    request.operation = "PUT /v1/charges".to_owned();
    p.roll_back(&f, "none", request).await;
    let mut request = claim("none", "b");
    request.operation = "DELETE /v1/charges".to_owned();
    let grant = f.call(request).await.claimed();
    assert!(grant.attempt == 2 && !grant.taken_over && grant.checkpoint.is_empty());
    f.finish().await;
}

/// Stalls a claim of "k" and an acquisition of "r", both by "a".
async fn stall_both(f: &Fixture, p: &mut Proxied, stage: Stage) -> [Call; 2] {
    p.stall(f, stage).await;
    let claiming = p.send(f, "k", long_claim("k", "a")).await;
    [claiming, p.send(f, "r", long_acquire("r", "a")).await]
}

async fn assert_a_holds_both(f: &Fixture, claimed: &Claimed, acquired: &LockAcquired) {
    f.call(claim("k", "b")).await.in_flight();
    f.call(acquire("r", "b")).await.held();
    let renewed = f.call(renew_claim("k", "a")).await.renewed();
    assert_eq!(renewed.fencing_token, claimed.fencing_token);
    let renewed = f.call(renew_lock("r", "a")).await.renewed();
    assert_eq!(renewed.fencing_token, acquired.fencing_token);
}

#[tokio::test]
async fn grant_seen_by_a_retry_remains() {
    let (f, mut p) = Proxied::start().await;
    let calls = stall_both(&f, &mut p, Stage::Executed).await;
    let claimed = f.call(claim("k", "a")).await.claimed();
    let acquired = f.call(acquire("r", "a")).await.acquired();
    assert!(claimed.already_held && acquired.already_held);
    p.leave(Exit::Disconnect, calls).await;
    p.resume(&f, 2).await;
    assert_a_holds_both(&f, &claimed, &acquired).await;
    f.finish().await;
}

#[tokio::test]
async fn cancelled_retry_rolls_nothing_back() {
    let (f, mut p) = Proxied::start().await;
    let claimed = f.call(long_claim("k", "a")).await.claimed();
    let acquired = f.call(long_acquire("r", "a")).await.acquired();
    for (stage, exit) in STAGES.into_iter().zip(EXITS) {
        let calls = stall_both(&f, &mut p, stage).await;
        p.leave(exit, calls).await;
        p.resume(&f, 0).await;
        assert_a_holds_both(&f, &claimed, &acquired).await;
    }
    f.finish().await;
}

#[tokio::test]
async fn ended_grant_is_not_rolled_back() {
    let (f, mut p) = Proxied::start().await;
    let calls = stall_both(&f, &mut p, Stage::Executed).await;
    f.call(complete("k", "a", b"done")).await;
    f.call(release("r", "a")).await.released();
    let next = f.call(long_acquire("r", "b")).await.acquired();
    p.leave(Exit::Cancel, calls).await;
    p.resume(&f, 2).await;

    let replay = f.call(claim("k", "b")).await.replay();
    assert_eq!(replay.response, Some(response(b"done")));
    let renewal = f.call(renew_lock("r", "b")).await;
    renewal.expect_renewed(next.fencing_token, LEASE);
    f.call(release("r", "a")).await.released();
    f.finish().await;
}

#[tokio::test]
async fn other_calls_are_not_rolled_back() {
    let (f, mut p) = Proxied::start().await;
    for (stage, exit) in STAGES.into_iter().flat_map(|s| EXITS.map(|e| (s, e))) {
        let [done, freed, kept] =
            &["done", "freed", "kept"].map(|s| format!("{s}-{stage:?}-{exit:?}"));
        for id in [done, freed, kept] {
            f.call(claim(id, "a")).await.claimed();
            f.call(acquire(id, "a")).await.acquired();
        }
        let (completion, abandonment) = (
            complete(done, "a", b"result"),
            abandon(freed, "a", AbandonEffect::None),
        );
        p.stall(&f, stage).await;
        let calls = [
            p.send(&f, done, completion.clone()).await,
            p.send(&f, freed, abandonment.clone()).await,
            p.send(&f, freed, release(freed, "a")).await,
            p.send(&f, kept, renew_claim(kept, "a")).await,
            p.send(&f, kept, renew_lock(kept, "a")).await,
        ];
        p.leave(exit, calls).await;
        p.resume(&f, 0).await;

        let replay = f.call(claim(done, "b")).await.replay();
        assert_eq!(replay.response, Some(response(b"result")));
        let next = f.call(claim(freed, "b")).await.claimed();
        assert_eq!((next.attempt, next.taken_over), (2, false));
        f.call(acquire(freed, "b")).await.acquired();
        // Retries succeed, and leave the next holder alone.
        assert!(matches!(f.call(completion).await, Outcome::Completed(_)));
        assert_eq!(f.call(abandonment).await, Outcome::Abandoned);
        f.call(release(freed, "a")).await.released();
        for (id, holder) in [(freed, "b"), (kept, "a")] {
            f.call(renew_claim(id, holder)).await.renewed();
            f.call(renew_lock(id, holder)).await.renewed();
        }
    }
    f.finish().await;
}
