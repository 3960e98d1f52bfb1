//! Graceful shutdown of the server or of a single connection.

use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Twentieths of the grace period that remain at the second and third phase. The remainder is
/// needed to notify clients and to roll back undelivered grants.
const LEFT_AT_HURRY: u32 = 4;
const LEFT_AT_CUT: u32 = 3;

/// The three phases of a graceful shutdown. A phase begins when its token is cancelled.
#[derive(Clone, Debug, Default)]
pub(crate) struct GracefulShutdown {
    /// Stop accepting connections and requests. In-flight requests may finish, and clients with
    /// open streams are told to reconnect.
    pub drain: CancellationToken,
    /// Fail the requests that are still in flight with `DRAINING`.
    pub hurry: CancellationToken,
    /// Forcibly close the remaining connections.
    pub cut: CancellationToken,
}

impl GracefulShutdown {
    /// Returns a shutdown that follows this one and can also be triggered independently.
    pub(super) fn child(&self) -> Self {
        Self {
            drain: self.drain.child_token(),
            hurry: self.hurry.child_token(),
            cut: self.cut.child_token(),
        }
    }

    /// Runs all three phases, the last shortly before `grace` elapses. Calls `late` when the second
    /// phase begins.
    pub(crate) async fn within(&self, grace: Duration, late: impl FnOnce()) {
        let end = Instant::now() + grace;
        self.drain.cancel();
        tokio::time::sleep_until((end - grace / 20 * LEFT_AT_HURRY).into()).await;
        late();
        self.hurry.cancel();
        tokio::time::sleep_until((end - grace / 20 * LEFT_AT_CUT).into()).await;
        self.cut.cancel();
    }
}

/// Awaits a future for at most `timeout`, and for at most `drain_timeout` once a drain begins.
pub(super) async fn drain_aware_timeout<T>(
    future: impl Future<Output = T>,
    [timeout, drain_timeout]: [Duration; 2],
    drain: &CancellationToken,
) -> Option<T> {
    let drain_deadline = async {
        drain.cancelled().await;
        tokio::time::sleep(drain_timeout).await;
    };
    tokio::select! {
        result = tokio::time::timeout(timeout, future) => result.ok(),
        () = drain_deadline => None,
    }
}
