//! The server's default durations, and variants of claim requests.

use super::calls::{get_claim, resolve_claim};
use super::failures::{Told, told};
pub use super::outcome::{
    FIRST, Grant, Outcome as Answer, Request as ClaimCall, is_about, micros, reason,
};
use super::redis::RedisOptions;
use super::requests::{claim, proto_duration, renew_claim};
use super::service::{Admin, Coordination, Service};
use super::{BOUND, Backend, Fixture, Stores};
use claimlock::config::Settings;
use claimlock::rpc::proto::resolve_claim_request::Resolution;
use claimlock::rpc::proto::*;
use std::time::Duration;

/// The default lease.
pub const LEASE: Duration = Duration::from_secs(30);
/// The default retention.
pub const RETENTION: Duration = Duration::from_secs(24 * 3600);
pub const TOKEN_RETENTION: Duration = Duration::from_secs(600);
pub const MAX_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);
pub const MEMORY: Duration = TOKEN_RETENTION;
pub const LARGEST_RETENTION: Duration = MAX_RETENTION;
pub const SECOND: Duration = Duration::from_secs(1);
pub const MINUTE: Duration = Duration::from_secs(60);
pub const HOUR: Duration = Duration::from_secs(3600);

pub fn lasting(duration: Duration) -> Option<prost_types::Duration> {
    proto_duration(duration)
}

/// A claim whose fingerprint differs from that of [`claim`].
pub fn claim_with_body(key: &str, name: &str, body: &'static [u8]) -> ClaimRequest {
    ClaimRequest {
        request: Some(claim_request::Request::Body(body.into())),
        ..claim(key, name)
    }
}

pub fn strict_claim(key: &str, name: &str) -> ClaimRequest {
    ClaimRequest {
        on_lease_over: LeaseOverPolicy::MarkUncertain.into(),
        ..claim(key, name)
    }
}

pub fn save(key: &str, name: &str, checkpoint: &'static [u8], sequence: i64) -> RenewClaimRequest {
    RenewClaimRequest {
        checkpoint: Some(checkpoint.into()),
        checkpoint_sequence: sequence,
        ..renew_claim(key, name)
    }
}

/// A fixture for load or for crashes. The movable clock would slow Redis down.
pub async fn on_real_clock(backend: Backend, settings: Settings) -> Fixture {
    let stores = Stores::with(backend, RedisOptions::default()).await;
    Fixture::on(stores, settings).await
}

/// A server on a clock of the test's, and a service on it.
#[derive(Debug)]
pub struct World {
    pub redis: Stores,
    coordination: Coordination,
    admin: Admin,
    _service: Service,
}

impl World {
    pub async fn start() -> Self {
        Self::with(Settings::default()).await
    }

    pub async fn with(settings: Settings) -> Self {
        let redis = Stores::start(Backend::Redis).await;
        let service = redis
            .serve(Settings {
                store_timeout: BOUND,
                ..settings
            })
            .await;
        Self {
            coordination: service.coordination().await,
            admin: service.admin().await,
            redis,
            _service: service,
        }
    }

    /// What a call came to.
    pub async fn ask(&self, call: impl ClaimCall) -> Answer {
        call.send(self.coordination.clone())
            .await
            .expect("the call is answered")
    }

    /// How a call failed.
    pub async fn failure(&self, call: impl ClaimCall) -> Told {
        let answer = call.send(self.coordination.clone()).await;
        told(&answer.expect_err("the call fails"))
    }

    /// Lets time pass on Redis's clock.
    pub fn advance(&mut self, time: Duration) {
        self.redis.advance(time);
    }

    /// What an operator sees of a key.
    pub async fn look(&self, key: &str) -> Option<ClaimInfo> {
        let answer = self.admin.clone().get_claim(get_claim(key)).await;
        answer.expect("the call is answered").into_inner().claim
    }

    /// Settles a claim, as an operator does who looked at the grant of this fencing token.
    pub async fn resolve(
        &self,
        key: &str,
        fencing_token: i64,
        resolution: Resolution,
    ) -> ResolveClaimResponse {
        let request = ResolveClaimRequest {
            resolution: Some(resolution),
            ..resolve_claim(key, fencing_token)
        };
        let answer = self.admin.clone().resolve_claim(request).await;
        answer.expect("the call is answered").into_inner()
    }

    /// Ends the test: nothing it did may stay in Redis for ever.
    pub async fn end(self) {
        let forever = self.redis.redis.keys_without_expiry().await;
        assert!(forever.is_empty(), "without an expiry: {forever:?}");
    }
}
