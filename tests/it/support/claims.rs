//! The server's default durations, and variants of claim requests.

use super::redis::RedisOptions;
use super::requests::{claim, renew_claim};
use super::{Backend, Fixture, Stores};
use claimlock::testing::Config;
use claimlock_client::proto::*;
use std::time::Duration;

/// The default lease.
pub const LEASE: Duration = Duration::from_secs(30);
/// The default retention.
pub const RETENTION: Duration = Duration::from_secs(24 * 3600);
pub const TOKEN_RETENTION: Duration = Duration::from_secs(600);
pub const MAX_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);
pub const SECOND: Duration = Duration::from_secs(1);
pub const MINUTE: Duration = Duration::from_secs(60);
pub const HOUR: Duration = Duration::from_secs(3600);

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
pub async fn on_real_clock(backend: Backend, settings: Config) -> Fixture {
    let stores = Stores::with(backend, RedisOptions::default()).await;
    Fixture::on(stores, settings).await
}
