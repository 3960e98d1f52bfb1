//! Python's reference to a claim, a lock or a group of locks, and the calls on it.

use crate::arguments::{self, Seconds, Text};
use crate::engine::{Engine, Interrupts, closed};
use crate::held::{Guard, Held};
use crate::op::{Cancel, Op};
use crate::outcome::{Outcome, seconds};
use claimlock_client::proto::{self, AbandonEffect, LeaseOverPolicy, LockMode};
use claimlock_client::{Claim, Client, Failure, HeldLock, Loss, LossReason};
use futures_util::future::{BoxFuture, join_all};
use pyo3::prelude::*;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Dropping it rolls back a grant that was never delivered, and leaves any other to expire.
#[pyclass(frozen, module = "claimlock._native")]
pub struct Grant {
    engine: Arc<Engine>,
    held: Arc<Held>,
}

/// The resource, token, fencing token and tenant, whether it is shared, and the requested lease.
type LockFields<'a> = (&'a str, &'a str, i64, &'a str, bool, Option<f64>);

/// A claim's result, ready to be sent.
#[pyclass(frozen, eq, module = "claimlock._native")]
#[derive(PartialEq)]
pub struct Completion(proto::CompleteRequest);

impl Grant {
    pub fn outcome(
        engine: Arc<Engine>,
        guard: Guard,
        has_own_token: bool,
        interrupts: Interrupts,
    ) -> Outcome {
        let held = Held::watched(guard, has_own_token, interrupts);
        Outcome::of(Self { engine, held })
    }

    /// Prepares a call, which keeps the engine running.
    fn with<F, C>(&self, call: C) -> impl FnOnce() -> BoxFuture<'static, Outcome> + Send + use<F, C>
    where
        C: FnOnce(Client, Arc<Held>) -> F + Send + 'static,
        F: Future<Output = Result<Outcome, Failure>> + Send + 'static,
    {
        let (engine, held) = (self.engine.clone(), self.held.clone());
        || {
            Box::pin(async move {
                call(engine.client(), held)
                    .await
                    .unwrap_or_else(Outcome::from)
            })
        }
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        if !self.engine.is_ours() {
            return std::mem::forget(self.held.clone());
        }
        self.engine.enter(|| {
            self.held.roll_back_if_undelivered();
            self.held.leave();
        });
    }
}

fn claim(held: &Held) -> &Claim {
    match &held.guard {
        Guard::Claim(claim) => claim,
        Guard::Locks(_) => panic!("a lock is not a claim"),
    }
}

fn locks(held: &Held) -> &[HeldLock] {
    match &held.guard {
        Guard::Claim(_) => &[],
        Guard::Locks(locks) => locks,
    }
}

/// Builds a request with the fields that identify a claim.
macro_rules! about {
    ($held:expr, $message:ident { $($fields:tt)* }) => {{
        let claim = claim($held);
        proto::$message {
            tenant: claim.request().tenant.clone(),
            scope: claim.request().scope.clone(),
            key: claim.request().key.clone(),
            claim_token: claim.token().to_owned(),
            $($fields)*
        }
    }};
}

/// In a forked child, Python calls only `loss` and the methods that read the grant's fields.
#[pymethods]
impl Grant {
    fn deliver(&self) -> bool {
        self.held.deliver()
    }

    fn roll_back_if_undelivered(&self) -> bool {
        self.engine.enter(|| self.held.roll_back_if_undelivered())
    }

    fn leave(&self) {
        self.engine.enter(|| self.held.leave());
    }

    /// Stops the renewals and reports a loss: that the client was closed, unless `detail` is given.
    fn lose(&self, detail: Option<String>) {
        let reason = LossReason::NotRenewed;
        self.held
            .lose(detail.map_or_else(closed, |detail| Loss { reason, detail }));
    }

