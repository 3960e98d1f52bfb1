//! Admits new connections, and reports evictions and rejections.

use super::connection_limit::ConnectionLimiter;
use super::state::{ConnectionState, SharedLimits};
use crate::metrics::{ConnectionRejection, Metrics};
use claimlock_common::log_throttle::LogThrottle;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Operators filter on this target, so it does not follow the module path.
const LOG_TARGET: &str = "claimlock::rpc::guard::door";

/// Keeps a connection flood from flooding the log.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Admits connections up to the connection limit.
#[derive(Debug)]
pub(in crate::rpc) struct Admission {
    limits: SharedLimits,
    limiter: ConnectionLimiter,
    max: usize,
    metrics: Metrics,
    log: LogThrottle,
}

impl Admission {
    pub(in crate::rpc) fn new(max: usize, request_memory: usize, metrics: Metrics) -> Self {
        Self {
            limits: SharedLimits::new(request_memory),
            limiter: ConnectionLimiter::new(max),
            max,
            metrics,
            log: LogThrottle::new(1, LOG_INTERVAL),
        }
    }

    /// Returns the new connection's state, or `None` if it is rejected.
    pub(in crate::rpc) fn admit(&self, peer: SocketAddr) -> Option<Arc<ConnectionState>> {
        let slot = self.limiter.take();
        let rejection = match &slot {
            None => Some(ConnectionRejection::Refused),
            Some(slot) if slot.caused_eviction() => Some(ConnectionRejection::Displaced),
            Some(_) => None,
        };
        if let Some(rejection) = rejection {
            self.metrics.connection_rejected(rejection);
            if self.log.admit().is_some() {
                tracing::warn!(
                    target: LOG_TARGET,
                    %peer,
                    connections = self.max,
                    "connection limit reached; evicting unused connections, if any (see --max-connections)"
                );
            }
        }
        Some(self.limits.register(peer, slot?, self.metrics.connection()))
    }
}
