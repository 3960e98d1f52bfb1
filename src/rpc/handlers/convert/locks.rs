//! Lock messages.

use super::{
    optional, parse_enum, proto, renewed_or_lost, to_duration, to_lost, within_quota, zero_if_unset,
};
use claimlock_domain::duration::{ClaimWait, HoldAtLeast, LockDelay, LockLease, LockWait};
use claimlock_domain::failure::{Failure, InvalidValue, Violations};
use claimlock_domain::lease::RenewOutcome;
use claimlock_domain::limits::Limits;
use claimlock_domain::lock::{
    AcquireLock, AcquireOutcome, HolderInfo, LockMode, ReleaseLock, ReleaseOutcome, RenewLock,
    TransferLock, WaiterInfo, WatchLock,
};
use claimlock_domain::name::{Holder, LockId, Resource, Tenant};
use claimlock_domain::token::LockToken;
use std::time::Duration;

/// Maximum holders of a semaphore.
const MAX_HOLDERS: i32 = 10_000;

pub(super) fn lock_id(
    violations: &mut Violations,
    tenant: String,
    resource: String,
) -> Option<LockId> {
    let tenant = violations.check("tenant", Tenant::or_default(tenant));
    let resource = violations.check("resource", Resource::parse(resource));
    Some(LockId {
        tenant: tenant?,
        resource: resource?,
    })
}

pub(in crate::rpc) fn acquire(
    request: proto::AcquireLockRequest,
    limits: &Limits,
) -> Result<AcquireLock, Failure> {
    let mut violations = Violations::default();
    let id = lock_id(&mut violations, request.tenant, request.resource);
    let token = violations.check("lock_token", LockToken::or_new(request.lock_token));
    let holder = violations.check("holder", Holder::parse(request.holder));
    let quota = limits.quotas.of(id.as_ref().map(|id| &id.tenant));
    let lease = violations.check(
        "lease",
        optional(request.lease, |lease| {
            LockLease::parse(within_quota(lease, quota)?)
        }),
    );
    let wait = violations.check("wait", zero_if_unset(request.wait, LockWait::parse));
    let mode = violations.check("mode", mode(request.mode));
    let max_holders = violations.check("max_holders", max_holders(request.max_holders, mode));
    let hold_at_least = violations.check(
        "hold_at_least",
        zero_if_unset(request.hold_at_least, HoldAtLeast::parse),
    );
    let lock_delay = violations.check("lock_delay", optional(request.lock_delay, LockDelay::parse));
    let default_lock_delay = violations.check(
        "default_lock_delay",
        zero_if_unset(request.default_lock_delay, LockDelay::parse),
    );
    let parts = || {
        Some(AcquireLock {
            id: id?,
            token: token?,
            holder: holder?,
            lease: lease?.unwrap_or_default(),
            mode: mode?,
            max_holders: max_holders?,
            hold_at_least: hold_at_least?,
            lock_delay: lock_delay?.unwrap_or(default_lock_delay?),
            is_delay_default: lock_delay?.is_none(),
            wait: wait?.at_most(quota.max_wait),
            monitor_wait: request.monitor_wait == Some(true) && hold_at_least?.millis().get() == 0,
        })
    };
    violations.finish(parts())
}

fn mode(number: i32) -> Result<LockMode, InvalidValue> {
    use proto::LockMode as Mode;
    Ok(match parse_enum(number, "mode")? {
        Mode::Unspecified | Mode::Exclusive => LockMode::Exclusive,
        Mode::Shared => LockMode::Shared,
    })
}

fn max_holders(number: i32, mode: Option<LockMode>) -> Result<u32, InvalidValue> {
    match u32::try_from(number) {
        Ok(1..) if mode == Some(LockMode::Exclusive) => Err(InvalidValue::invalid(
            "max_holders must be 0 with EXCLUSIVE",
        )),
        Ok(max) if number <= MAX_HOLDERS => Ok(max),
        _ => Err(InvalidValue::invalid(format!(
            "max_holders must be 0 to {MAX_HOLDERS}"
        ))),
    }
}

pub(in crate::rpc) fn acquire_response(
    tenant: String,
    outcome: AcquireOutcome,
) -> proto::AcquireLockResponse {
    use proto::acquire_lock_response::Outcome;
    let outcome = match outcome {
        AcquireOutcome::Acquired(acquired) => Outcome::Acquired(proto::LockAcquired {
            lock_token: acquired.token.as_str().to_owned(),
            fencing_token: acquired.fencing_token,
            lease_left: to_duration(acquired.lease_left),
            waited: to_duration(acquired.waited),
            already_held: acquired.already_held,
            tenant: Some(tenant),
        }),
        AcquireOutcome::Held(held) => Outcome::Held(proto::LockHeld {
            holders: held.holders.into_iter().map(to_holder).collect(),
            queue_length: to_i32(held.queue_length),
            retry_after: to_duration(held.retry_after),
        }),
        AcquireOutcome::Lost(reason) => Outcome::Lost(to_lost(reason)),
    };
    proto::AcquireLockResponse {
        outcome: Some(outcome),
    }
}

pub(super) fn to_i32(count: u32) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

fn to_mode(mode: LockMode) -> i32 {
    match mode {
        LockMode::Exclusive => proto::LockMode::Exclusive.into(),
        LockMode::Shared => proto::LockMode::Shared.into(),
    }
}

