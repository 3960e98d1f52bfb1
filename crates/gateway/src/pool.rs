//! Idle connections to the upstream, for unprotected requests. With one origin, this needs less CPU
//! than hyper-util's pool.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use axum::body::Body;
use hyper::client::conn::http1::SendRequest;

/// Shorter than the keep-alive timeout of common servers (2 s or more), because a request fails if
/// it is written just as the upstream closes an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The most recently used connection is last.
type Idle = Vec<(SendRequest<Body>, Instant)>;

pub(super) struct Pool(Mutex<Idle>);

impl Pool {
    /// Closes expired connections in the background.
    pub(super) fn start() -> Arc<Self> {
        let pool = Arc::new(Self(Mutex::default()));
        let weak = Arc::downgrade(&pool);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(IDLE_TIMEOUT / 4).await;
                let Some(pool) = weak.upgrade() else { return };
                pool.idle().retain(|it| it.1.elapsed() < IDLE_TIMEOUT);
            }
        });
        pool
    }

    fn idle(&self) -> MutexGuard<'_, Idle> {
        self.0.lock().expect("mutex poisoned")
    }

    pub(super) fn take(&self) -> Option<SendRequest<Body>> {
        let (sender, since) = self.idle().pop()?;
        (since.elapsed() < IDLE_TIMEOUT).then_some(sender)
    }

    /// Adds a connection once its exchange has ended, unless it closes or is upgraded.
    pub(super) fn put(self: &Arc<Self>, mut sender: SendRequest<Body>) {
        if sender.is_ready() {
            let entry = (sender, Instant::now());
            return self.idle().push(entry);
        }
        let pool = self.clone();
        tokio::spawn(async move {
            if sender.ready().await.is_ok() {
                pool.idle().push((sender, Instant::now()));
            }
        });
    }
}
