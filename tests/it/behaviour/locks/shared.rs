//! SHARED mode and `max_holders`.

use super::{DELAY, HOLD, LEASE, assert_left, dump, frozen, names};
use crate::support::builders::*;
use crate::support::failures::invalid;
use crate::support::requests::{acquire, millis, release, renew_lock, share, to_millis};
use crate::support::{Backend, Fixture, Outcome, behaviour};
use claimlock_client::proto::*;
use futures_util::future::join_all;
use std::collections::BTreeSet;

#[behaviour(locks, shared)]
async fn last_reader_admits_writer(f: &mut Fixture) {
    for name in ["a", "b", "c"] {
        f.call(share("r", name, 0)).await.acquired();
    }
    for name in ["a", "b", "c"] {
        f.call(acquire("r", "x")).await.held();
        f.call(release("r", name)).await.released();
    }
    f.call(acquire("r", "x")).await.acquired();
}

#[behaviour(locks, shared)]
async fn smallest_limit_applies(f: &mut Fixture) {
    // The limits of the holders, the caller's limit, and whether the caller is admitted.
    let cases: [(&[i32], i32, bool); 9] = [
        (&[], 1, true),
        (&[0], 1, false),
        (&[1], 0, false),
        (&[0, 0], 2, false),
        (&[0, 0], 3, true),
        (&[3, 0], 0, true),
        (&[2, 0], 5, false),
        (&[5, 3], 4, true),
        (&[0, 3, 5], 0, false),
    ];
    for (holders, limit, is_admitted) in cases {
        let r = &format!("{holders:?} {limit}");
        for (i, limit) in holders.iter().enumerate() {
            f.call(share(r, &i.to_string(), *limit)).await.acquired();
        }
        let outcome = f.call(share(r, "caller", limit)).await;
        match is_admitted {
            true => assert!(!outcome.acquired().already_held, "{r}"),
            false => assert_eq!(outcome.held().holders.len(), holders.len(), "{r}"),
        }
    }
}

#[behaviour(locks, shared)]
async fn limit_ends_with_its_holder(f: &mut Fixture) {
    f.call(share("r", "a", 3)).await.acquired();
    f.call(share("r", "b", 2)).await.acquired();
    // A retry cannot change the limit.
    assert!(f.call(share("r", "a", 1)).await.acquired().already_held);
    f.call(share("r", "c", 0)).await.held();

    f.call(release("r", "b")).await.released();
    f.call(share("r", "c", 0)).await.acquired();
    f.call(share("r", "d", 0)).await.acquired();
    f.call(share("r", "e", 0)).await.held();

    f.call(release("r", "a")).await.released();
    f.call(share("r", "e", 0)).await.acquired();
}

#[behaviour(locks, shared)]
async fn former_holder_keeps_its_limit(f: &mut Fixture) {
    let delayed = share("delay", "former", 2).lease(LEASE).lock_delay(DELAY);
    f.call(delayed).await.acquired();
    f.elapse(LEASE).await;
    let holding = share("hold", "former", 2).hold_at_least(HOLD);
    f.call(holding).await.acquired();
    f.call(release("hold", "former")).await.released();

    for (r, free_in) in [("delay", DELAY), ("hold", HOLD)] {
        assert_left(f.get_lock(r).await.unwrap().free_in, free_in);
        f.call(share(r, "limited", 1)).await.held();
        f.call(share(r, "a", 0)).await.acquired();
        let full = f.call(share(r, "b", 5)).await.held();
        assert_eq!(names(&full.holders), ["holder a"], "{r}");
        assert_eq!(f.get_lock(r).await.unwrap().free_in, millis(0), "{r}");
    }

    f.call(release("delay", "former")).await.released();
    assert_eq!(f.force_release("hold", 0).await, 1);
    for (r, name) in [("delay", "b"), ("delay", "c")] {
        f.call(share(r, name, 0)).await.acquired();
    }
    for name in ["b", "c", "d"] {
        f.call(share("hold", name, 0)).await.acquired();
    }
}

