//! Whether this process stood still for so long that connections were given up for it: the machine was moved, or the process had no
//! processor. A connection that is cut right after that says nothing of its peer, whose answer to a ping had come and was not read.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// The HTTP/2 ping timeout, and therefore the shortest stall that can close a connection.
pub(super) const PING_TIMEOUT: Duration = Duration::from_millis(1500);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// By then all connections that are cut for it have been.
const LATELY: Duration = Duration::from_secs(3);

/// Looks at the clock all the time. In milliseconds since it began.
struct Watch {
    began: Instant,
    last_look: AtomicU64,
    /// The end of the last standstill; 0 for none.
    went_on: AtomicU64,
}

impl Watch {
    /// The one of this process, which is watched from the first call on.
    #[expect(
        clippy::disallowed_methods,
        reason = "it is the thread's own, which does nothing else"
    )]
    fn of_process() -> &'static Self {
        static WATCH: OnceLock<Watch> = OnceLock::new();
        static LOOKING: OnceLock<bool> = OnceLock::new();
        let watch = WATCH.get_or_init(|| Self {
            began: Instant::now(),
            last_look: AtomicU64::new(0),
            went_on: AtomicU64::new(0),
        });
        // A thread of its own is late only where all are.
        LOOKING.get_or_init(|| {
            let looking = thread::Builder::new().name("standstill".to_owned());
            let looking = looking.spawn(move || {
                loop {
                    watch.look();
                    thread::sleep(LOOK_EVERY);
                }
            });
            looking.is_ok()
        });
        watch
    }

    fn look(&self) -> u64 {
        let now = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let before = self.last_look.load(Ordering::Acquire);
        if u128::from(now.saturating_sub(before)) > PING_TIMEOUT.as_millis() {
            self.went_on.store(now, Ordering::Relaxed);
        }
        // Only now: whoever sees this look is to see as well what it found.
        self.last_look.fetch_max(now, Ordering::Release);
        now
    }
}

/// Begins to watch.
pub(super) fn watch() {
    Watch::of_process();
}

/// Whether it did a moment ago.
pub(super) fn was_lately() -> bool {
    let watch = Watch::of_process();
    let now = watch.look();
    let went_on = watch.went_on.load(Ordering::Relaxed);
    went_on > 0 && u128::from(now.saturating_sub(went_on)) < LATELY.as_millis()
}
