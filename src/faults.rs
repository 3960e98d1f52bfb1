//! Fault injection: lets tests abort the process or pause a task between two related steps.
//!
//! Requires the `faults` feature, which release builds omit. `TEST_FAULTS` assigns actions to fault
//! points, for example `complete.before-mirror=end@3 claim.before-mirror=stand@/tmp/gate`:
//!
//! - `end@N`: abort the process, like SIGKILL, the Nth time the point is reached
//! - `stand@FILE`: the first task to reach the point creates FILE and waits until it is deleted

/// A fault point. Does nothing without the `faults` feature.
#[cfg(not(feature = "faults"))]
#[inline]
pub(crate) async fn point(_: &'static str) {}

#[cfg(feature = "faults")]
pub(crate) use with_faults::point;

#[cfg(feature = "faults")]
mod with_faults {
    use std::fs::File;
    use std::path::PathBuf;
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    const POLL_INTERVAL: Duration = Duration::from_millis(2);

    struct Fault {
        point: String,
        action: Action,
        hits: AtomicUsize,
    }

    enum Action {
        Abort(usize),
        Pause(PathBuf),
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "test-only variable, not a setting"
    )]
    static FAULTS: LazyLock<Vec<Fault>> = LazyLock::new(|| {
        let faults = std::env::var("TEST_FAULTS").unwrap_or_default();
        faults.split_whitespace().map(parse).collect()
    });

    fn parse(text: &str) -> Fault {
        let parsed = text.split_once('=').and_then(|(point, action)| {
            let action = match action.split_once('@')? {
                ("end", hit) => Action::Abort(hit.parse().ok()?),
                ("stand", file) => Action::Pause(file.into()),
                _ => return None,
            };
            Some(Fault {
                point: point.to_owned(),
                action,
                hits: AtomicUsize::new(0),
            })
        });
        parsed.unwrap_or_else(|| panic!("invalid TEST_FAULTS entry: {text}"))
    }

    /// Runs the actions configured for the named fault point.
    pub(crate) async fn point(name: &'static str) {
        for fault in FAULTS.iter().filter(|fault| fault.point == name) {
            let hit = fault.hits.fetch_add(1, Ordering::Relaxed) + 1;
            match &fault.action {
                Action::Abort(at) if *at == hit => std::process::abort(),
                Action::Pause(file) if hit == 1 => {
                    File::create_new(file).expect("failed to create the pause file");
                    while file.exists() {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                }
                Action::Abort(_) | Action::Pause(_) => {}
            }
        }
    }
}
