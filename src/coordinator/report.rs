//! Records request outcomes in metrics, traces and the refusal log.

use crate::metrics::Metrics;
use claimlock_common::trace;
use claimlock_common::trace::{Identifiers, Loss, REFUSALS};
use claimlock_domain::claim::{AbandonOutcome, ClaimOutcome, CompleteOutcome};
use claimlock_domain::encryption::Encryptor;
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::{LeaseName, LossReason, RenewOutcome};
use claimlock_domain::lock::{AcquireOutcome, ReleaseOutcome};
use claimlock_domain::name::{ClaimId, LockId, Tenant};
use std::hash::Hash;
use std::time::{Duration, Instant};
use tracing::Level;

/// The claim or lock that a request targets.
#[derive(Clone, Copy, Debug)]
pub(super) enum Subject<'a> {
    Claim(&'a ClaimId),
    Lock(&'a LockId),
}

impl<'a> Subject<'a> {
    pub(super) fn of(lease: &'a LeaseName) -> Self {
        match lease {
            LeaseName::Lock(id, _) => Self::Lock(id),
            LeaseName::Claim(id, _) => Self::Claim(id),
        }
    }

    fn tenant(self) -> &'a Tenant {
        match self {
            Self::Claim(id) => &id.tenant,
            Self::Lock(id) => &id.tenant,
        }
    }

    fn identifiers(self) -> Identifiers<'a> {
        match self {
            Self::Claim(id) => Identifiers::Claim {
                scope: id.scope.as_str(),
                key: id.key.as_str(),
            },
            Self::Lock(id) => Identifiers::Lock {
                resource: id.resource.as_str(),
            },
        }
    }

    /// `None` if the holder has ended the lease itself.
    fn loss(self, reason: LossReason) -> Option<Loss<'a>> {
        (!matches!(reason, LossReason::Released | LossReason::Completed)).then(|| Loss {
            tenant: self.tenant().as_str(),
            names: self.identifiers(),
            reason: reason.name(),
            is_error: true,
        })
    }

    fn log_hash(&self, encryptor: &Encryptor) -> String {
        match self {
            Self::Claim(id) => {
                encryptor.log_hash(&[id.tenant.as_str(), id.scope.as_str(), id.key.as_str()])
            }
            Self::Lock(id) => encryptor.log_hash(&[id.tenant.as_str(), id.resource.as_str()]),
        }
    }
}

/// Puts a loss that a stream reports in the holder's trace.
pub(super) fn trace_loss(lease: &LeaseName, reason: LossReason) {
    match (lease, Subject::of(lease).loss(reason)) {
        (LeaseName::Lock(id, token), Some(loss)) => trace::lease_lost((id, token), loss, true),
        (LeaseName::Claim(id, token), Some(loss)) => trace::lease_lost((id, token), loss, true),
        (_, None) => {}
    }
}

/// Classifies an outcome for logging.
#[derive(Clone, Copy, Debug)]
pub(super) enum OutcomeKind {
    Success,
    /// Not granted because of the key's or lock's current state.
    Refused,
    /// The token no longer holds the claim or lock.
    Lost(LossReason),
}

/// An outcome that can be counted and logged.
pub(super) trait Outcome {
    fn name(&self) -> &'static str;

    fn kind(&self) -> OutcomeKind;

    /// Updates the metrics for a request that began at `started`.
    fn count(&self, metrics: &Metrics, tenant: &Tenant, started: Instant);
}

impl Outcome for ClaimOutcome {
    fn name(&self) -> &'static str {
        self.name()
    }

    fn kind(&self) -> OutcomeKind {
        match self {
            Self::Claimed(_) | Self::Replay(_) => OutcomeKind::Success,
            Self::InFlight(_) | Self::Mismatch { .. } | Self::Uncertain(_) => OutcomeKind::Refused,
            Self::Lost(reason) => OutcomeKind::Lost(*reason),
        }
    }

    fn count(&self, metrics: &Metrics, tenant: &Tenant, _: Instant) {
        metrics.claim(tenant, self);
    }
}

impl Outcome for AcquireOutcome {
    fn name(&self) -> &'static str {
        self.name()
    }

    fn kind(&self) -> OutcomeKind {
        match self {
            Self::Acquired(_) => OutcomeKind::Success,
            Self::Held(_) => OutcomeKind::Refused,
            Self::Lost(reason) => OutcomeKind::Lost(*reason),
        }
    }

    fn count(&self, metrics: &Metrics, tenant: &Tenant, started: Instant) {
        metrics.acquire_lock(tenant, self, started.elapsed());
    }
}

