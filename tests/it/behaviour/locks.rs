//! Lock acquisition, renewal and release.

mod admin;
mod delays;
mod fencing;
mod leases;
mod shared;
mod spent_tokens;
mod transfer;
mod transitions;
mod watch;

use crate::support::builders::*;
use crate::support::outcome::assert_about;
use crate::support::redis::Dump;
use crate::support::requests::to_millis;
use crate::support::{Backend, Fixture};
use claimlock_client::proto::LockHolder;
use std::time::Duration;

const LEASE: Duration = secs(100);
const DELAY: Duration = secs(60);
const HOLD: Duration = secs(1000);
/// The default of `--token-retention`.
const RETENTION: Duration = secs(600);

/// A fixture whose clocks move only with `elapse`.
async fn frozen(backend: Backend) -> Fixture {
    let mut f = Fixture::start(backend).await;
    f.freeze();
    f.sync_members().await;
    f
}

#[track_caller]
fn assert_left(actual: Option<prost_types::Duration>, expected: Duration) {
    assert_about(to_millis(actual), expected);
}

fn names(holders: &[LockHolder]) -> Vec<&str> {
    holders.iter().map(|info| info.holder.as_str()).collect()
}

async fn dump(f: &Fixture) -> Vec<Dump> {
    f.sync_members().await;
    f.dump_locks().await
}
