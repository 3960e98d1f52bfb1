//! Member faults, and the rules that apply only to a lock quorum. `behaviour` runs the other lock
//! tests on a quorum, and `tests/robustness` checks histories under random faults.

mod delays;
mod link;
mod members;
mod operations;
mod transfers;

use crate::support::builders::*;
use crate::support::service::patient;
use crate::support::stores::wait_for_vote;
use crate::support::{Backend, Fixture, Stores};
use claimlock::testing::Config;
use std::time::Duration;

const MAX_LEASE: Duration = secs(600);

fn settings(stores: &Stores, max_lease: Duration) -> Config {
    let mut settings = stores.configure(patient());
    settings.lock_quorum.as_mut().unwrap().max_lease = max_lease;
    settings
}

async fn start() -> Fixture {
    start_with_timeout(patient().store_timeout).await
}

/// For a test that has to wait until the store timeout expires.
async fn start_impatient() -> Fixture {
    start_with_timeout(secs(5)).await
}

async fn start_with_timeout(store_timeout: Duration) -> Fixture {
    let stores = Stores::start(Backend::Quorum).await;
    let settings = Config {
        store_timeout,
        ..settings(&stores, MAX_LEASE)
    };
    Fixture::on(stores, settings).await
}

async fn kill(f: &mut Fixture, member: usize) {
    f.members[member].kill();
    wait_for_vote(&f.service, &f.members[member], false).await;
}
