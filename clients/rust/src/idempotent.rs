//! Runs work once per idempotency key and replays its result.

use crate::claim::{Attempt, Claim};
use crate::effects::progress::Unresolved;
use crate::effects::{EffectError, RETRY_AFTER};
use crate::failure::{Failure, FailureKind};
use crate::lease_events::Loss;
use crate::proto;
use crate::request::{Effect, Request, Response};
use crate::{Client, time};
use std::fmt;
use std::time::Duration;

/// The outcome of [`Client::idempotent`].
#[derive(Clone, Debug, PartialEq)]
#[must_use = "the work may not have run"]
pub enum Idempotency {
    /// The work was completed by this call or an earlier one.
    Done {
        /// The result, or `None` if none was stored or it has expired.
        response: Option<Response>,
        /// Whether an earlier call did the work. HTTP: `Idempotency-Replayed: true`.
        replayed: bool,
    },
    /// Another caller holds the claim, or a step is unresolved. HTTP: 409 with Retry-After.
    InFlight {
        /// The suggested retry delay.
        retry_after: Duration,
    },
    /// The key was used with a different request. HTTP: 422.
    Mismatch,
    /// A previous holder may have done the work. An operator must resolve the claim. HTTP: 409.
    Uncertain,
    /// The token set with [`Request::token`] is spent. Retrying with it does not help.
    Lost(Loss),
}

/// An error returned by the work, with its [`Effect`].
#[derive(Debug)]
pub struct WorkError<E> {
    pub(crate) error: E,
    pub(crate) effect: Effect,
}

impl<E> WorkError<E> {
    /// The work certainly had no side effects.
    pub fn no_effect(error: E) -> Self {
        Self {
            error,
            effect: Effect::None,
        }
    }

    /// The work may have had side effects.
    pub fn unknown_effect(error: E) -> Self {
        Self {
            error,
            effect: Effect::Unknown,
        }
    }
}

/// An error from [`Client::idempotent`].
#[derive(Debug)]
pub enum IdempotentError<E> {
    /// The work itself failed; its claim was abandoned.
    Work(E),
    /// The Claim request failed, so the work was not started.
    NotStarted(Failure),
    /// The work finished after its claim was lost, so it may have run twice. The result was not
    /// stored.
    Lost {
        /// Why the claim was lost.
        loss: Loss,
        /// The result of this execution.
        response: Response,
    },
    /// The work finished, but storing its result failed. Do not run it again: completion is retried
    /// in the background for ten minutes, after which the claim's policy applies. If the server
    /// rejects the result as too large, the claim is completed without it.
    NotStored {
        /// Why it could not be stored.
        failure: Failure,
        /// The result of the work.
        response: Response,
    },
}

impl<E: fmt::Display> fmt::Display for IdempotentError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Work(error) => write!(f, "the work failed: {error}"),
            Self::NotStarted(failure) => write!(f, "the work was not started: {failure}"),
            Self::Lost { loss, .. } => {
                write!(f, "the work is done, but its claim was lost: {loss}")
            }
            Self::NotStored { failure, .. } => {
                write!(
                    f,
                    "the work is done, but its result is not stored: {failure}"
                )
            }
        }
    }
}

impl<E: std::error::Error + 'static> std::error::Error for IdempotentError<E> {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Work(error) => Some(error),
            Self::NotStarted(failure) | Self::NotStored { failure, .. } => Some(failure),
            Self::Lost { loss, .. } => Some(loss),
        }
    }
}

impl Client {
    /// Runs `work` and stores its result, or replays the result of an earlier call.
    ///
    /// Dropping the future abandons the claim in the background: with [`Effect::None`] before the
    /// work starts, and with [`Effect::Unknown`] while it runs. If the work has finished, its
    /// result is stored in the background instead.
    ///
    /// If a step is [unresolved](Claim::unresolved_step), nothing is stored, and the outcome is
    /// `InFlight` or `Mismatch`. After a database or usage error, an error of `work` is returned.
    ///
    /// # Errors
    ///
    /// Fails if claiming the key, running the work or storing the result fails.
    pub async fn idempotent<E>(
        &self,
        request: &Request,
        work: impl AsyncFnOnce(&Claim) -> Result<Response, WorkError<E>>,
    ) -> Result<Idempotency, IdempotentError<E>> {
        let mut claim = match self
            .begin(request)
            .await
            .map_err(IdempotentError::NotStarted)?
        {
            Attempt::Claimed(claim) => claim,
            Attempt::Replay(proto::Replay { response, .. }) => {
                return Ok(Idempotency::Done {
                    response: response.map(Into::into),
                    replayed: true,
                });
            }
            Attempt::InFlight(in_flight) => {
                return Ok(Idempotency::InFlight {
                    retry_after: time::from_wire(in_flight.retry_after),
                });
            }
            Attempt::Mismatch(_) => return Ok(Idempotency::Mismatch),
            Attempt::Uncertain(_) => return Ok(Idempotency::Uncertain),
            Attempt::Lost(loss) => return Ok(Idempotency::Lost(loss)),
        };
        let result = work(&claim).await;
        if let Some(unresolved) = claim.end_steps() {
            tracing::warn!(error = %unresolved.error(), "abandoning claim with an unresolved step");
            if let Err(failure) = claim.abandon(unresolved.effect, Unresolved::REASON).await {
                tracing::debug!(%failure, "failed to abandon claim");
            }
            return match (result, unresolved.error()) {
                (Err(failure), _) if unresolved.keeps_failure() => {
                    Err(IdempotentError::Work(failure.error))
                }
                (_, EffectError::Mismatch) => Ok(Idempotency::Mismatch),
                _ => Ok(Idempotency::InFlight {
                    retry_after: RETRY_AFTER,
                }),
            };
        }
        let response = match result {
            Ok(response) => response,
            Err(WorkError { error, effect }) => {
                if let Err(failure) = claim.abandon(effect, "the work failed").await {
                    tracing::debug!(%failure, "failed to abandon claim");
                }
                return Err(IdempotentError::Work(error));
            }
        };
        match claim.complete(Some(response.clone()), None).await {
            Ok(Ok(())) => Ok(Idempotency::Done {
                response: Some(response),
                replayed: false,
            }),
            Ok(Err(loss)) => Err(IdempotentError::Lost { loss, response }),
            Err(failure) => {
                // Retrying a rejected response is futile. Complete without it to prevent
                // re-execution.
                if failure.kind == FailureKind::Invalid {
                    let _ = claim.complete(None, None).await;
                }
                // If the claim is still not completed, dropping it retries in the background.
                Err(IdempotentError::NotStored { failure, response })
            }
        }
    }
}
