//! Random lock calls that do not wait, including expiry and forced release.

pub mod resource;

use super::{
    History, ProtoDuration, Reply, Run, SPENT_TOKEN_RETENTION, Workload, duration, round_holders,
    round_up, run, some_token, sometimes,
};
use crate::support::requests::{acquire, release, renew_lock, token};
use crate::support::{Backend, Outcome, behaviour};
use claimlock_client::proto::*;
use rand::RngExt;
use rand::rngs::SmallRng;

#[rustfmt::skip]
const KINDS: &[&str] = &[
    "Acquired", "Held", "Renewed", "Released",
    "Lost(NotFound)", "Lost(TakenOver)", "Lost(Released)", "Lost(LeaseOver)", "Lost(Forced)",
];

#[behaviour(locks)]
async fn random_calls(backend: Backend) {
    run::<Locks>(backend, 50, KINDS).await;
}

#[behaviour(locks)]
async fn stress_random_calls(backend: Backend) {
    run::<Locks>(backend, 600, KINDS).await;
}

/// A quorum promises the shortest lease among the members that responded. If one of them has yet to
/// run an earlier, longer renewal, that is the `requested` lease.
fn allow_lag(run: &Run, actual: &Reply, expected: Reply, requested: ProtoDuration) -> Reply {
    let mut shorter = expected.clone();
    match &mut shorter {
        Ok(Outcome::Acquired(acquired)) => acquired.lease_left = requested,
        Ok(Outcome::Renewed(renewed)) => renewed.lease_left = requested,
        _ => {}
    }
    if run.fixture.backend == Backend::Quorum && shorter == *actual && shorter != expected {
        eprintln!("tick {}: a lagging member shortened lease_left", run.now);
        return shorter;
    }
    expected
}

struct Locks {
    name: String,
    model: resource::Resource,
    latest_holder: String,
}

impl Workload for Locks {
    fn new(name: String) -> Self {
        Self {
            name,
            model: resource::Resource::default(),
            latest_holder: String::new(),
        }
    }

    async fn step(&mut self, run: &Run, random: &mut SmallRng, history: &mut History) {
        self.model.now = run.now;
        // A quorum may keep a token spent beyond its retention, so tokens are replaced before that ends.
        let generation = match run.fixture.backend {
            Backend::Quorum => run.now / SPENT_TOKEN_RETENTION,
            _ => 0,
        };
        let number = some_token(random, &self.latest_holder);
        let caller = format!("{generation}-{number}");
        match random.random_range(0..23) {
            0..10 => {
                let number = some_token(random, "");
                let caller = format!("{generation}-{number}");
                let mut request = AcquireLockRequest {
                    lease: duration(random.random_range(1..=2)),
                    hold_at_least: sometimes(random, |r| duration(r.random_range(1..=3))).flatten(),
                    lock_delay: sometimes(random, |_| duration(1)).flatten(),
                    mode: random.random_range(0..2),
                    ..acquire(&self.name, &caller)
                };
                if random.random() && run.fixture.backend != Backend::Quorum {
                    request.set_mode(LockMode::Shared);
                }
                if request.mode() == LockMode::Shared || random.random_ratio(1, 50) {
                    request.max_holders = random.random_range(-2..4).max(0);
                }
                history.record(run.now, &request);
                let actual = run.call(request.clone(), random).await;
                let mut fence = 0;
                if let Ok(Outcome::Acquired(acquired)) = &actual {
                    (fence, self.latest_holder) = (acquired.fencing_token, number);
                }
                let expected = self.model.acquire(&request, fence);
                let expected = allow_lag(run, &actual, expected, request.lease);
                history.check(&actual, &expected);
            }
            10..14 => {
                let request = RenewLockRequest {
                    lease: sometimes(random, |r| duration(r.random_range(1..=2))).flatten(),
                    ..renew_lock(&self.name, &caller)
                };
                history.record(run.now, &request);
                let lease = request.lease.or(self.model.lease_of(&token(&caller)));
                let expected = Ok(self.model.renew(&token(&caller), lease));
                let actual = run.call(request, random).await;
                history.check(&actual, &allow_lag(run, &actual, expected, lease));
            }
            14..20 => {
                let request = release(&self.name, &caller);
                history.record(run.now, &request);
                let expected = Ok(self.model.release(&token(&caller)));
                history.check(&run.call(request, random).await, &expected);
            }
            20..22 => {
                history.record(run.now, &"GetLock");
                let mut actual = run.fixture.get_lock(&self.name).await;
                if let Some(info) = &mut actual {
                    round_holders(&mut info.holders);
                    round_up(&mut info.free_in);
                }
                let expected = self.model.info(actual.clone().unwrap_or_default());
                history.check(&actual, &expected);
            }
            _ => {
                let fence = [0, 1, self.model.highest_fence][random.random_range(0..3)];
                history.record(run.now, &("ForceReleaseLock", fence));
                let actual = run.fixture.force_release(&self.name, fence).await;
                history.check(&actual, &self.model.force_release(fence));
            }
        }
    }
}