pub(in crate::rpc) fn to_holder(holder: HolderInfo) -> proto::LockHolder {
    proto::LockHolder {
        holder: holder.holder,
        fencing_token: holder.fencing_token,
        mode: to_mode(holder.mode),
        held_for: to_duration(holder.held_for),
        lease_left: to_duration(holder.lease_left),
        trace_id: None,
    }
}

pub(in crate::rpc) fn renew(request: proto::RenewLockRequest) -> Result<RenewLock, Failure> {
    let mut violations = Violations::default();
    let id = lock_id(&mut violations, request.tenant, request.resource);
    let token = violations.check("lock_token", LockToken::parse(request.lock_token));
    let lease = violations.check("lease", optional(request.lease, LockLease::parse));
    let parts = || {
        Some(RenewLock {
            id: id?,
            token: token?,
            lease: lease?,
            is_delay_default: request.has_default_lock_delay,
        })
    };
    violations.finish(parts())
}

pub(in crate::rpc) fn renew_response(outcome: RenewOutcome) -> proto::RenewLockResponse {
    use proto::renew_lock_response::Outcome;
    proto::RenewLockResponse {
        outcome: renewed_or_lost(outcome, Outcome::Renewed, Outcome::Lost),
    }
}

pub(in crate::rpc) fn release(request: proto::ReleaseLockRequest) -> Result<ReleaseLock, Failure> {
    let mut violations = Violations::default();
    let id = lock_id(&mut violations, request.tenant, request.resource);
    let token = violations.check("lock_token", LockToken::parse(request.lock_token));
    let parts = || {
        Some(ReleaseLock {
            id: id?,
            token: token?,
        })
    };
    violations.finish(parts())
}

pub(in crate::rpc) fn release_response(outcome: ReleaseOutcome) -> proto::ReleaseLockResponse {
    use proto::release_lock_response::Outcome;
    proto::ReleaseLockResponse {
        outcome: Some(match outcome {
            ReleaseOutcome::Released { free_in } => Outcome::Released(proto::Released {
                free_in: to_duration(free_in),
            }),
            ReleaseOutcome::Lost(reason) => Outcome::Lost(to_lost(reason)),
        }),
    }
}

pub(in crate::rpc) fn transfer(
    request: proto::TransferLockRequest,
) -> Result<TransferLock, Failure> {
    let mut violations = Violations::default();
    let id = lock_id(&mut violations, request.tenant, request.resource);
    let from = violations.check("from_lock_token", LockToken::parse(request.from_lock_token));
    let token = LockToken::parse(request.lock_token).and_then(|token| {
        let is_new = from.as_ref() != Some(&token);
        let same = || InvalidValue::invalid("lock_token must differ from from_lock_token");
        is_new.then_some(token).ok_or_else(same)
    });
    let token = violations.check("lock_token", token);
    let holder = violations.check("holder", Holder::parse(request.holder));
    let lease = violations.check("lease", optional(request.lease, LockLease::parse));
    let default_lock_delay = violations.check(
        "default_lock_delay",
        zero_if_unset(request.default_lock_delay, LockDelay::parse),
    );
    let parts = || {
        Some(TransferLock {
            id: id?,
            from: from?,
            token: token?,
            holder: holder?,
            lease: lease?,
            default_lock_delay: default_lock_delay?,
        })
    };
    violations.finish(parts())
}

pub(in crate::rpc) fn transfer_response(
    tenant: String,
    outcome: AcquireOutcome,
) -> proto::TransferLockResponse {
    use proto::acquire_lock_response::Outcome as Acquisition;
    use proto::transfer_lock_response::Outcome;
    proto::TransferLockResponse {
        outcome: match acquire_response(tenant, outcome).outcome {
            Some(Acquisition::Acquired(acquired)) => Some(Outcome::Acquired(acquired)),
            Some(Acquisition::Lost(lost)) => Some(Outcome::Lost(lost)),
            // A transfer is never blocked by another holder.
            Some(Acquisition::Held(_)) | None => None,
        },
    }
}

pub(in crate::rpc) fn rolled_back() -> proto::TransferLockResponse {
    use proto::transfer_lock_response::Outcome;
    proto::TransferLockResponse {
        outcome: Some(Outcome::RolledBack(proto::RolledBack {})),
    }
}

pub(in crate::rpc) fn watch(
    request: proto::WatchLockRequest,
    limits: &Limits,
) -> Result<WatchLock, Failure> {
    let mut violations = Violations::default();
    let id = lock_id(&mut violations, request.tenant, request.resource);
    let quota = limits.quotas.of(id.as_ref().map(|id| &id.tenant));
    let wait = violations.check("wait", zero_if_unset(request.wait, ClaimWait::parse));
    let known = Some(request.known_fencing_token).filter(|token| *token >= 0);
    let known =
        known.ok_or_else(|| InvalidValue::invalid("known_fencing_token must not be negative"));
    let known = violations.check("known_fencing_token", known);
    let parts = || {
        Some(WatchLock {
            id: id?,
            known_fencing_token: known?,
            wait: Duration::from_millis(wait?.at_most(quota.max_wait).millis().get()),
        })
    };
    violations.finish(parts())
}

pub(in crate::rpc) fn waiters_response(waiters: Vec<WaiterInfo>) -> proto::ListLockWaitersResponse {
    let to_waiter = |waiter: WaiterInfo| proto::LockWaiter {
        holder: waiter.holder,
        mode: to_mode(waiter.mode),
        waiting_for: to_duration(waiter.waiting_for),
    };
    proto::ListLockWaitersResponse {
        waiters: waiters.into_iter().map(to_waiter).collect(),
    }
}