    fn loss(&self) -> Option<Outcome> {
        let loss = match self.engine.is_ours() {
            true => self.held.loss(),
            false => Some(Loss {
                reason: LossReason::NotRenewed,
                detail: "it belongs to the parent process".to_owned(),
            }),
        };
        loss.map(Outcome::from)
    }

    /// Ends with the current or the next loss. It does not wake the engine's thread.
    fn lost(&self) -> Op {
        static LISTENERS: AtomicU64 = AtomicU64::new(0);
        if !self.engine.is_ours() {
            let loss = self.loss().expect("a child holds nothing");
            return Op::new(Cancel::Finish, |sink, _| sink.send(loss));
        }
        let id = LISTENERS.fetch_add(1, Ordering::Relaxed);
        let (held, watched) = (self.held.clone(), self.held.clone());
        let cancel = Cancel::Call(Box::new(move || watched.unlisten(id)));
        Op::new(cancel, move |sink, _| held.listen(id, sink))
    }

    fn is_completed(&self) -> bool {
        self.engine.is_ours() && self.held.is_completed()
    }

    fn claim(&self) -> Outcome {
        let (request, granted) = (claim(&self.held).request(), claim(&self.held).granted());
        let [lease, retention] =
            [request.lease, request.retention].map(|it| it.map(|it| seconds(Some(it))));
        Outcome::of((
            (
                request.tenant.clone(),
                request.scope.clone(),
                request.key.clone(),
            ),
            (
                granted.claim_token.clone(),
                granted.fencing_token,
                granted.attempt,
            ),
            (
                granted.taken_over,
                granted.already_held,
                granted.checkpoint.to_vec(),
            ),
            (
                granted.identity().to_vec(),
                granted.request_digest().to_vec(),
            ),
            (lease, retention),
        ))
    }

