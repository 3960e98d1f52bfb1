//! How long spent tokens and lock records are retained.

use super::{DELAY, HOLD, LEASE, RETENTION, dump, frozen};
use crate::support::builders::*;
use crate::support::requests::{acquire, release, renew_lock, share};
use crate::support::service::patient;
use crate::support::{Backend, Fixture, Outcome, behaviour};
use claimlock_client::proto::LossReason::{self, *};
use std::time::Duration;

/// Checks that token "a" is spent for exactly this much longer.
async fn assert_spent_for(f: &mut Fixture, r: &str, reason: LossReason, time: Duration) {
    f.elapse(time - ms(5)).await;
    assert_eq!(f.call(acquire(r, "a")).await, Outcome::Lost(reason), "{r}");
    // A quorum retains spent tokens as long as the record: for up to two maximum leases.
    let extra = match f.backend {
        Backend::Quorum => secs(49 * 3600),
        _ => ms(10),
    };
    f.elapse(extra).await;
    let renewal = f.call(renew_lock(r, "a")).await;
    assert_eq!(renewal, Outcome::Lost(NotFound), "{r}");
    assert!(!f.call(acquire(r, "a")).await.acquired().already_held);
}

#[behaviour(locks)]
async fn token_retention(backend: Backend) {
    let mut f = frozen(backend).await;
    for reason in [Released, Forced, LeaseOver, TakenOver] {
        let r = reason.as_str_name();
        f.call(acquire(r, "a").lease(LEASE)).await.acquired();
        match reason {
            Released => _ = f.call(release(r, "a")).await.released(),
            Forced => assert_eq!(f.force_release(r, 0).await, 1),
            _ => f.elapse(LEASE).await,
        }
        if reason == TakenOver {
            f.call(acquire(r, "b")).await.acquired();
        }
        assert_spent_for(&mut f, r, reason, RETENTION).await;
    }
    f.call(release("unknown", "a")).await;
    assert_spent_for(&mut f, "unknown", Released, RETENTION).await;
    f.finish().await;
}

#[behaviour(locks)]
async fn retained_while_lock_is_taken(backend: Backend) {
    let mut settings = patient();
    settings.memory = secs(1);
    let mut f = Fixture::with(backend, settings).await;
    f.freeze();
    let request = |r| acquire(r, "a").lease(LEASE);
    f.call(request("released").hold_at_least(HOLD)).await;
    f.call(release("released", "a")).await.released();
    assert_spent_for(&mut f, "released", Released, HOLD).await;

    f.call(request("hold").hold_at_least(HOLD)).await;
    assert_spent_for(&mut f, "hold", LeaseOver, HOLD).await;

    f.call(request("delay").lock_delay(DELAY)).await;
    assert_spent_for(&mut f, "delay", LeaseOver, LEASE + DELAY).await;
    f.finish().await;
}

#[behaviour(locks)]
async fn renewal_does_not_spend(f: &mut Fixture) {
    assert_eq!(f.call(renew_lock("r", "a")).await, Outcome::Lost(NotFound));
    assert!(dump(f).await.iter().all(|dump| dump.is_empty()));
    f.call(acquire("r", "a")).await.acquired();
}

#[behaviour(locks)]
async fn latest_hundred_are_retained(f: &mut Fixture) {
    let granted = Vec::from_iter((0..130).map(|i| format!("granted-{i}")));
    for name in &granted {
        f.call(acquire("r", name)).await.acquired();
        f.call(release("r", name)).await.released();
    }
    let unknown = Vec::from_iter((0..100).map(|i| format!("unknown-{i}")));
    for name in &unknown {
        assert_eq!(f.call(release("r", name)).await, Outcome::Lost(NotFound));
    }

    for name in granted[30..].iter().chain(&unknown[84..]) {
        let outcome = f.call(acquire("r", name)).await;
        assert_eq!(outcome, Outcome::Lost(Released), "{name}");
    }
    if f.backend != Backend::Quorum {
        let key = "cl:l:{default/r}:s";
        let fields: usize = f.redis.owner(key).await.query(&format!("HLEN {key}")).await;
        assert!((118..=126).contains(&fields), "{fields}");
    }
    f.call(acquire("r", &granted[0])).await.acquired();
}

/// Asserts that every key expires one retention period after the lock becomes free.
async fn assert_expiry(f: &Fixture, free_in: Duration) {
    let expected = f.now().await / 1000 + i64::try_from((free_in + RETENTION).as_millis()).unwrap();
    let [keys] = f.dump_locks().await.try_into().unwrap();
    assert!(!keys.is_empty());
    for (key, (_, expiry)) in keys {
        let key = String::from_utf8_lossy(&key);
        assert!(expiry.abs_diff(expected) <= 2, "{key}: {expiry} {expected}");
    }
}

#[behaviour(locks, redis_locks)]
async fn key_expiry_follows_every_use(backend: Backend) {
    let f = frozen(backend).await;
    f.call(share("r", "a", 3).lease(LEASE)).await.acquired();
    assert_expiry(&f, LEASE).await;
    f.call(renew_for("r", "a", LEASE * 2)).await.renewed();
    assert_expiry(&f, LEASE * 2).await;
    f.call(share("r", "a", 0).lease(LEASE * 3)).await.acquired();
    assert_expiry(&f, LEASE * 3).await;

    f.call(share("r", "b", 0).hold_at_least(HOLD)).await;
    f.call(release("r", "b")).await.released();
    f.call(release("r", "a")).await.released();
    assert_expiry(&f, HOLD).await;
    let delayed = share("r", "c", 0).lease(HOLD).lock_delay(DELAY);
    f.call(delayed).await.acquired();
    assert_expiry(&f, HOLD + DELAY).await;
    assert_eq!(f.force_release("r", 0).await, 1);
    assert_expiry(&f, Duration::ZERO).await;
}

#[behaviour(locks, redis_locks)]
async fn free_lock_keeps_one_key(backend: Backend) {
    let mut f = frozen(backend).await;
    f.call(share("r", "a", 3)).await.acquired();
    f.call(release("r", "a")).await.released();
    let before = f.dump_locks().await;
    assert_eq!(Vec::from_iter(before[0].keys()), [b"cl:l:{default/r}:s"]);
    assert_expiry(&f, Duration::ZERO).await;

    f.elapse(LEASE).await;
    assert_eq!(f.call(share("r", "a", 3)).await, Outcome::Lost(Released));
    assert_eq!(f.dump_locks().await, before, "a refusal extends nothing");

    f.call(share("expired", "a", 3).lease(LEASE)).await;
    f.call(release("unknown", "a")).await;
    f.elapse(LEASE + RETENTION + ms(5)).await;
    assert!(f.dump_locks().await[0].is_empty());
}
