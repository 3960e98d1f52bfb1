//! Polls for a condition, and reports what it saw if it times out.

use std::cell::RefCell;
use std::fmt::Debug;
use std::time::Duration;
use tokio::time::Instant;

/// The time limit for something that must happen, on a loaded machine.
pub const BOUND: Duration = Duration::from_secs(45);

tokio::task_local! {
    /// What the current check has seen.
    static SEEN: RefCell<String>;
}

/// Waits until `check` returns a value. After [`BOUND`], panics with `what` and with what the last check [`saw`].
pub async fn eventually<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + BOUND;
    let mut pause = Duration::from_millis(4);
    loop {
        let attempt = async { check().await.ok_or_else(|| SEEN.with(RefCell::take)) };
        match SEEN.scope(RefCell::default(), attempt).await {
            Ok(value) => return value,
            Err(seen) => assert!(
                Instant::now() < deadline,
                "timed out waiting for: {what}; last saw:{seen}"
            ),
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 5 / 4).min(Duration::from_millis(40));
    }
}

/// Returns `value`, after recording it if [`eventually`] is the caller. The helpers that query a server call this.
pub fn saw<T: Debug>(what: &str, value: T) -> T {
    let _ = SEEN.try_with(|seen| {
        let text = format!("{value:?}");
        *seen.borrow_mut() += &format!("\n  {what}: {text:.1000}");
    });
    value
}
