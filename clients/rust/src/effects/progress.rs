//! What an attempt knows about its steps, which decides how its claim may end.

use super::{EffectError, RETRY_AFTER};
use crate::LeaseHandle;
use crate::{Effect, Failure, Loss, LossReason};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;

/// Shared by a claim and its middleware handle under one mutex, so that no callback can start after
/// the decision to complete.
#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) lease: LeaseHandle,
    attempt: Option<String>,
    uses: u64,
    /// The error to report if the claim ends now. It never changes once `has_ended` is set.
    unresolved: BTreeMap<Use, EffectError>,
    /// The latest run of each resumable function. Its token is cancelled if it has failed.
    runs: BTreeMap<String, CancellationToken>,
    has_worked: bool,
    has_ended: bool,
}

/// One use of a step's name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Use {
    number: u64,
    reference: String,
}

impl Progress {
    pub(crate) fn new(lease: LeaseHandle) -> Self {
        Self {
            lease,
            attempt: None,
            uses: 0,
            unresolved: BTreeMap::new(),
            runs: BTreeMap::new(),
            has_worked: false,
            has_ended: false,
        }
    }

    pub(super) fn attempt(&mut self) -> String {
        self.attempt.get_or_insert_with(crate::new_token).clone()
    }

    /// After this, a mismatch no longer frees the key.
    pub(crate) fn mark_worked(&mut self) {
        self.has_worked = true;
    }

    pub(super) fn next_use(&mut self, reference: String) -> Use {
        self.uses += 1;
        Use {
            number: self.uses,
            reference,
        }
    }

    /// Dropping the guard allows another run. Disarm it when the function has a result.
    pub(super) fn start_run(&mut self, name: &str) -> Result<DropGuard, EffectError> {
        if self.runs.get(name).is_some_and(|run| !run.is_cancelled()) {
            return Err(EffectError::Usage(format!(
                "this attempt has already run the function {name:?}; run it again only after it has failed"
            )));
        }
        let run = CancellationToken::new();
        self.runs.insert(name.to_owned(), run.clone());
        Ok(run.drop_guard())
    }

    pub(super) fn mark_unresolved(&mut self, step: &Use, error: EffectError) {
        if !self.has_ended {
            self.unresolved.insert(step.clone(), error);
        }
    }

    /// Also resolves the earlier uses of the step's name.
    pub(super) fn resolve(&mut self, step: &Use) {
        if !self.has_ended {
            self.unresolved
                .retain(|other, _| other.reference != step.reference || other.number > step.number);
        }
    }

    /// The lease check before a callback that has an effect.
    pub(super) fn start_work(&mut self) -> Result<(), EffectError> {
        if self.has_ended {
            return Err(EffectError::Lost(Loss {
                reason: LossReason::Released,
                detail: "the claim was already completed or abandoned".to_owned(),
            }));
        }
        if let Some(loss) = self.lease.ended() {
            return Err(EffectError::Lost(loss));
        }
        self.mark_worked();
        Ok(())
    }

    /// Refuses further work, and returns the steps that forbid completing the claim.
    pub(crate) fn end(&mut self) -> Option<Unresolved> {
        self.has_ended = true;
        self.unresolved()
    }

    pub(crate) fn unresolved(&self) -> Option<Unresolved> {
        let mut errors = Vec::from_iter(self.unresolved.values().cloned());
        // A mismatch is final for the caller, so it is reported only if there is no other error.
        errors.sort_by_key(|error| (!error.is_pending(), matches!(error, EffectError::Mismatch)));
        let effect = match errors.first()? {
            EffectError::Mismatch if !self.has_worked => Effect::None,
            _ => Effect::Unknown,
        };
        Some(Unresolved { errors, effect })
    }
}

/// The steps of which an attempt does not know whether they have happened.
pub(crate) struct Unresolved {
    /// Not empty.
    pub(crate) errors: Vec<EffectError>,
    /// The effect with which the claim must be abandoned.
    pub(crate) effect: Effect,
}

impl Unresolved {
    pub(crate) const REASON: &str = "a step is unresolved";

    /// The error that the caller gets.
    pub(crate) fn error(&self) -> &EffectError {
        &self.errors[0]
    }

    /// Whether the application's own failure is passed on, because a retry may not help.
    pub(crate) fn keeps_failure(&self) -> bool {
        matches!(
            self.error(),
            EffectError::Database(_) | EffectError::Usage(_)
        )
    }

    pub(crate) fn to_failure(&self) -> Failure {
        let error = self.error();
        let message = format!("the claim was abandoned because {}: {error}", Self::REASON);
        let mut failure = Failure::from(Status::aborted(message));
        failure.reason = "STEP_UNRESOLVED".to_owned();
        failure.retry_after = matches!(error, EffectError::InFlight { .. }).then_some(RETRY_AFTER);
        failure.status.set_source(Arc::new(error.clone()));
        failure
    }
}
