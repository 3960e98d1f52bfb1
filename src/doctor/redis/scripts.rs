//! Smoke test of the scripts: runs the claim and lock life cycles on unique scratch keys.

use super::{Probe, Shard};
use crate::metrics::{Metrics, TenantLimit};
use crate::store::pool::connect_timeout;
use crate::store::{Attempt, ConnectOptions, QueuePolicy, Store, StoreSettings, keys};
use claimlock_domain::claim::{
    Abandon, AbandonEffect, AbandonOutcome, Claim, ClaimOutcome, Complete, CompleteOutcome,
    LeaseOverPolicy, RenewClaim,
};
use claimlock_domain::duration::{
    ClaimLease, ClaimWait, HoldAtLeast, LockDelay, LockLease, LockWait, Millis, Retention,
};
use claimlock_domain::encryption::Encryptor;
use claimlock_domain::failure::Failure;
use claimlock_domain::fingerprint::{Content, Fingerprint};
use claimlock_domain::lease::RenewOutcome;
use claimlock_domain::lock::{
    AcquireLock, AcquireOutcome, LockMode, ReleaseLock, ReleaseOutcome, RenewLock,
};
use claimlock_domain::name::{
    AbandonReason, ClaimId, Holder, IdempotencyKey, LockId, Operation, Resource, Scope, Tenant,
};
use claimlock_domain::token::{ClaimToken, LockToken, Nonce};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// A dedicated tenant that no credential uses.
const TENANT: &str = "claimlock-doctor";
/// Long enough for a slow server. A lease expiring between steps would look like a script failure.
const LEASE: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);

/// The result of the script smoke test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Scripts {
    /// All scripts loaded and the test passed in this time.
    Work(Duration),
    /// Skipped because an earlier check failed.
    NotRun,
    /// A step failed.
    Fail {
        /// The name of the step.
        step: &'static str,
        /// The error message.
        cause: String,
    },
}

pub(super) fn scratch_claim() -> ClaimId {
    ClaimId {
        tenant: tenant(),
        scope: Scope::parse(String::new()).expect("an empty value is valid"),
        key: IdempotencyKey::parse(unique()).expect("a UUID is a valid name"),
    }
}

pub(super) fn scratch_lock() -> LockId {
    LockId {
        tenant: tenant(),
        resource: Resource::parse(unique()).expect("a UUID is a valid name"),
    }
}

impl Shard {
    pub(super) fn scratch_claim(&self) -> ClaimId {
        self.pick(scratch_claim, |id| keys::claim(id).to_vec().swap_remove(0))
    }

    pub(super) fn scratch_lock(&self) -> LockId {
        self.pick(scratch_lock, |id| keys::lock(id).to_vec().swap_remove(0))
    }
}

fn tenant() -> Tenant {
    Tenant::parse(TENANT.to_owned()).expect("valid tenant")
}

fn unique() -> String {
    Uuid::new_v4().to_string()
}

/// Runs the test on one shard, with the server's own routing, and deletes its keys.
pub(super) async fn run(options: ConnectOptions, shard: &Shard, probe: &mut Probe) -> Scripts {
    let timeout = probe.timeout;
    let settings = StoreSettings {
        connections: 1,
        batch_size: 1,
        timeout,
        memory: Millis::rounded_up(SECOND),
        max_retention: Retention::largest(Millis::rounded_up(SECOND)).into(),
    };
    let discovered_by = Instant::now() + connect_timeout(&settings) + timeout;
    // These metrics are never exported.
    let metrics = Metrics::new(env!("CARGO_PKG_VERSION"), TenantLimit::none());
    let store = match Store::open(options, settings, Encryptor::off(), metrics) {
        Ok(store) => store,
        Err(bad) => {
            return Scripts::Fail {
                step: "open",
                cause: bad.to_string(),
            };
        }
    };
    // An unresponsive seed delays discovery, which must not count against the first script.
    store.topology.wait_for_server(discovered_by).await;
    let claims = [shard.scratch_claim(), shard.scratch_claim()];
    let lock = shard.scratch_lock();
    let start = Instant::now();
    let ran = async {
        exercise_claims(&store, &claims, timeout).await?;
        exercise_lock(&store, &lock, timeout).await
    };
    let outcome = match ran.await {
        Ok(()) => Scripts::Work(start.elapsed()),
        Err(StepError { step, cause }) => Scripts::Fail { step, cause },
    };
    for keys in claims.iter().map(keys::claim).chain([keys::lock(&lock)]) {
        // If this fails, the keys expire within seconds.
        let _ = probe.query::<()>(redis::cmd("UNLINK").arg(keys)).await;
    }
    outcome
}

struct StepError {
    step: &'static str,
    cause: String,
}

