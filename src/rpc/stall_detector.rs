//! Detects process stalls, such as VM migration or CPU starvation, that outlast the ping timeout.
//!
//! A connection that closes just after a stall does not imply a dead client: its ping response may
//! have arrived without being read.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// The HTTP/2 ping timeout, and therefore the shortest stall that can close a connection.
pub(super) const PING_TIMEOUT: Duration = Duration::from_millis(1500);
const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// All connections that time out because of a stall do so within this period.
const RECENT: Duration = Duration::from_secs(3);

/// Samples the clock periodically. Times are in milliseconds since `began`.
struct StallDetector {
    began: Instant,
    last_tick: AtomicU64,
    /// When the last stall ended, or 0 if there has been none.
    resumed_at: AtomicU64,
}

impl StallDetector {
    /// Returns the process-wide detector, starting it on first use.
    #[expect(clippy::disallowed_methods, reason = "sleeps on a dedicated thread")]
    fn global() -> &'static Self {
        static DETECTOR: OnceLock<StallDetector> = OnceLock::new();
        static STARTED: OnceLock<bool> = OnceLock::new();
        let detector = DETECTOR.get_or_init(|| Self {
            began: Instant::now(),
            last_tick: AtomicU64::new(0),
            resumed_at: AtomicU64::new(0),
        });
        // Unlike a task, a dedicated thread is late only if the whole process is stalled.
        STARTED.get_or_init(|| {
            let ticker = thread::Builder::new().name("stall-detector".to_owned());
            let ticker = ticker.spawn(move || {
                loop {
                    detector.tick();
                    thread::sleep(TICK_INTERVAL);
                }
            });
            ticker.is_ok()
        });
        detector
    }

    fn tick(&self) -> u64 {
        let now = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let before = self.last_tick.load(Ordering::Acquire);
        if u128::from(now.saturating_sub(before)) > PING_TIMEOUT.as_millis() {
            self.resumed_at.store(now, Ordering::Relaxed);
        }
        // Publish last, so that a thread that sees this tick also sees the stall it detected.
        self.last_tick.fetch_max(now, Ordering::Release);
        now
    }
}

/// Starts the detector thread.
pub(super) fn start() {
    StallDetector::global();
}

/// Identifies a stall by when it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stall(u64);

/// The last stall, if it ended within [`RECENT`].
pub(super) fn recent_stall() -> Option<Stall> {
    let detector = StallDetector::global();
    let now = detector.tick();
    let resumed_at = detector.resumed_at.load(Ordering::Relaxed);
    let is_recent = u128::from(now.saturating_sub(resumed_at)) < RECENT.as_millis();
    (resumed_at > 0 && is_recent).then_some(Stall(resumed_at))
}
