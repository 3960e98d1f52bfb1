//! Lets connections in.

use super::connection_limit::Places;
use super::state::{Conduct, Guard};
use crate::metrics::{Metrics, TurnedAway};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Operators filter on this target, so it does not follow the module path.
const LOG_TARGET: &str = "claimlock::rpc::guard::door";

/// Whoever opens many connections is not to fill the log as well.
const SAID_EVERY: Duration = Duration::from_secs(60);

/// Lets in as many connections as there may be.
#[derive(Debug)]
pub(in crate::rpc) struct Door {
    guard: Guard,
    places: Places,
    most: usize,
    metrics: Metrics,
    said: Option<Instant>,
}

impl Door {
    pub(in crate::rpc) fn new(most: usize, request_memory: usize, metrics: Metrics) -> Self {
        Self {
            guard: Guard::new(request_memory),
            places: Places::new(most),
            most,
            metrics,
            said: None,
        }
    }

    /// Watches a new connection; none where there is no place for it.
    pub(in crate::rpc) fn admit(&mut self, peer: SocketAddr) -> Option<Arc<Conduct>> {
        let place = self.places.take();
        let turned_away = match &place {
            None => Some(TurnedAway::Refused),
            Some(place) if place.was_anothers() => Some(TurnedAway::Displaced),
            Some(_) => None,
        };
        if let Some(turned_away) = turned_away {
            self.metrics.turned_away(turned_away);
            if self.said.is_none_or(|said| said.elapsed() > SAID_EVERY) {
                self.said = Some(Instant::now());
                tracing::warn!(
                    target: LOG_TARGET,
                    %peer,
                    connections = self.most,
                    "there are as many connections as there may be: those that never called make room"
                );
            }
        }
        Some(self.guard.watch(peer, place?, self.metrics.connection()))
    }
}
