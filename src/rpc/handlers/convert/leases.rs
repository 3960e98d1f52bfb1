//! KeepAlive stream messages.

use super::{optional, proto, renewed_or_lost, to_duration, to_lost};
use claimlock_domain::claim::RenewClaim;
use claimlock_domain::duration::{ClaimLease, LockLease};
use claimlock_domain::failure::{Failure, InvalidValue, Violations};
use claimlock_domain::lease::{KeepAlive, LeaseName, LossReason, RenewOutcome, Renewal};
use claimlock_domain::lock::RenewLock;
use claimlock_domain::name::{ClaimId, IdempotencyKey, LockId, Resource, Scope, Tenant};
use claimlock_domain::token::{ClaimToken, LockToken};
use proto::keep_alive_response::Outcome;
use proto::lease_ref::Kind;
use std::time::Duration;

/// Parses a message and returns the `lease_ref` to echo in the response. An invalid `lease_ref` is
/// not echoed, because it may be arbitrarily long.
pub(in crate::rpc) fn keep_alive(
    request: proto::KeepAliveRequest,
) -> (Option<proto::LeaseRef>, Result<KeepAlive, Failure>) {
    let mut violations = Violations::default();
    let is_positive = match request.request_id {
        1.. => Ok(()),
        _ => Err(InvalidValue::invalid(
            "request_id must be greater than zero",
        )),
    };
    violations.check("request_id", is_positive);
    let name = match &request.lease_ref {
        Some(lease_ref) => lease_name(&mut violations, lease_ref.clone()),
        None => violations.check(
            "lease_ref",
            Err(InvalidValue::invalid("lease_ref is required")),
        ),
    };
    let lease_ref = request.lease_ref.filter(|_| name.is_some());
    if request.detach && request.end_on_close {
        let refused = InvalidValue::invalid("detach cannot be combined with end_on_close");
        violations.check::<()>("detach", Err(refused));
    }
    let (detach, end_on_close) = (request.detach, request.end_on_close);
    let message = name.and_then(|name| {
        if detach {
            return Some(KeepAlive::Detach(name));
        }
        let renewal = renewal(&mut violations, name, request.lease)?;
        Some(KeepAlive::Renew {
            renewal,
            end_on_close,
        })
    });
    (lease_ref, violations.finish(message))
}

fn lease_name(violations: &mut Violations, lease_ref: proto::LeaseRef) -> Option<LeaseName> {
    let tenant = violations.check("lease_ref.tenant", Tenant::or_default(lease_ref.tenant));
    match lease_ref.kind {
        Some(Kind::Lock(lock)) => {
            let resource =
                violations.check("lease_ref.lock.resource", Resource::parse(lock.resource));
            let token = LockToken::parse(lock.lock_token);
            let token = violations.check("lease_ref.lock.lock_token", token);
            let id = LockId {
                tenant: tenant?,
                resource: resource?,
            };
            Some(LeaseName::Lock(id, token?))
        }
        Some(Kind::Claim(claim)) => {
            let scope = violations.check("lease_ref.claim.scope", Scope::parse(claim.scope));
            let key = violations.check("lease_ref.claim.key", IdempotencyKey::parse(claim.key));
            let token = ClaimToken::parse(claim.claim_token);
            let token = violations.check("lease_ref.claim.claim_token", token);
            let id = ClaimId {
                tenant: tenant?,
                scope: scope?,
                key: key?,
            };
            Some(LeaseName::Claim(id, token?))
        }
        None => violations.check(
            "lease_ref.kind",
            Err(InvalidValue::invalid(
                "lease_ref must name a lock or a claim",
            )),
        ),
    }
}

fn renewal(
    violations: &mut Violations,
    name: LeaseName,
    lease: Option<prost_types::Duration>,
) -> Option<Renewal> {
    match name {
        LeaseName::Lock(id, token) => {
            let lease = violations.check("lease", optional(lease, LockLease::parse))?;
            Some(Renewal::Lock(RenewLock {
                id,
                token,
                lease,
                is_delay_default: false,
            }))
        }
        LeaseName::Claim(id, token) => {
            let lease = violations.check("lease", optional(lease, ClaimLease::parse))?;
            Some(Renewal::Claim(RenewClaim {
                id,
                token,
                lease,
                checkpoint: None,
            }))
        }
    }
}

pub(in crate::rpc) fn keep_alive_response(
    request_id: i64,
    lease_ref: Option<proto::LeaseRef>,
    outcome: RenewOutcome,
    completed_by_holder: bool,
) -> proto::KeepAliveResponse {
    let lost = |lost| {
        Outcome::Lost(proto::Lost {
            completed_by_holder: completed_by_holder.then_some(true),
            ..lost
        })
    };
    proto::KeepAliveResponse {
        request_id,
        lease_ref,
        outcome: renewed_or_lost(outcome, Outcome::Renewed, lost),
    }
}

/// The outcome when the store is unavailable.
pub(in crate::rpc) fn unavailable(retry_after: Duration) -> Outcome {
    Outcome::Unavailable(proto::Unavailable {
        retry_after: to_duration(retry_after),
    })
}

/// A server-initiated notification that a lease was lost.
pub(in crate::rpc) fn lost(name: LeaseName, reason: LossReason) -> proto::KeepAliveResponse {
    let (tenant, kind) = match name {
        LeaseName::Lock(id, token) => {
            let lock = proto::LockRef {
                resource: id.resource.as_str().to_owned(),
                lock_token: token.as_str().to_owned(),
            };
            (id.tenant, Kind::Lock(lock))
        }
        LeaseName::Claim(id, token) => {
            let claim = proto::ClaimRef {
                scope: id.scope.as_str().to_owned(),
                key: id.key.as_str().to_owned(),
                claim_token: token.as_str().to_owned(),
            };
            (id.tenant, Kind::Claim(claim))
        }
    };
    proto::KeepAliveResponse {
        request_id: 0,
        lease_ref: Some(proto::LeaseRef {
            tenant: tenant.as_str().to_owned(),
            kind: Some(kind),
        }),
        outcome: Some(Outcome::Lost(to_lost(reason))),
    }
}

/// A server-initiated notification that the server or connection is draining.
pub(in crate::rpc) fn draining() -> proto::KeepAliveResponse {
    proto::KeepAliveResponse {
        request_id: 0,
        lease_ref: None,
        outcome: Some(Outcome::Draining(proto::Draining {})),
    }
}