    /// In the order of their names as sent.
    fn locks(&self) -> Vec<LockFields<'_>> {
        Vec::from_iter(locks(&self.held).iter().map(|lock| {
            let is_shared = lock.request().mode() == LockMode::Shared;
            let lease = lock.request().lease.map(|it| seconds(Some(it)));
            (
                lock.resource(),
                lock.token(),
                lock.fencing_token(),
                lock.granted().tenant(),
                is_shared,
                lease,
            )
        }))
    }

    fn ticket(&self) -> Option<String> {
        locks(&self.held).first().map(HeldLock::ticket)
    }

    /// Returns the shortest time left.
    fn renew(&self, lease: Option<Seconds>) -> PyResult<Op> {
        self.engine.call(self.with(move |_, held| async move {
            let lease = lease.map(Seconds::unsigned);
            let results = join_all(locks(&held).iter().map(|lock| lock.renew(lease))).await;
            let result = combine(results);
            if let Ok(Err(loss)) = &result {
                held.lose(loss.clone());
                held.leave();
            }
            Ok(Outcome::of_call(result))
        }))
    }

    /// Returns the shortest time for which a lock stays unavailable.
    fn release(&self, unless_lost: bool) -> PyResult<Op> {
        use proto::release_lock_response::Outcome::{Lost, Released};
        self.engine
            .shielded(self.with(move |client, held| async move {
                if unless_lost && let Some(loss) = locks(&held).iter().find_map(HeldLock::loss) {
                    return Ok(loss.into());
                }
                let results = join_all(locks(&held).iter().map(async |lock| {
                    let request = proto::ReleaseLockRequest {
                        tenant: lock.request().tenant.clone(),
                        resource: lock.resource().to_owned(),
                        lock_token: lock.token().to_owned(),
                    };
                    match client.release_lock(request).await?.outcome {
                        Some(Released(it)) => Ok(Ok(arguments::unsigned(seconds(it.free_in)))),
                        Some(Lost(lost)) => Ok(Err(lost.into())),
                        None => Err(Failure::unknown_outcome("ReleaseLock")),
                    }
                }));
                let result = combine(results.await);
                held.leave();
                Ok(Outcome::of_call(result))
            }))
    }

    fn save_checkpoint(&self, data: arguments::Bytes) -> PyResult<Op> {
        self.engine.call(self.with(move |_, held| async move {
            let saved = claim(&held).save_checkpoint(data.0).await?;
            Ok(saved.map_or_else(Outcome::from, |()| Outcome::none()))
        }))
    }

    /// Repeats the claim with the policy MARK_UNCERTAIN. Returns whether it is still held.
    fn mark_uncertain(&self) -> PyResult<Op> {
        self.engine.call(self.with(move |client, held| async move {
            let mut request = claim(&held).request().clone();
            request.wait = None;
            request.set_on_lease_over(LeaseOverPolicy::MarkUncertain);
            let outcome = client
                .with_load_shedding(false)
                .claim(request)
                .await?
                .outcome;
            Ok(Outcome::of(matches!(
                outcome,
                Some(proto::claim_response::Outcome::Claimed(_))
            )))
        }))
    }

    fn completion(
        &self,
        response: Option<Bound<'_, PyAny>>,
        retention: Option<Seconds>,
        response_retention: Option<Seconds>,
    ) -> PyResult<Completion> {
        Ok(Completion(about!(
            &self.held,
            CompleteRequest {
                response: response.as_ref().map(arguments::response).transpose()?,
                retention: retention.map(Seconds::to_wire),
                response_retention: response_retention.map(Seconds::to_wire),
                receipt: claim(&self.held).granted().receipt.clone(),
            }
        )))
    }

    /// If the call fails, the claim is still renewed.
    fn complete(&self, completion: &Completion) -> PyResult<Op> {
        use proto::complete_response::Outcome::{Completed, Lost};
        let request = completion.0.clone();
        self.engine.call(self.with(move |client, held| async move {
            let outcome = match client.complete(request).await?.outcome {
                Some(Completed(_)) => Outcome::none(),
                Some(Lost(lost)) => lost.into(),
                None => return Err(Failure::unknown_outcome("Complete")),
            };
            held.leave();
            Ok(outcome)
        }))
    }

    fn complete_with_retries(&self, completion: &Completion, retry_for: Seconds) -> PyResult<Op> {
        let request = completion.0.clone();
        self.engine.call(self.with(move |client, held| async move {
            let result = client
                .complete_with_retries(request, retry_for.unsigned())
                .await;
            held.leave();
            Ok(result?.map_or_else(Outcome::from, |()| Outcome::none()))
        }))
    }

    fn abandon(&self, had_no_effect: bool, reason: Text, keep_checkpoint: bool) -> PyResult<Op> {
        use proto::abandon_response::Outcome::{Abandoned, Lost};
        let effect = if had_no_effect {
            AbandonEffect::None
        } else {
            AbandonEffect::Unknown
        };
        let request = about!(
            &self.held,
            AbandonRequest {
                effect: effect.into(),
                reason: reason.0,
                keep_checkpoint
            }
        );
        self.engine
            .shielded(self.with(move |client, held| async move {
                let response = client.abandon(request).await;
                held.leave();
                match response?.outcome {
                    Some(Abandoned(_)) => Ok(Outcome::none()),
                    Some(Lost(lost)) => Ok(lost.into()),
                    None => Err(Failure::unknown_outcome("Abandon")),
                }
            }))
    }
}

/// Returns the shortest duration in seconds. A loss takes precedence over a failed call.
fn combine(
    results: Vec<Result<Result<Duration, Loss>, Failure>>,
) -> Result<Result<f64, Loss>, Failure> {
    let worst = results.into_iter().min_by_key(|result| match result {
        Ok(Err(_)) => (0, Duration::ZERO),
        Err(_) => (1, Duration::ZERO),
        Ok(Ok(duration)) => (2, *duration),
    });
    let worst = worst.unwrap_or(Ok(Ok(Duration::ZERO)))?;
    Ok(worst.map(|duration| duration.as_secs_f64()))
}
