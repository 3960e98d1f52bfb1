//! Reserves CPU time for admitted calls when the server is saturated.
//!
//! Reading and rejecting a request costs about as much as serving it, so rejections alone can use
//! all the CPU time. They also fill the run queue, which a store call passes through several times,
//! until calls time out although the store is idle. Excess reads and rejections therefore take
//! turns, a few for each pass through the run queue. With CPU time to spare, a pass takes
//! microseconds.

use super::deadline::CallerDeadline;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio_util::task::AbortOnDropHandle;

/// Tasks that overflow a worker's queue go to the global one, where every new request overtakes them.
const MAX_GLOBAL_QUEUE: usize = 256;
/// Renewals and ping responses are not read either, so this is well below the ping timeout.
const MAX_READ_DELAY: Duration = Duration::from_millis(750);
const MAX_CREDITS: usize = 1000;

static READERS: Semaphore = Semaphore::const_new(1);
static REJECTIONS: Semaphore = Semaphore::const_new(8);
/// Each served call pays for one rejection that needs no turn.
static CREDITS: Semaphore = Semaphore::const_new(MAX_CREDITS);

/// A task, because a caller that a slow client has blocked would never end its turn.
pub(super) type Turn = AbortOnDropHandle<()>;

fn is_backlogged() -> bool {
    Handle::current().metrics().global_queue_depth() > MAX_GLOBAL_QUEUE
}

/// Whether connections have to take turns. That starts only after rejections have failed to reduce
/// the load: a queue in the sockets delays renewals, and hides the overload from client libraries.
pub(super) fn is_congested() -> bool {
    READERS.available_permits() == 0 || (CREDITS.available_permits() == 0 && is_backlogged())
}

/// Completes when a connection may read more requests.
pub(super) fn next_read() -> Turn {
    let turn = async {
        let _permit = READERS.acquire().await;
        yield_now().await;
        while is_backlogged() {
            yield_now().await;
        }
    };
    Turn::new(tokio::spawn(async {
        yield_now().await;
        if is_congested() {
            let _ = tokio::time::timeout(MAX_READ_DELAY, turn).await;
        }
    }))
}

pub(super) fn record_served() {
    if CREDITS.available_permits() < MAX_CREDITS {
        CREDITS.add_permits(1);
    }
}

/// Delays an `OVERLOADED` response, by at most half of the caller's remaining time. Meanwhile the
/// request occupies its stream, which keeps the client from replacing it.
pub(super) async fn rejection(deadline: Option<CallerDeadline>) {
    let left = deadline.map_or(Duration::MAX, |at| {
        at.0.saturating_duration_since(Instant::now())
    });
    let turn = async {
        let _permit = REJECTIONS.acquire().await;
        yield_now().await;
    };
    tokio::select! {
        biased;
        Ok(credit) = CREDITS.acquire() => credit.forget(),
        _ = async { Turn::new(tokio::spawn(turn)).await } => {}
        () = tokio::time::sleep(left / 2) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::try_join_all;

    #[tokio::test]
    async fn store_call_overtakes_excess_rejections() {
        let rejections = Vec::from_iter((0..5000).map(|_| tokio::spawn(rejection(None))));
        let store_call = tokio::spawn(async {
            for _ in 0..10 {
                yield_now().await;
            }
            let sent = rejections.iter().filter(|task| task.is_finished()).count();
            assert!((MAX_CREDITS..2 * MAX_CREDITS).contains(&sent), "{sent}");
            try_join_all(rejections)
                .await
                .expect("an idle server sends the rest");
        });
        store_call.await.expect("the assertions hold");
    }
}
