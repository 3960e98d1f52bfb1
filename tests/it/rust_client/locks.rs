//! Lock guards, waiting, and locks that are lost during the work.

use super::{HOUR, Proxied, acquire, begin, bounded, take_over};
use crate::support::eventually;
use crate::support::proxy::Mode;
use claimlock_client::{Acquisition, Lock, LockError, LossReason};
use std::time::Duration;
use tokio::time::sleep;

const LEASE: Duration = Duration::from_millis(700);

fn short_lock() -> Lock {
    Lock::new("disk").lease(LEASE)
}

#[expect(clippy::disallowed_methods, reason = "the behaviour under test")]
fn block_the_runtime() {
    std::thread::sleep(LEASE * 2);
}

async fn wait_for_queue(t: &Proxied) {
    let length = async || {
        t.fixture
            .get_lock("disk")
            .await
            .filter(|lock| lock.queue_length == 1)
    };
    eventually("one waiter", length).await;
}

#[tokio::test]
async fn dropped_guard_releases() {
    let t = Proxied::start().await;
    drop(acquire(&t.client, &Lock::new("disk").lease(HOUR)).await);
    t.recover().await;
    assert_eq!(t.fixture.get_lock("disk").await, None);
}

#[tokio::test]
async fn waiter_reconnects_and_reports_once() {
    let t = Proxied::start().await;
    let first = acquire(&t.direct, &Lock::new("disk").holder("first")).await;
    let (lock, mut holders) = (Lock::new("disk").wait(HOUR), Vec::new());
    let waiter = t
        .client
        .acquire_with(&lock, |held| holders.push(held.holders[0].holder.clone()));
    let (outcome, ()) = tokio::join!(waiter, async {
        for _ in 0..3 {
            wait_for_queue(&t).await;
            t.proxy.set(Mode::Cut).await;
            t.proxy.set(Mode::Pass).await;
            sleep(Duration::from_millis(300)).await;
        }
        wait_for_queue(&t).await;
        first.release().await.unwrap().unwrap();
    });
    assert!(
        matches!(outcome, Ok(Acquisition::Acquired(_))),
        "{outcome:?}"
    );
    assert_eq!(holders, ["first"]);
}

#[tokio::test]
async fn failed_retry_keeps_a_given_tokens_grant() {
    let t = Proxied::start().await;
    let request = take_over("k").token("worker-1-attempt-1");
    let lock = Lock::new("disk").token("worker-1-attempt-1");
    let _claim = begin(&t.direct, &request).await;
    let _held = acquire(&t.direct, &lock).await;
    t.proxy.set(Mode::SwallowReplies).await;
    let impatient = t.client.with_call_timeout(Duration::from_millis(300));
    impatient.begin(&request).await.unwrap_err();
    impatient.acquire(&lock).await.unwrap_err();
    t.recover().await;
    let state = t.fixture.get_claim("k").await.unwrap().state();
    assert_eq!(state.as_str_name(), "CLAIM_STATE_IN_FLIGHT");
    assert_eq!(t.fixture.holders("disk").await.len(), 1);
}

#[tokio::test]
async fn loss_found_at_release_discards_the_result() {
    let t = Proxied::start().await;
    let lock = Lock::new("disk");
    let result = t
        .client
        .with_lock(&lock, async |_| t.fixture.force_release("disk", 0).await);
    assert!(
        matches!(result.await, Err(LockError::Lost(loss)) if loss.reason == LossReason::Forced)
    );
}

/// The work may still be running, so the client must not release the lock.
#[tokio::test]
async fn lost_lock_keeps_its_delay() {
    let lock = short_lock().lock_delay(Duration::from_secs(60));
    for uses_guard in [false, true] {
        let t = Proxied::start().await;
        if uses_guard {
            let held = acquire(&t.client, &lock).await;
            t.proxy.set(Mode::BlackHole).await;
            held.lost().await;
        } else {
            let result = t.client.with_lock(&lock, async |_| {
                t.proxy.set(Mode::BlackHole).await;
                std::future::pending::<()>().await;
            });
            assert!(
                matches!(result.await, Err(LockError::Lost(loss)) if loss.reason == LossReason::NotRenewed)
            );
        }
        t.recover().await;
        let next = t.direct.acquire(&Lock::new("disk")).await;
        assert!(matches!(next, Ok(Acquisition::Held(_))), "{next:?}");
    }
}

#[tokio::test]
async fn blocked_work_is_not_resumed() {
    let t = Proxied::start().await;
    let lock = short_lock();
    let result = t.client.with_lock(&lock, async |_| {
        // Lets the renewal task start its timer.
        t.fixture.get_lock("disk").await;
        block_the_runtime();
        tokio::task::yield_now().await;
        panic!("resumed without the lock");
    });
    assert!(matches!(result.await, Err(LockError::Lost(_))));
}

#[tokio::test]
async fn blocked_work_without_a_release_fails() {
    let t = Proxied::start().await;
    let (client, lock) = (
        t.client.with_call_timeout(Duration::from_secs(2)),
        short_lock(),
    );
    let result = client.with_lock(&lock, async |_| {
        t.proxy.set(Mode::Cut).await;
        block_the_runtime();
    });
    assert!(matches!(result.await, Err(LockError::Lost(_))));
}

#[tokio::test]
async fn blocked_guard_reports_the_loss() {
    let t = Proxied::start().await;
    let held = acquire(&t.client, &short_lock()).await;
    let notification = held.lost_owned();
    block_the_runtime();
    let loss = held.loss().unwrap();
    assert_eq!(loss.reason, LossReason::NotRenewed);
    assert_eq!(bounded(notification).await, loss);
}

#[tokio::test]
async fn late_grant_does_not_extend_the_lease() {
    let t = Proxied::start().await;
    t.proxy.set(Mode::HoldReplies).await;
    let lease = Duration::from_secs(4);
    let lock = short_lock()
        .lease(lease)
        .lock_delay(Duration::from_millis(300));
    let (held, ()) = tokio::join!(acquire(&t.client, &lock), async {
        eventually("the grant", async || t.fixture.get_lock("disk").await).await;
        sleep(lease / 2).await;
        t.proxy.set(Mode::Pass).await;
    });
    t.proxy.set(Mode::BlackHole).await;
    let _next = acquire(&t.direct, &Lock::new("disk").wait(HOUR)).await;
    assert!(held.loss().is_some(), "two holders");
}