/// Checks that a step had the expected outcome.
fn expected<T: std::fmt::Debug, R>(
    step: &'static str,
    outcome: Result<T, Failure>,
    is: impl FnOnce(&T) -> Option<R>,
) -> Result<R, StepError> {
    let cause = match outcome {
        Ok(outcome) => match is(&outcome) {
            Some(value) => return Ok(value),
            None => format!("unexpected outcome {outcome:?}"),
        },
        Err(Failure::StoreUnavailable { cause, .. } | Failure::Defect(cause)) => {
            cause.for_log().to_owned()
        }
        Err(failure) => format!("{failure:?}"),
    };
    Err(StepError { step, cause })
}

/// Renews and completes one claim and abandons the other.
async fn exercise_claims(
    store: &Store,
    [completed, abandoned]: &[ClaimId; 2],
    timeout: Duration,
) -> Result<(), StepError> {
    let deadline = || Instant::now() + timeout;
    let token = ClaimToken::or_new(String::new()).expect("a generated token is valid");
    let nothing = Fingerprint::of(&Operation::unnamed(), Content::None);
    let nothing = nothing.expect("empty content is valid");
    for id in [completed, abandoned] {
        let claim = Claim {
            id: id.clone(),
            token: token.clone(),
            operation: Operation::unnamed(),
            fingerprint: nothing.clone(),
            holder: Holder::parse(TENANT.to_owned()).expect("valid holder"),
            lease: ClaimLease::parse(LEASE).expect("valid duration"),
            retention: Retention::largest(Millis::rounded_up(SECOND)),
            on_lease_over: Some(LeaseOverPolicy::TakeOver),
            wait: ClaimWait::parse(Duration::ZERO).expect("valid duration"),
        };
        let claimed = store.claim(&claim, &Nonce::new(), false, deadline()).await;
        expected("claim", claimed, |outcome| {
            matches!(outcome, ClaimOutcome::Claimed(_)).then_some(())
        })?;
    }
    let renewal = RenewClaim {
        id: completed.clone(),
        token: token.clone(),
        lease: None,
        checkpoint: None,
    };
    expected(
        "renew claim",
        store.renew_claim(&renewal, None, deadline()).await,
        |outcome| matches!(outcome, RenewOutcome::Renewed { .. }).then_some(()),
    )?;
    let completion = Complete {
        id: completed.clone(),
        token: token.clone(),
        response: None,
        retention: None,
        response_retention: None,
        receipt: None,
    };
    expected(
        "complete",
        store.complete(&completion, deadline()).await,
        |outcome| matches!(outcome, CompleteOutcome::Completed { .. }).then_some(()),
    )?;
    expected(
        "get claim",
        store.get_claim(completed, deadline()).await,
        |_| Some(()),
    )?;
    let abandonment = Abandon {
        id: abandoned.clone(),
        token,
        effect: AbandonEffect::None,
        keep_checkpoint: false,
        reason: AbandonReason::parse(String::new()).expect("an empty value is valid"),
    };
    expected(
        "abandon",
        store.abandon(&abandonment, deadline()).await,
        |outcome| matches!(outcome, AbandonOutcome::Abandoned).then_some(()),
    )
}

async fn exercise_lock(store: &Store, id: &LockId, timeout: Duration) -> Result<(), StepError> {
    let deadline = || Instant::now() + timeout;
    let token = LockToken::or_new(String::new()).expect("a generated token is valid");
    let none = Duration::ZERO;
    let acquisition = AcquireLock {
        id: id.clone(),
        token: token.clone(),
        holder: Holder::parse(TENANT.to_owned()).expect("valid holder"),
        lease: LockLease::parse(LEASE).expect("valid duration"),
        mode: LockMode::Exclusive,
        max_holders: 0,
        hold_at_least: HoldAtLeast::parse(none).expect("valid duration"),
        lock_delay: LockDelay::parse(none).expect("valid duration"),
        is_delay_default: false,
        wait: LockWait::parse(none).expect("valid duration"),
        monitor_wait: false,
    };
    expected(
        "acquire",
        store
            .acquire_lock(&acquisition, &Nonce::new(), QueuePolicy::None, deadline())
            .await,
        |outcome| matches!(outcome, Attempt::Ended(AcquireOutcome::Acquired(_))).then_some(()),
    )?;
    let renewal = RenewLock {
        id: id.clone(),
        token: token.clone(),
        lease: None,
        is_delay_default: false,
    };
    expected(
        "renew lock",
        store.renew_lock(&renewal, None, deadline()).await,
        |outcome| matches!(outcome, RenewOutcome::Renewed { .. }).then_some(()),
    )?;
    let release = ReleaseLock {
        id: id.clone(),
        token,
    };
    expected(
        "release",
        store.release_lock(&release, deadline()).await,
        |outcome| matches!(outcome, ReleaseOutcome::Released { .. }).then_some(()),
    )?;
    expected("get lock", store.get_lock(id, deadline()).await, |_| {
        Some(())
    })
}
