//! GetLock, ListLocks and ForceReleaseLock.

use super::{DELAY, HOLD, LEASE, assert_left, dump, names};
use crate::support::builders::*;
use crate::support::requests::{acquire, millis, release, renew_lock, share, to_millis};
use crate::support::{Fixture, Outcome, behaviour};
use claimlock_client::proto::*;

#[behaviour(locks, shared)]
async fn force_one_holder_or_all(f: &mut Fixture) {
    let forced = Outcome::Lost(LossReason::Forced);
    f.call(share("r", "a", 0)).await.acquired();
    let b = f.call(share("r", "b", 0)).await.acquired();
    let c = f.call(share("r", "c", 0)).await.acquired();
    assert_eq!(f.force_release("r", b.fencing_token).await, 1);
    assert_eq!(f.holders("r").await, ["holder a", "holder c"]);
    assert_eq!(f.call(renew_lock("r", "b")).await, forced);
    f.call(renew_lock("r", "a")).await.renewed();
    // The lock's fencing token outlives the holder that it was granted to.
    f.call(share("r", "d", 0)).await.acquired();
    f.call(release("r", "d")).await.released();
    assert!(f.get_lock("r").await.unwrap().fencing_token > c.fencing_token);

    assert_eq!(f.force_release("r", 0).await, 2);
    for name in ["a", "b", "c"] {
        assert_eq!(f.call(share("r", name, 0)).await, forced);
        assert_eq!(f.call(release("r", name)).await, forced);
    }
    f.call(acquire("r", "e")).await.acquired();
}

#[behaviour(locks)]
async fn force_checks_fencing_token(f: &mut Fixture) {
    let old = f.call(acquire("r", "a")).await.acquired().fencing_token;
    f.call(release("r", "a")).await.released();
    let current = f.call(acquire("r", "b")).await.acquired().fencing_token;
    let before = dump(f).await;
    for (r, fence) in [("r", old), ("r", current + 1), ("never held", 0)] {
        assert_eq!(f.force_release(r, fence).await, 0);
    }
    assert_eq!(dump(f).await, before);
    assert_eq!(f.force_release("r", current).await, 1);
    assert_eq!(f.get_lock("r").await, None);
}

#[behaviour(locks)]
async fn force_ends_lock_delay(f: &mut Fixture) {
    let request = acquire("r", "a").lease(LEASE).lock_delay(DELAY);
    let fence = f.call(request).await.acquired().fencing_token;
    f.elapse(LEASE).await;
    assert_eq!(f.force_release("r", fence).await, 0, "not a live holder");
    assert_eq!(f.get_lock("r").await, None);
}

/// The holder released the lock in time, so it must not conclude that it had lost the lock.
#[behaviour(locks)]
async fn force_keeps_earlier_release(f: &mut Fixture) {
    let request = acquire("r", "a").hold_at_least(HOLD);
    f.call(request).await.acquired();
    f.call(release("r", "a")).await.released();
    assert_eq!(f.force_release("r", 0).await, 0, "not a live holder");
    assert_eq!(f.get_lock("r").await, None);
    for _ in ["free", "held by b"] {
        let retried = f.call(release("r", "a")).await.released();
        assert_eq!(retried.free_in, millis(0));
        let renewal = f.call(renew_lock("r", "a")).await;
        assert_eq!(renewal, Outcome::Lost(LossReason::Released));
        f.call(acquire("r", "b")).await.acquired();
    }
}

#[behaviour(locks)]
async fn get_lock_fields(f: &mut Fixture) {
    assert_eq!(f.get_lock("r").await, None);
    let grant = f.call(acquire("r", "a").lease(LEASE)).await.acquired();
    f.elapse(secs(40)).await;

    let lock = f.get_lock("r").await.unwrap();
    assert_eq!((&*lock.tenant, &*lock.resource), ("default", "r"));
    assert_eq!((lock.queue_length, lock.free_in), (0, millis(0)));
    assert_eq!(lock.fencing_token, grant.fencing_token);
    assert_eq!(names(&lock.holders), ["holder a"]);
    let holder = &lock.holders[0];
    assert_eq!(holder.fencing_token, grant.fencing_token);
    assert_eq!(holder.mode(), LockMode::Exclusive);
    assert_left(holder.lease_left, secs(60));
    assert!((39_990..50_000).contains(&to_millis(holder.held_for)));
}

async fn list(f: &Fixture, tenant: &str, all_tenants: bool) -> Vec<LockInfo> {
    let request = ListLocksRequest {
        tenant: tenant.to_owned(),
        all_tenants,
        ..Default::default()
    };
    let mut page = f.admin().list_locks(request).await.unwrap().into_inner();
    assert_eq!(page.next_page_token, "");
    (page.locks).sort_by_key(|lock| (lock.tenant.clone(), lock.resource.clone()));
    page.locks
}

#[behaviour(locks)]
async fn list_only_taken_locks(f: &mut Fixture) {
    f.call(acquire("expired", "a").lease(LEASE)).await;
    f.call(acquire("delay", "a").lease(LEASE).lock_delay(DELAY))
        .await;
    f.elapse(LEASE).await;
    f.call(acquire("hold", "a").hold_at_least(HOLD)).await;
    for r in ["held", "released", "forced"] {
        f.call(acquire(r, "a")).await.acquired();
    }
    for r in ["hold", "released", "unknown"] {
        f.call(release(r, "a")).await;
    }
    f.force_release("forced", 0).await;

    let before = dump(f).await;
    let listed = list(f, "", false).await;
    let resources = Vec::from_iter(listed.iter().map(|lock| &lock.resource));
    assert_eq!(resources, ["delay", "held", "hold"]);
    let [delay, held, hold] = listed.try_into().unwrap();
    assert_eq!((delay.holders.len(), hold.holders.len()), (0, 0));
    assert_left(delay.free_in, DELAY);
    assert_left(hold.free_in, HOLD);
    assert_eq!(names(&held.holders), ["holder a"]);
    assert_eq!(held.holders[0].fencing_token, held.fencing_token);
    assert_left(held.holders[0].lease_left, secs(30));
    assert_eq!(held.free_in, millis(0));

    for r in ["expired", "delay", "held", "never held"] {
        f.get_lock(r).await;
    }
    assert_eq!(dump(f).await, before, "reads must not write");
}

#[behaviour(locks)]
async fn list_by_tenant(f: &mut Fixture) {
    for tenant in ["", "default-2", "other"] {
        let mut request = acquire("r", "a");
        request.tenant = tenant.to_owned();
        f.call(request).await.acquired();
    }
    for (tenant, all_tenants, expected) in [
        ("", false, &["default"][..]),
        ("other", false, &["other"]),
        ("", true, &["default", "default-2", "other"]),
    ] {
        let locks = list(f, tenant, all_tenants).await;
        assert_eq!(Vec::from_iter(locks.iter().map(|l| &l.tenant)), expected);
    }
}