/// Implements [`Outcome`] for types with one success variant and `Lost`.
macro_rules! done_or_lost {
    ($($outcome:ident: $done:literal;)*) => {
        $(impl Outcome for $outcome {
            fn name(&self) -> &'static str {
                match self {
                    Self::Lost(_) => "lost",
                    _ => $done,
                }
            }

            fn kind(&self) -> OutcomeKind {
                match self {
                    Self::Lost(reason) => OutcomeKind::Lost(*reason),
                    _ => OutcomeKind::Success,
                }
            }

            fn count(&self, metrics: &Metrics, _: &Tenant, _: Instant) {
                if let Self::Lost(reason) = self {
                    metrics.lost(*reason);
                }
            }
        })*
    };
}

done_or_lost! {
    RenewOutcome: "renewed";
    CompleteOutcome: "completed";
    AbandonOutcome: "abandoned";
    ReleaseOutcome: "released";
}

/// Reports the outcome of one request.
#[derive(Debug)]
pub(super) struct Report<'a> {
    metrics: &'a Metrics,
    encryptor: &'a Encryptor,
    /// The operation name.
    call: &'static str,
    subject: Subject<'a>,
    started: Instant,
}

impl<'a> Report<'a> {
    pub(super) fn begin(
        metrics: &'a Metrics,
        encryptor: &'a Encryptor,
        call: &'static str,
        subject: Subject<'a>,
    ) -> Self {
        trace::note_identifiers(subject.identifiers());
        Self {
            metrics,
            encryptor,
            call,
            subject,
            started: Instant::now(),
        }
    }

    /// Includes the time spent in earlier requests that this one resumes.
    pub(super) fn backdate(&mut self, by: Duration) {
        self.started = self.started.checked_sub(by).unwrap_or(self.started);
    }

    /// Like [`Self::end`], for a holder's call. `grant` is its claim or lock, and its token.
    pub(super) fn end_for<O: Outcome>(self, grant: impl Hash, result: Result<&O, &Failure>) {
        if let Ok(OutcomeKind::Lost(reason)) = result.map(Outcome::kind)
            && let Some(loss) = self.subject.loss(reason)
        {
            trace::lease_lost(grant, loss, false);
        }
        self.end(result);
    }

    /// Records the result. The RPC layer logs failures; this only attaches their subject.
    pub(super) fn end<O: Outcome>(self, result: Result<&O, &Failure>) {
        if result.is_err_and(Failure::is_overload) {
            self.metrics.capacity().shed();
        }
        match result {
            Ok(outcome) => {
                outcome.count(self.metrics, self.subject.tenant(), self.started);
                trace::note_outcome(outcome.name());
                self.log(outcome);
            }
            Err(_) if tracing::enabled!(target: REFUSALS, Level::WARN) => {
                trace::note_subject(|| self.subject.log_hash(self.encryptor));
            }
            Err(_) => {}
        }
    }

    fn log(&self, outcome: &impl Outcome) {
        let reason = match outcome.kind() {
            OutcomeKind::Success => return,
            OutcomeKind::Refused => None,
            OutcomeKind::Lost(reason) => Some(reason.name()),
        };
        reason.inspect(|reason| trace::note_loss_reason(reason));
        tracing::info!(
            target: REFUSALS,
            call = self.call,
            outcome = outcome.name(),
            reason,
            tenant = self.subject.tenant().as_str(),
            subject = self.subject.log_hash(self.encryptor),
            trace_id = trace::current_id(),
            span_id = trace::current_span_id(),
            "not granted"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use claimlock_domain::name::{IdempotencyKey, Resource, Scope};

    /// printf '%s\0%s\0%s' default payments order-1001 | sha256sum | cut -c 1-16
    #[test]
    fn an_operator_can_work_out_the_hash_of_a_name() {
        let tenant = Tenant::parse("default".to_owned()).expect("a tenant");
        let claim = ClaimId {
            tenant: tenant.clone(),
            scope: Scope::parse("payments".to_owned()).expect("a scope"),
            key: IdempotencyKey::parse("order-1001".to_owned()).expect("a key"),
        };
        let off = Encryptor::off();
        assert_eq!(Subject::Claim(&claim).log_hash(&off), "fad0165191c5a664");
        let lock = LockId {
            tenant,
            resource: Resource::parse("nightly-report".to_owned()).expect("a resource"),
        };
        assert_eq!(Subject::Lock(&lock).log_hash(&off), "ee93c1370bfd030d");
    }
}
