//! Whether a connection still leads to Redis.
//!
//! An answer that is late tells nothing: the connection may be dead, or there is much to do. Only the first is mended by a new one. The
//! second is made worse, as connecting is work too: then calls fail for want of a connection, and their callers ask again. So whoever
//! waits has the connection asked the simplest question there is, and one that answers stays.

use redis::RedisError;
use redis::aio::MultiplexedConnection;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Where no answer has come for so long, the connection is asked for a sign of life, and so again and again.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// What is known of a connection. Cheap to clone.
#[derive(Clone)]
pub(super) struct Liveness(Arc<Inner>);

pub(super) struct Inner {
    connection: MultiplexedConnection,
    /// All connections of a generation are replaced together.
    generation: u64,
    current: Arc<AtomicU64>,
    /// How long a sign of life may take: as long as another connection.
    probe_timeout: Duration,
    last_probe: Mutex<Instant>,
    /// No answer will come any more.
    dead: CancellationToken,
}

impl Deref for Liveness {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl Liveness {
    pub(super) fn new(
        connection: MultiplexedConnection,
        current: Arc<AtomicU64>,
        generation: u64,
        probe_timeout: Duration,
    ) -> Self {
        Self(Arc::new(Inner {
            connection,
            generation,
            current,
            probe_timeout,
            last_probe: Mutex::new(Instant::now()),
            dead: CancellationToken::new(),
        }))
    }

    /// Has the pool replace the connection, and all that are as old: what broke this one, a restart of Redis say, is likely to
    /// have broken those that nobody is using as well.
    pub(super) fn report_broken(&self) {
        // Where it fails somebody reported it before.
        let _ = self.current.compare_exchange(
            self.generation,
            self.generation + 1,
            Ordering::Relaxed,
            Ordering::Relaxed,
        );
    }

    /// The same for an error on it. Where that says that the connection is no more, whoever waits for an answer on it waits
    /// no longer.
    pub(super) fn report(&self, error: &RedisError) {
        self.report_broken();
        if error.is_io_error() {
            self.dead.cancel();
        }
    }

    pub(super) fn is_broken(&self) -> bool {
        self.generation != self.current.load(Ordering::Relaxed)
    }

    /// For whoever waits for an answer: ends once none will come. The driver tells most of those that wait on a connection that
    /// broke, but not whoever sent just then: its call stays in a queue that nobody reads any more. Whoever asks after that is refused.
    pub(super) async fn closed(&self) {
        let probes = async {
            loop {
                tokio::time::sleep(PROBE_INTERVAL).await;
                self.probe();
            }
        };
        tokio::select! {
            () = self.dead.cancelled() => {}
            () = probes => {}
        }
    }

    /// Asks for a sign of life, which whoever doubts need not wait for. Not once for each of them; but again though an answer is still
    /// missing, as that question may be one that nobody reads.
    fn probe(&self) {
        {
            let last_probe = self.last_probe.lock();
            let mut last_probe = last_probe.expect("nothing panics while it holds a time");
            if last_probe.elapsed() < PROBE_INTERVAL {
                return;
            }
            *last_probe = Instant::now();
        }
        let liveness = self.clone();
        tokio::spawn(async move {
            let mut connection = liveness.connection.clone();
            let command = redis::cmd("TIME");
            let response = command.exec_async(&mut connection);
            match tokio::time::timeout(liveness.probe_timeout, response).await {
                Ok(Err(error)) if error.is_io_error() => liveness.report(&error),
                Ok(_) => {}
                Err(_) => liveness.report_broken(),
            }
        });
    }
}
