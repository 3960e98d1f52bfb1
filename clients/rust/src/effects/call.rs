//! `call_once`. `docs/internals/step-protocol.md` specifies its protocol.

use super::late::{LateWrite, WITHDRAW};
use super::owner::Owner;
use super::session::Session;
use super::span::{self, Outcome};
use super::step::{RESULT, Running, Step};
use super::stored::encode;
use super::{BoxError, DatabaseError, EffectError, Executor};
use crate::{Claim, Effect, WorkError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tracing::Instrument as _;

const INTEND: &str = "SELECT claimlock_intend($1, $2)";
const CONFIRM: &str = "SELECT claimlock_confirm($1, $2)";
const UNSENT: &str = "SELECT claimlock_unsent($1, $2)";
const RECORD: &str = "SELECT claimlock_record($1, $2, $3, $4)";

/// What a provider knows about a reference. It is not an `Option`, so that a failed lookup cannot
/// pass for "not found" by accident.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Recovery<T> {
    /// The call's result. One that serializes to `null` leaves the call pending.
    Found(T),
    /// The lookup succeeded, and the provider has no such call.
    NotFound,
}

impl Claim {
    /// Starts an external call at most once. `run` sends it with the step's [reference]. If an
    /// earlier try has no result, `recover` looks that reference up instead. Results are stored as
    /// for [`Self::once`]; return a definite decline as a result too.
    ///
    /// `database` should be a small [`Pool`](super::Pool) that nothing else uses, and must be for the
    /// primary and outside any transaction. After an outage or a dropped future, the client then
    /// keeps trying to record that `run` did not start, or what it returned. Dropping the future
    /// during `run` leaves the call pending.
    ///
    /// # Errors
    ///
    /// Fails with [`EffectError::InFlight`] if the result is unknown. After every error except
    /// [`EffectError::NoEffect`], the step is [unresolved](Self::unresolved_step).
    ///
    /// [reference]: Self::reference
    pub async fn call_once<T, E, R, F>(
        &self,
        database: &impl Executor,
        step: impl Into<Step>,
        run: impl FnOnce(String) -> R,
        recover: impl FnOnce(String) -> F,
    ) -> Result<T, EffectError>
    where
        T: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        R: Future<Output = Result<T, WorkError<E>>>,
        F: Future<Output = Result<Recovery<T>, E>>,
    {
        let owner = Owner::of(self)?;
        (Call::start(&owner, database, step.into()).run(run, recover)).await
    }
}

/// One invocation of `call_once`.
pub(super) struct Call<'a, D> {
    step: Running<'a>,
    session: Session<'a, D>,
    invocation: String,
    name: String,
    /// For its span, unless it fails.
    outcome: &'static str,
    /// Whether `run` or `recover` has returned an error.
    has_callback_failed: bool,
}

impl<'a, D: Executor> Call<'a, D> {
    pub(super) fn start(owner: &'a Owner, database: &'a D, step: Step) -> Self {
        let invocation = crate::new_token();
        Self {
            name: step.name.clone(),
            outcome: "replayed",
            has_callback_failed: false,
            session: Session::new(owner, database, step.starvation_timeout),
            step: Running::start(owner, step, Some(&invocation)),
            invocation,
        }
    }

    pub(super) async fn run<T, E, R, F>(
        mut self,
        run: impl FnOnce(String) -> R,
        recover: impl FnOnce(String) -> F,
    ) -> Result<T, EffectError>
    where
        T: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        R: Future<Output = Result<T, WorkError<E>>>,
        F: Future<Output = Result<Recovery<T>, E>>,
    {
        let span = span::start("call_once", &self.name, &self.step.reference);
        let result = self.perform(run, recover).instrument(span.clone()).await;
        let outcome = match &result {
            Ok(_) => Outcome::success(self.outcome),
            Err(error) => Outcome::of(error, self.has_callback_failed.then(span::type_name::<E>)),
        };
        self.step.owner.report(self.name, &span, outcome);
        let result = self.step.track(result);
        self.session.end().await;
        result
    }

