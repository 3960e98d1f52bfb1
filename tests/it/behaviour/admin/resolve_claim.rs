//! ResolveClaim applies only to the grant that the operator names, and never to a live lease.

use super::*;
use crate::support::outcome::assert_about;
use resolve_claim_request::Resolution;

const RESOLVABLE: [State; 6] = [
    State::LeaseOver,
    State::Uncertain,
    State::Failed,
    State::FailedStrict,
    State::Abandoned,
    State::Completed,
];

#[behaviour(claims)]
async fn complete_in_any_state(f: &mut Fixture) {
    for state in RESOLVABLE {
        let key = &format!("{state:?}");
        let first = prepare(f, key, state).await;
        f.advance(MINUTE);
        let info = resolve(f, key, &first, complete_manually()).await.unwrap();
        assert_eq!((info.state(), info.attempt), (ClaimState::Completed, 1));
        assert_eq!(info.fencing_token, first.fencing_token);
        assert_eq!((info.response_status, info.response_bytes), (201, 6));
        assert!(info.completed_at.is_some() && info.lease_left.is_none());
        // The claim's own retention starts again.
        assert_eq!(info.retention_left, proto_duration(KEPT), "{key}");
        let stored = f.get_claim(key).await.unwrap();
        assert_eq!(stored.completed_at, info.completed_at);

        for name in ["a", "b"] {
            check(f, claim(key, name), replay(b"manual", 1, KEPT)).await;
        }
        check(f, renew_claim(key, "a"), LOST_COMPLETED).await;
        check(f, complete(key, "a", b"manual"), LOST_COMPLETED).await;
        let late = complete(key, "a", b"done").receipt(&first.receipt);
        check(f, late, LOST_COMPLETED).await;
        let retry = if state == State::Abandoned {
            ABANDONED
        } else {
            LOST_COMPLETED
        };
        check(f, abandon(key, "a", NONE), retry).await;
    }
}

#[behaviour(claims)]
async fn forget_in_any_state(f: &mut Fixture) {
    for state in RESOLVABLE {
        let key = &format!("{state:?}");
        let first = prepare(f, key, state).await;
        assert_eq!(resolve(f, key, &first, FORGET).await, None);
        assert_eq!(f.get_claim(key).await, None);

        let (lost, abandoned) = match state {
            State::Abandoned => (LOST_RELEASED, ABANDONED),
            _ => (LOST_FORCED, LOST_FORCED),
        };
        check(f, claim(key, "a"), lost.clone()).await;
        check(f, renew_claim(key, "a"), lost.clone()).await;
        check(f, complete(key, "a", b"done").receipt(&first.receipt), lost).await;
        check(f, abandon(key, "a", UNKNOWN), abandoned).await;
        let next = grant(f, claim(key, "b").operation("other")).await;
        assert!(next.fencing_token > first.fencing_token, "{key}");
    }
}

#[behaviour(claims)]
async fn erase_leaves_key_completed(f: &mut Fixture) {
    let first = prepare(f, "k", State::Completed).await;
    let mut expected = without_countdowns(f.get_claim("k").await.unwrap());
    (expected.response_status, expected.response_bytes) = (0, 0);
    // Erasing is idempotent, and a retry of Complete does not restore the response.
    for _ in 0..2 {
        let info = resolve(f, "k", &first, ERASE).await.unwrap();
        assert_about(to_millis(info.retention_left), KEPT);
        assert_eq!(without_countdowns(info), expected);
        check(f, complete("k", "a", b"done"), completed(KEPT)).await;
        check(f, complete("k", "a", b"other"), LOST_COMPLETED).await;
        for name in ["a", "b"] {
            check(f, claim("k", name), bare_replay(1, KEPT)).await;
        }
    }
}

fn all_resolutions() -> [Resolution; 3] {
    [complete_manually(), FORGET, ERASE]
}

/// A refusal includes the current claim.
async fn assert_refused(f: &Fixture, key: &str, fencing_token: i64, resolutions: &[Resolution]) {
    let current = f.get_claim(key).await.map(without_countdowns);
    for how in resolutions.iter().cloned() {
        let response = f.resolve(key, fencing_token, how).await;
        assert!(!response.resolved, "{key}: {response:?}");
        assert_eq!(response.claim.map(without_countdowns), current);
    }
}

#[behaviour(claims)]
async fn refused_for_other_fencing_token(f: &mut Fixture) {
    for state in RESOLVABLE {
        let key = &format!("{state:?}");
        let fence = prepare(f, key, state).await.fencing_token;
        let before = records(f).await;
        for other in [fence - 1, fence + 1, 1, i64::MAX] {
            assert_refused(f, key, other, &all_resolutions()).await;
        }
        if state != State::Completed {
            assert_refused(f, key, fence, &[ERASE]).await;
        }
        assert_eq!(records(f).await, before, "{key}");
    }
}

#[behaviour(claims)]
async fn refused_for_live_or_absent_claim(f: &mut Fixture) {
    let all = &all_resolutions();
    for state in [State::Absent, State::Forgotten, State::ExpiredInFlight] {
        let key = &format!("{state:?}");
        let fence = prepare(f, key, state).await.fencing_token;
        assert_refused(f, key, fence.max(1), all).await;
        assert_eq!(f.get_claim(key).await, None);
    }

    let first = prepare(f, "k", State::LeaseOver).await;
    let second = f.call(claim("k", "b")).await.claimed();
    let before = records(f).await;
    assert_refused(f, "k", first.fencing_token, all).await;
    assert_refused(f, "k", second.fencing_token, all).await;
    assert_eq!(records(f).await, before);
    check(f, renew_claim("k", "b"), renewed(&second, LEASE)).await;
    f.advance(LEASE);
    assert_refused(f, "k", first.fencing_token, all).await;
    resolve(f, "k", &second, FORGET).await;
}