#[behaviour(locks, shared)]
async fn held_lists_ten_holders(f: &mut Fixture) {
    let mut grants = BTreeSet::new();
    for i in 0..15 {
        let request = share("r", &i.to_string(), 0).lease(LEASE);
        let fence = f.call(request).await.acquired().fencing_token;
        grants.insert((fence, format!("holder {i}")));
    }
    let holders = f.call(acquire("r", "x")).await.held().holders;
    assert_eq!(holders.len(), 10);
    for info in holders {
        assert_eq!(info.mode(), LockMode::Shared);
        assert_left(info.lease_left, LEASE);
        assert!(grants.remove(&(info.fencing_token, info.holder)));
    }
    assert_eq!(f.holders("r").await.len(), 15);
}

/// More former holders than a lock remembers spent tokens, as on a semaphore for short jobs.
#[behaviour(locks, shared)]
async fn many_former_holders(f: &mut Fixture) {
    let request = |name: &str| share("r", name, 0).hold_at_least(HOLD);
    let former = Vec::from_iter((0..130).map(|i| i.to_string()));
    join_all(former.iter().map(async |name| {
        f.call(request(name)).await.acquired();
        f.call(release("r", name)).await.released();
    }))
    .await;
    f.call(share("r", "last", 131)).await.acquired();

    for refused in [acquire("r", "x"), share("r", "x", 0)] {
        let held = f.call(refused).await.held();
        assert_eq!(names(&held.holders), ["holder last"]);
    }
    assert_eq!(f.holders("r").await, ["holder last"]);
    join_all(former.iter().map(async |name| {
        let retried = f.call(release("r", name)).await.released();
        assert!(to_millis(retried.free_in) > 0);
        let outcome = f.call(request(name)).await;
        assert_eq!(outcome, Outcome::Lost(LossReason::Released), "{name}");
    }))
    .await;
}

/// An exclusive request has to wait for the last holder, a shared one for the first.
#[behaviour(locks, shared)]
async fn retry_after_depends_on_mode(backend: Backend) {
    let mut f = frozen(backend).await;
    for (name, lease) in [("first", 400), ("last", 800)] {
        let request = share("r", name, 0).lease(ms(lease));
        f.call(request).await.acquired();
    }
    for (request, expected) in [(acquire("r", "x"), 800), (share("r", "x", 2), 400)] {
        let retry_after = to_millis(f.call(request).await.held().retry_after);
        assert!(retry_after.abs_diff(expected) <= 1, "{retry_after}");
    }
    f.elapse(ms(402)).await;
    f.call(share("r", "x", 2)).await.acquired();
    f.finish().await;
}

#[behaviour(locks, shared)]
async fn mode_change_writes_nothing(f: &mut Fixture) {
    f.call(acquire("x", "a")).await.acquired();
    f.call(share("s", "a", 0)).await.acquired();
    let before = dump(f).await;
    for request in [share("x", "a", 0), acquire("s", "a")] {
        assert_eq!(f.error(request).await, invalid("INVALID_FIELD", &["mode"]));
    }
    assert_eq!(dump(f).await, before);
}

#[behaviour(locks, shared)]
async fn takeover_needs_a_later_grant(f: &mut Fixture) {
    let (over, taken) = (LossReason::LeaseOver, LossReason::TakenOver);
    f.call(share("r", "a", 0).lease(LEASE)).await.acquired();
    f.call(share("r", "early", 0).lease(HOLD)).await.acquired();
    f.elapse(LEASE).await;
    assert_eq!(f.call(renew_lock("r", "a")).await, Outcome::Lost(over));

    f.call(share("r", "b", 0).lease(LEASE)).await.acquired();
    assert_eq!(f.call(renew_lock("r", "a")).await, Outcome::Lost(taken));
    f.elapse(LEASE).await;
    assert_eq!(f.call(renew_lock("r", "b")).await, Outcome::Lost(over));
    assert_eq!(f.call(renew_lock("r", "a")).await, Outcome::Lost(taken));
}
