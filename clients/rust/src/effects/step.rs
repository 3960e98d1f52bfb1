//! `once`, and what it shares with `call_once`. `docs/internals/step-protocol.md` specifies their protocol.

use super::executor::{classify, log_notices, millis};
use super::owner::Owner;
use super::progress::Use;
use super::span::{self, Outcome};
use super::stored::{Refuse, encode, restore};
use super::{BoxError, DatabaseError, EffectError, Executor, RETRY_AFTER, Transaction};
use crate::Claim;
use crate::internal::ids;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::time::Duration;
use tracing::Instrument as _;

const BEGIN: &str = "SELECT claimlock_begin($1)";
const FINISH: &str = "SELECT claimlock_finish($1, $2, $3)";

pub(super) const RESULT: &str = "the step's result";
pub(super) const UNFINISHED: &str = "it was cancelled, panicked or is still running";

/// A step's name and options. A string converts into one with the defaults.
#[derive(Clone, Debug)]
#[must_use]
pub struct Step {
    pub(super) name: String,
    idle_timeout: Option<Duration>,
    resend_within: Option<Duration>,
    rerun_after: Option<Duration>,
    pub(super) starvation_timeout: Option<Duration>,
}

impl Step {
    /// Names a step. The name must be unique within the claim, and the same in every attempt.
    /// Never put a try number in it: a new name is a new step, which runs again.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            idle_timeout: None,
            resend_within: None,
            rerun_after: None,
            starvation_timeout: None,
        }
    }

    /// Sets how long the transaction of `once` may be idle before PostgreSQL ends it. The default
    /// is the database's own limit if under a day, and otherwise twice the lease and at least 60 s.
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.idle_timeout = Some(timeout);
        self
    }

    /// States that the `run` of `call_once` sends the reference as an idempotency key, which the
    /// provider keeps for twice this window. Within it, a call that is not found is sent again at once.
    /// It cannot be combined with [`rerun_after`](Self::rerun_after).
    pub fn resend_within(mut self, window: Duration) -> Self {
        self.resend_within = Some(window);
        self
    }

    /// Lets `call_once` run again if the provider does not know a try of this age, which must be at
    /// least the lease. **A try that is delayed for longer happens twice.** Off by default.
    pub fn rerun_after(mut self, age: Duration) -> Self {
        self.rerun_after = Some(age);
        self
    }

    /// Sets how long `call_once` waits for a [`Pool`](super::Pool) that makes no progress, before it
    /// fails without sending the call. The default is the pool's own time limit, or else 10 s.
    pub fn starvation_timeout(mut self, timeout: Duration) -> Self {
        self.starvation_timeout = Some(timeout);
        self
    }

    /// Applies the rules of `claimlock_intend`, so that a rehearsal finds a mistake before a later step does.
    pub(super) fn may_rerun(&self) -> Result<bool, EffectError> {
        let is_valid = |window| (1..=365 * 86_400_000).contains(&millis(window));
        match self.resend_within {
            Some(window) if !is_valid(window) || self.rerun_after.is_some() => Err(EffectError::Usage(
                "resend_within must be from 1 ms to 365 days, and cannot be combined with rerun_after".into(),
            )),
            window => Ok(window.or(self.rerun_after).is_some()),
        }
    }
}

impl From<&str> for Step {
    fn from(name: &str) -> Self {
        Self::new(name)
    }
}

impl From<String> for Step {
    fn from(name: String) -> Self {
        Self::new(name)
    }
}

impl Claim {
    /// Runs `work` in an open transaction, unless an attempt has committed this step. Every attempt
    /// gets the same result, which is stored as unencrypted JSON of at most 64 KiB.
    ///
    /// `work` must write only through the transaction that it receives. Commit afterwards, and
    /// before the claim is completed. Never reuse the claim's key: the record outlives its retention.
    ///
    /// # Errors
    ///
    /// Returns the error of `work`, or an [`EffectError`]. Roll back after either.
    pub async fn once<'a, D, T, E, F>(
        &self,
        transaction: &'a D,
        step: impl Into<Step>,
        work: impl FnOnce(&'a D) -> F,
    ) -> Result<T, E>
    where
        D: Transaction,
        T: Serialize + DeserializeOwned,
        E: From<EffectError>,
        F: Future<Output = Result<T, E>>,
    {
        Owner::of(self)?
            .once(transaction, step.into(), work)
            .await?
    }
}

impl Owner {
    /// The inner error is that of `work`.
    pub(super) async fn once<'a, D, T, E, F>(
        &self,
        transaction: &'a D,
        step: Step,
        work: impl FnOnce(&'a D) -> F,
    ) -> Result<Result<T, E>, EffectError>
    where
        D: Transaction,
        T: Serialize + DeserializeOwned,
        F: Future<Output = Result<T, E>>,
    {
        let name = step.name.clone();
        let step = Running::start(self, step, None);
        let span = span::start("once", &name, &step.reference);
        let result = step.once(transaction, work).instrument(span.clone()).await;
        let outcome = match &result {
            Ok(Ok((_, outcome))) => Outcome::success(outcome),
            Ok(Err(_)) => Outcome::failure::<E>(),
            Err(error) => Outcome::of(error, None),
        };
        self.report(name, &span, outcome);
        Ok(result?.map(|(result, _)| result))
    }
}