    async fn perform<T, E, R, F>(
        &mut self,
        run: impl FnOnce(String) -> R,
        recover: impl FnOnce(String) -> F,
    ) -> Result<T, EffectError>
    where
        T: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        R: Future<Output = Result<T, WorkError<E>>>,
        F: Future<Output = Result<Recovery<T>, E>>,
    {
        let reference = self.step.reference.clone();
        let mut reply = self.intend("0").await?;
        let was_pending = reply["action"] == "recover";
        if was_pending {
            self.session.release();
            self.step.mark_pending();
            self.step.owner.mark_worked();
            let recovery = recover(reference.clone()).await;
            self.has_callback_failed = recovery.is_err();
            if let Recovery::Found(result) = recovery.map_err(|error| self.pending(error))? {
                if matches!(serde_json::to_value(&result), Ok(Value::Null)) {
                    return Err(self.pending("recover found null; return a result or NotFound"));
                }
                self.outcome = "recovered";
                return self.record("0", result).await;
            }
            if reply["may_rerun"] == true {
                reply = self.intend(&reply["tries"].to_string()).await?;
            }
        }
        match reply["action"].as_str() {
            Some("run") => {}
            Some("recover") => return Err(self.pending("the provider has no record of it yet")),
            _ => return self.step.stored_result(&reply),
        }

        let tries = reply["tries"].to_string();
        self.confirm(&tries).await?;
        self.session.release();
        // From here on, the provider may receive the call.
        self.session.due = None;
        self.outcome = if was_pending { "resent" } else { "ran" };
        let result = run(reference).await;
        self.has_callback_failed = result.is_err();
        match result {
            Ok(result) => self.record(&tries, result).await,
            Err(failure) if failure.effect == Effect::None => {
                let unsent = self.mark_unsent(&tries).await;
                unsent.map_err(|error| self.pending(error))?;
                let cause: BoxError = failure.error.into();
                Err(EffectError::NoEffect(cause.into()))
            }
            Err(failure) => Err(self.pending(failure.error)),
        }
    }

    /// Leaves a withdrawal due, unless the database has said that it wrote no intent.
    async fn intend(&mut self, not_found: &str) -> Result<Value, EffectError> {
        let caught_up = self.session.catch_up(&self.step.reference).await;
        caught_up.map_err(EffectError::Database)?;
        let connected = self.session.connect().await;
        connected.map_err(EffectError::Database)?;

        self.session.due = Some(self.late_write(WITHDRAW, &[]));
        let result = self.query(INTEND, not_found).await;
        if result.as_ref().is_err_and(is_refusal) {
            self.session.due = None;
        }
        let reply = self.step.parse(INTEND, result)?;
        if reply["action"] != "run" {
            self.session.due = None;
        }
        Ok(reply)
    }

    /// Checks that the intent is committed and the lease is valid, or else marks the try as unsent.
    async fn confirm(&mut self, tries: &str) -> Result<(), EffectError> {
        self.step.mark_pending();
        let confirmed = self.query(CONFIRM, tries).await;
        let confirmed = self.step.parse(CONFIRM, confirmed);
        let result = confirmed.and_then(|_| self.step.owner.start_work());
        if result.is_err()
            && let Err(error) = self.mark_unsent(tries).await
        {
            let reference = &self.step.reference;
            tracing::debug!(reference, %error, "failed to mark call as unsent");
        }
        result
    }

    /// Makes one try. If that gets no answer, a withdrawal follows.
    async fn mark_unsent(&mut self, tries: &str) -> Result<(), EffectError> {
        self.session.due = Some(self.late_write(WITHDRAW, &[]));
        let result = self.query(UNSENT, tries).await;
        if result.as_ref().err().is_none_or(is_refusal) {
            self.session.due = None;
        }
        self.step.parse(UNSENT, result).map(drop)
    }

    async fn record<T: Serialize + DeserializeOwned>(
        &mut self,
        tries: &str,
        result: T,
    ) -> Result<T, EffectError> {
        let text = encode(RESULT, result).map(|(text, _)| text);
        let text = text.map_err(|error| self.unstorable::<T>(&error))?;
        let write = self.late_write(RECORD, &[tries, &text, ""]);
        match self.session.record(write).await {
            // The result is too large, or the database's encoding cannot hold it.
            Err(error) if error.sqlstate() == Some("CL011") || error.class() == Some("22") => {
                Err(self.unstorable::<T>(&error))
            }
            result => {
                let reply = self.step.parse(RECORD, result);
                let stored = reply.and_then(|reply| self.step.stored_result(&reply));
                stored.map_err(|error| self.pending(error))
            }
        }
    }

    async fn query(
        &mut self,
        statement: &str,
        tries: &str,
    ) -> Result<Option<String>, DatabaseError> {
        let parameters = [&self.step.arguments, tries];
        self.session.query(statement, &parameters).await
    }

    fn late_write(&self, statement: &'static str, parameters: &[&str]) -> LateWrite {
        let parameters = [&[self.step.arguments.as_str()], parameters].concat();
        LateWrite {
            reference: self.step.reference.clone(),
            invocation: self.invocation.clone(),
            statement,
            parameters: parameters.into_iter().map(str::to_owned).collect(),
            is_reported: false.into(),
        }
    }

    fn unstorable<T>(&self, cause: &dyn std::error::Error) -> EffectError {
        let (reference, name) = (&self.step.reference, std::any::type_name::<T>());
        let message = format!(
            "call {reference} has happened, but its result, a {name}, cannot be stored, so the \
             call stays pending until run and recover return one that can: {cause}"
        );
        tracing::error!(reference, "{message}");
        EffectError::Usage(message)
    }

    fn pending(&self, cause: impl Into<BoxError>) -> EffectError {
        self.step.in_flight(true, cause.into())
    }
}

/// Whether the database answered that the statement changed nothing.
fn is_refusal(error: &DatabaseError) -> bool {
    !error.is_transient() || error.sqlstate() == Some("55P03")
}
