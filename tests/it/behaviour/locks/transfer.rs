//! TransferLock.

use super::{DELAY, HOLD, LEASE, assert_left, frozen};
use crate::support::builders::*;
use crate::support::failures::invalid;
use crate::support::leases::{long_lock, wait_for_queue, waiting_lock};
use crate::support::requests::{acquire, release, renew_lock, roll_back, share, transfer};
use crate::support::{Backend, Fixture, Outcome, behaviour};
use claimlock_client::proto::LossReason;
use futures_util::future::join_all;

const ADOPTED: Outcome = Outcome::Lost(LossReason::Adopted);

#[behaviour(locks)]
async fn moves_the_lock_once(backend: Backend) {
    let mut f = frozen(backend).await;
    let web = f.call(acquire("r", "web").lease(LEASE)).await.acquired();
    f.elapse(LEASE / 2).await;
    let worker = f.call(transfer("r", "web", "a")).await.acquired();
    assert!(worker.fencing_token > web.fencing_token && !worker.already_held);
    assert_left(worker.lease_left, LEASE);
    assert_eq!(f.holders("r").await, ["holder a"]);
    let retry = f.call(transfer("r", "web", "a")).await.acquired();
    assert_eq!(retry.fencing_token, worker.fencing_token);
    assert!(retry.already_held);

    assert_eq!(f.call(transfer("r", "web", "b")).await, ADOPTED);
    assert_eq!(f.call(renew_lock("r", "web")).await, ADOPTED);
    assert_eq!(f.call(release("r", "web")).await, ADOPTED);
    assert_eq!(f.call(acquire("r", "web")).await, ADOPTED);

    // A shorter lease applies from the next renewal.
    let next = f.call(transfer("r", "a", "next").lease(secs(1))).await;
    let next = next.acquired();
    assert!(next.fencing_token > worker.fencing_token);
    assert_left(next.lease_left, LEASE);
    assert_eq!(f.call(transfer("r", "web", "a")).await, ADOPTED);
    f.call(release("r", "next")).await.released();
    assert_eq!(f.call(transfer("r", "web", "b")).await, ADOPTED);
    let last = f.call(acquire("r", "last")).await.acquired();
    assert!(last.fencing_token > next.fencing_token);
    f.finish().await;
}

#[behaviour(locks)]
async fn needs_a_live_holder(backend: Backend) {
    let mut f = frozen(backend).await;
    for resource in ["expired", "released", "forced"] {
        let request = acquire(resource, "web").lease(LEASE);
        f.call(request).await.acquired();
    }
    f.call(release("released", "web")).await.released();
    f.force_release("forced", 0).await;
    f.elapse(LEASE).await;
    for (resource, reason) in [
        ("expired", LossReason::LeaseOver),
        ("released", LossReason::Released),
        ("forced", LossReason::Forced),
        ("unknown", LossReason::NotFound),
    ] {
        let outcome = f.call(transfer(resource, "web", "a")).await;
        assert_eq!(outcome, Outcome::Lost(reason));
        assert_eq!(f.get_lock(resource).await, None);
    }
    let same_token = f.error(transfer("r", "a", "a")).await;
    assert_eq!(same_token, invalid("INVALID_FIELD", &["lock_token"]));
}

#[behaviour(locks)]
async fn has_a_delay_and_keeps_the_minimum_hold(backend: Backend) {
    let mut f = frozen(backend).await;
    let request = |resource| acquire(resource, "web").lease(LEASE);
    f.call(request("delay").lock_delay(DELAY)).await.acquired();
    f.call(request("hold").hold_at_least(HOLD)).await.acquired();
    f.call(request("default")).await.acquired();
    f.elapse(LEASE / 2).await;
    for (resource, default) in [("delay", DELAY / 2), ("default", DELAY), ("hold", DELAY)] {
        let adoption = transfer(resource, "web", "a").default_lock_delay(default);
        f.call(adoption).await.acquired();
    }
    let released = f.call(release("hold", "a")).await.released();
    assert_left(released.free_in, HOLD.saturating_sub(LEASE / 2));
    // The adopter has crashed.
    f.elapse((LEASE + DELAY).saturating_sub(ms(5))).await;
    for resource in ["delay", "default"] {
        f.call(acquire(resource, "b")).await.held();
    }
    f.elapse(ms(5)).await;
    for resource in ["delay", "default"] {
        f.call(acquire(resource, "b")).await.acquired();
    }
}

#[tokio::test]
async fn keeps_a_semaphore_full() {
    let f = Fixture::start(Backend::Redis).await;
    f.call(share("r", "web", 2).lease(LEASE)).await.acquired();
    f.call(share("r", "other", 0).lease(LEASE)).await.acquired();
    let in_use = f.error(transfer("r", "web", "other")).await;
    assert_eq!(in_use, invalid("INVALID_FIELD", &["lock_token"]));
    f.call(transfer("r", "web", "a")).await.acquired();
    f.call(share("r", "b", 0)).await.held();
    f.call(roll_back("r", "web", "a")).await;
    f.call(share("r", "b", 0)).await.held();
    f.call(release("r", "other")).await.released();
    f.call(share("r", "b", 0)).await.acquired();
}

#[behaviour(locks)]
async fn one_adopter_wins_before_any_waiter(backend: Backend) {
    let f = Fixture::start(backend).await;
    f.call(long_lock("r", "web")).await.acquired();
    let adoptions = async {
        wait_for_queue(&f, "r", 1).await;
        let names = ["a", "b", "c", "d"];
        let outcomes = join_all(names.map(|name| f.call(transfer("r", "web", name)))).await;
        let mut winners = Vec::from_iter(names.into_iter().zip(outcomes));
        winners.retain(|(_, outcome)| *outcome != ADOPTED);
        let [(name, outcome)] = winners.try_into().unwrap();
        assert_eq!(f.holders("r").await, [format!("holder {name}")]);
        f.call(release("r", name)).await.released();
        outcome.acquired()
    };
    let (waiter, adopter) = tokio::join!(f.call(waiting_lock("r", "waiter")), adoptions);
    assert!(waiter.acquired().fencing_token > adopter.fencing_token);
    f.finish().await;
}

#[behaviour(locks)]
async fn client_rolls_back_unless_it_has_renewed(backend: Backend) {
    let f = frozen(backend).await;
    f.call(acquire("r", "web").lease(LEASE)).await.acquired();
    for (name, attempts) in [("overtaken", 0), ("sent", 1), ("retried", 2)] {
        for _ in 0..attempts {
            f.call(transfer("r", "web", name)).await.acquired();
        }
        for _ in 0..2 {
            let outcome = f.call(roll_back("r", "web", name)).await;
            assert_eq!(outcome, Outcome::RolledBack);
        }
        let delayed = f.call(transfer("r", "web", name)).await;
        assert_eq!(delayed, Outcome::Lost(LossReason::Released), "{name}");
        assert_eq!(f.holders("r").await, ["holder web"]);
        f.call(renew_lock("r", "web")).await.renewed();
    }
    f.call(transfer("r", "web", "a")).await.acquired();
    f.call(roll_back("r", "web", "loser")).await;
    f.call(renew_lock("r", "a")).await.renewed();
    f.call(roll_back("r", "web", "a")).await;
    f.call(renew_lock("r", "a")).await.renewed();
    f.finish().await;
}