pub(super) struct Running<'a> {
    pub(super) owner: &'a Owner,
    pub(super) reference: String,
    /// Set if the claim tracks this step. It tracks a resumable function in place of its steps.
    id: Option<Use>,
    /// The first parameter of every statement.
    pub(super) arguments: String,
}

impl<'a> Running<'a> {
    pub(super) fn start(owner: &'a Owner, step: Step, invocation: Option<&str>) -> Self {
        let reference = ids::reference(&owner.identity, &step.name);
        let Owner { mut arguments, .. } = owner.with([
            ("id", json!(reference)),
            ("name", json!(step.name)),
            ("invocation", json!(invocation)),
            ("idle_timeout_ms", json!(step.idle_timeout.map(millis))),
            ("rerun_after_ms", json!(step.rerun_after.map(millis))),
        ]);
        if let Some(window) = step.resend_within {
            arguments["resend_within_ms"] = json!(millis(window));
        }
        let progress = (owner.progress()).filter(|_| arguments["resumable"].is_null());
        let step = Self {
            owner,
            id: progress.map(|mut progress| progress.next_use(reference.clone())),
            reference,
            arguments: arguments.to_string(),
        };
        step.mark(Some(step.in_flight(false, UNFINISHED.into())));
        step
    }

    /// Sets the error that the claim reports for this step, or resolves the step.
    pub(super) fn mark(&self, unresolved: Option<EffectError>) {
        if let (Some(id), Some(mut progress)) = (&self.id, self.owner.progress()) {
            match unresolved {
                Some(error) => progress.mark_unresolved(id, error),
                None => progress.resolve(id),
            }
        }
    }

    /// Sets the error that remains if its future is dropped.
    pub(super) fn mark_pending(&self) {
        self.mark(Some(self.in_flight(true, UNFINISHED.into())));
    }

    /// Tells the claim whether the step is resolved.
    pub(super) fn track<T>(&self, result: Result<T, EffectError>) -> Result<T, EffectError> {
        match &result {
            Ok(_) | Err(EffectError::NoEffect(_)) => self.mark(None),
            Err(error) => {
                if error.is_pending() {
                    tracing::warn!(reference = self.reference, %error, "call is pending");
                }
                self.mark(Some(error.clone()));
            }
        }
        result
    }

    /// Also returns the name of the outcome.
    async fn once<'t, D, T, E, F>(
        &self,
        transaction: &'t D,
        work: impl FnOnce(&'t D) -> F,
    ) -> Result<Result<(T, &'static str), E>, EffectError>
    where
        D: Transaction,
        T: Serialize + DeserializeOwned,
        F: Future<Output = Result<T, E>>,
    {
        if let Some(replayed) = self.track(self.begin(transaction).await)? {
            return Ok(Ok((replayed, "replayed")));
        }
        let (text, result) = match work(transaction).await {
            Ok(result) => encode(RESULT, result)?,
            Err(error) => return Ok(Err(error)),
        };
        if self.owner.refuse == Refuse::Changes {
            // Otherwise only a replay would fail.
            restore::<T>(RESULT, &text, Refuse::Changes)?;
        }
        self.query(transaction, FINISH, &[&text, ""]).await?;
        Ok(Ok((result, "ran")))
    }

    /// Returns the stored result, or `None` if the callback may run.
    async fn begin<T: Serialize + DeserializeOwned>(
        &self,
        transaction: &impl Executor,
    ) -> Result<Option<T>, EffectError> {
        let reply = self.query(transaction, BEGIN, &[]).await?;
        if reply["action"] != "run" {
            return self.stored_result(&reply).map(Some);
        }
        self.owner.start_work()?;
        Ok(None)
    }

    pub(super) fn stored_result<T: Serialize + DeserializeOwned>(
        &self,
        reply: &Value,
    ) -> Result<T, EffectError> {
        let what = format!("the stored result of step {}", self.reference);
        let text = reply["result"].as_str().unwrap_or_default();
        restore(&what, text, self.owner.refuse)
    }

    pub(super) async fn query(
        &self,
        database: &impl Executor,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Value, EffectError> {
        let parameters = [&[self.arguments.as_str()], parameters].concat();
        let result = database.query_text(statement, &parameters).await;
        self.parse(statement, result)
    }

    pub(super) fn parse(
        &self,
        statement: &str,
        result: Result<Option<String>, DatabaseError>,
    ) -> Result<Value, EffectError> {
        let text = result.map_err(|error| match error.sqlstate() {
            Some("55P03") => self.in_flight(false, error.into()),
            _ => classify(error),
        })?;
        parse_reply(statement, text)
    }

    pub(super) fn in_flight(&self, is_pending: bool, cause: BoxError) -> EffectError {
        EffectError::InFlight {
            reference: self.reference.clone(),
            is_pending,
            retry_after: RETRY_AFTER,
            cause: cause.into(),
        }
    }
}

pub(super) fn parse_reply(statement: &str, text: Option<String>) -> Result<Value, EffectError> {
    let reply: Value = serde_json::from_str(&text.unwrap_or_default()).map_err(|error| {
        EffectError::Usage(format!(
            "the executor did not return the value of {statement}: {error}"
        ))
    })?;
    log_notices(&reply);
    Ok(reply)
}
