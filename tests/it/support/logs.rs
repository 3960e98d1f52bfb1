//! Captures the log of an in-process server.

use serde_json::Value;
use std::io::{self, Write};
use std::process::Command;
use std::sync::{Arc, LazyLock, Mutex};
use tracing::Dispatch;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::layer::SubscriberExt as _;

/// Captures the events of this thread, which include the server's on the single-threaded runtime of `#[tokio::test]`.
#[derive(Debug)]
pub struct Logs {
    buffer: Buffer,
    _guard: DefaultGuard,
}

#[derive(Debug, Clone, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// With only one subscriber, `tracing` caches a callsite's interest from the first thread that reaches it, which may
/// belong to a test without a subscriber. A second one disables that shortcut.
static SECOND_SUBSCRIBER: LazyLock<Dispatch> =
    LazyLock::new(|| Dispatch::new(tracing_subscriber::registry()));

/// Sends the log of in-process servers to the test's output, which is shown if the test fails.
pub fn show_on_failure() {
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter("claimlock=info,claimlock::spans=off")
        .with_ansi(false)
        .with_test_writer();
    // Fails if an earlier server has set it.
    let _ = tracing::subscriber::set_global_default(subscriber.finish());
}

/// Runs the calling test in a new process, unless it already has its own. Returns whether it did, and so the test has passed.
///
/// The lines about timeouts and unavailability have a limit for each process, which the other tests of `cargo test` use up.
pub fn passed_in_new_process() -> bool {
    const ISOLATED: &str = "NEXTEST_EXECUTION_MODE";
    if std::env::var_os(ISOLATED).is_some() {
        return false;
    }
    let mut test = Command::new(std::env::current_exe().unwrap());
    test.args(["--exact", std::thread::current().name().unwrap()]);
    let output = test.env(ISOLATED, "process-per-test").output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("test result: ok. 1 passed;"), "{report}");
    true
}

impl Drop for Logs {
    fn drop(&mut self) {
        if let (true, Ok(bytes)) = (std::thread::panicking(), self.buffer.0.lock()) {
            eprintln!("--- the captured log:\n{}", String::from_utf8_lossy(&bytes));
        }
    }
}

impl Logs {
    pub fn capture() -> Self {
        LazyLock::force(&SECOND_SUBSCRIBER);
        let buffer = Buffer::default();
        let writer = buffer.clone();
        let lines = tracing_subscriber::fmt::layer()
            .json()
            .flatten_event(true)
            .with_writer(move || writer.clone());
        let subscriber = tracing_subscriber::registry().with(lines);
        Self {
            buffer,
            _guard: tracing::subscriber::set_default(subscriber),
        }
    }

    pub fn of(&self, target: &str) -> Vec<Value> {
        let all = self.all().into_iter();
        all.filter(|event| event["target"] == target).collect()
    }

    pub fn count(&self, text: &str) -> usize {
        let bytes = self.buffer.0.lock().unwrap();
        str::from_utf8(&bytes).unwrap().matches(text).count()
    }

    pub fn all(&self) -> Vec<Value> {
        let bytes = self.buffer.0.lock().unwrap();
        let parse = |line| serde_json::from_str(line).unwrap();
        str::from_utf8(&bytes).unwrap().lines().map(parse).collect()
    }
}
