//! Dead connection detection.
//!
//! A slow response can mean a dead connection or an overloaded server. Reconnecting fixes the first
//! but worsens the second: handshakes add load, and requests fail and are retried meanwhile. So
//! waiting requests trigger a cheap probe, and the connection is kept if the probe gets a response.

use super::history::sequence::{Position, Round};
use super::topology::server::Server;
use crate::store::connector::MultiplexedConnection;
use redis::{ErrorKind, RedisError, RedisResult};
use std::ops::Deref;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Interval between probes while a response is outstanding.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// The liveness state of a connection. Cheap to clone.
#[derive(Clone)]
pub(super) struct Liveness(Arc<Inner>);

pub(super) struct Inner {
    connection: MultiplexedConnection,
    /// All connections of a generation are replaced together.
    generation: u64,
    pub(super) server: Arc<Server>,
    /// Equal to the connect timeout.
    probe_timeout: Duration,
    last_probe: Mutex<Instant>,
    /// Cancelled once no more responses can arrive, or the server has been replaced.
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
        server: Arc<Server>,
        probe_timeout: Duration,
    ) -> Self {
        Self(Arc::new(Inner {
            connection,
            generation: server.generation.load(Ordering::Relaxed),
            probe_timeout,
            last_probe: Mutex::new(Instant::now()),
            dead: server.replaced.child_token(),
            server,
        }))
    }

    /// Makes the pool replace this connection's whole generation. The cause, such as a Redis
    /// restart, has probably broken the idle connections too.
    pub(super) fn report_broken(&self) {
        // Fails if the generation was already reported.
        let _ = self.server.generation.compare_exchange(
            self.generation,
            self.generation + 1,
            Ordering::Relaxed,
            Ordering::Relaxed,
        );
    }

    /// Like `report_broken`, but an I/O error also fails the requests waiting on the connection.
    pub(super) fn report(&self, error: &RedisError) {
        self.report_broken();
        if error.is_io_error() {
            self.dead.cancel();
        }
    }

    pub(super) fn is_broken(&self) -> bool {
        self.generation != self.server.generation.load(Ordering::Relaxed)
    }

    /// Where the server's sequence is, or `None` if this connection must check it first.
    pub(super) fn position(&self) -> Option<Position> {
        let sequence = self.server.sequence.lock().expect("mutex poisoned");
        let checked = sequence.as_ref().filter(|(_, by)| *by >= self.generation);
        checked?.0.position()
    }

    /// Records that this connection has checked the sequence.
    pub(super) fn use_sequence(&self, round: Round) {
        let mut sequence = self.server.sequence.lock().expect("mutex poisoned");
        let earlier = sequence.as_ref().map_or(0, |(_, by)| *by);
        *sequence = Some((round, earlier.max(self.generation)));
    }

    /// Runs a request, unless the connection is dead or dies meanwhile.
    pub(super) async fn guard<T>(
        &self,
        request: impl Future<Output = RedisResult<T>>,
    ) -> RedisResult<T> {
        if !self.dead.is_cancelled() {
            tokio::select! {
                biased;
                response = request => return response,
                () = self.closed() => {}
            }
        }
        Err(RedisError::from((ErrorKind::Io, "connection lost")))
    }

    /// Probes until the connection is found dead. The driver misses requests sent just as a
    /// connection breaks and leaves them queued forever, but it does reject a later probe.
    async fn closed(&self) {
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

    /// Sends a background probe, at most once per interval. Does not wait for the previous probe,
    /// which may itself be stuck in the driver's queue.
    fn probe(&self) {
        {
            let last_probe = self.last_probe.lock();
            let mut last_probe = last_probe.expect("mutex poisoned");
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
