//! How long `hold_at_least` and `lock_delay` keep a lock taken.

use super::{DELAY, LEASE, assert_left, frozen};
use crate::support::builders::*;
use crate::support::requests::{acquire, millis, release};
use crate::support::{Backend, Fixture, behaviour};

#[behaviour(locks)]
async fn default_applies_if_unset(backend: Backend) {
    let mut f = frozen(backend).await;
    let request = |resource| {
        acquire(resource, "a")
            .lease(LEASE)
            .default_lock_delay(DELAY)
    };
    f.call(request("default")).await.acquired();
    f.call(request("zero").lock_delay(ms(0))).await.acquired();
    f.elapse(LEASE).await;
    f.call(acquire("zero", "b")).await.acquired();
    f.call(acquire("default", "b")).await.held();
    f.elapse(DELAY).await;
    f.call(acquire("default", "b")).await.acquired();
}

#[behaviour(locks)]
async fn time_until_free(backend: Backend) {
    // In seconds: hold_at_least, lock_delay, the time of the release, and when the lock is free.
    // The lease is 100 s.
    let cases = [
        (0, 0, None, 100),
        (0, 60, None, 160),
        (300, 60, None, 300),
        (120, 60, None, 160),
        (400, 0, Some(20), 400),
        (400, 60, Some(120), 400),
        (30, 0, Some(30), 30),
        (0, 60, Some(20), 20),
    ];
    let mut f = frozen(backend).await;
    for (hold, delay, released_at, free_at) in cases {
        let r = &format!("{hold} {delay} {released_at:?}");
        let request = acquire(r, "a").lease(LEASE).hold_at_least(secs(hold));
        f.call(request.lock_delay(secs(delay))).await.acquired();
        let left = secs(free_at - released_at.unwrap_or(0));
        if let Some(time) = released_at {
            f.elapse(secs(time)).await;
            assert_left(f.call(release(r, "a")).await.released().free_in, left);
        }
        if !left.is_zero() {
            f.elapse(left - ms(5)).await;
            f.call(acquire(r, "b")).await.held();
            f.elapse(ms(5)).await;
        }
        assert_eq!(f.get_lock(r).await, None, "{r}");
        f.call(acquire(r, "b")).await.acquired();
    }
    f.finish().await;
}

#[behaviour(locks)]
async fn retried_release_counts_down(f: &mut Fixture) {
    let request = acquire("r", "a").hold_at_least(secs(300));
    f.call(request).await.acquired();
    for left in [300, 200, 100] {
        let released = f.call(release("r", "a")).await.released();
        assert_left(released.free_in, secs(left));
        assert_left(f.get_lock("r").await.unwrap().free_in, secs(left));
        f.elapse(secs(100)).await;
    }
    f.call(acquire("r", "b")).await.acquired();
    let released = f.call(release("r", "a")).await.released();
    assert_eq!(released.free_in, millis(0));
    assert_eq!(f.holders("r").await, ["holder b"]);
}

#[behaviour(locks)]
async fn release_after_backward_jump(f: &mut Fixture) {
    f.call(acquire("r", "a").lock_delay(DELAY)).await.acquired();
    f.sync_members().await;
    for server in f.lock_servers() {
        server.set_clock_offset(-3600.0);
    }
    let released = f.call(release("r", "a")).await.released();
    assert_eq!(released.free_in, millis(0));
    assert_eq!(f.get_lock("r").await, None);
    f.call(acquire("r", "b")).await.acquired();
}
