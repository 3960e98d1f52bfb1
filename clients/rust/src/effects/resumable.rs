//! Resumable functions. `docs/internals/step-protocol.md` specifies their protocol.

use super::executor::{classify, millis, poll_statement};
use super::late::LateWrites;
use super::owner::Owner;
use super::pool::Limited;
use super::run::{Steps, Store};
use super::span::{self, Outcome};
use super::step::{Running, parse_reply};
use super::stored::{Refuse, encode, restore};
use super::{BoxError, EffectError, Executor};
use crate::Claim;
use crate::internal::ids;
use futures_util::future::{BoxFuture, FutureExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use tracing::{Instrument as _, Span};

const OPEN: &str = "SELECT claimlock_open($1, $2)";
const CLOSE: &str = "SELECT claimlock_close($1, $2, $3)";
const FAIL: &str = "SELECT claimlock_fail($1)";
const TAKE: &str = "claimlock_take($1)";
/// A function that began with a lower version may never have been checked, and must still finish.
const STRICT_SINCE_VERSION: u64 = 4;

pub(super) const INPUT: &str = "the function's input";
pub(super) const OUTPUT: &str = "the function's result";

/// A [`Claim`], or the middleware's `Claimed`.
pub trait AnyClaim: Sync {
    /// Notes that the handler has used the claim.
    #[doc(hidden)]
    fn claimlock_use(&self) -> &Claim;
}

impl AnyClaim for Claim {
    fn claimlock_use(&self) -> &Claim {
        self
    }
}

/// `Client::idempotent` passes a `&Claim`, so `&claim` must work there too.
impl<C: AnyClaim> AnyClaim for &C {
    fn claimlock_use(&self) -> &Claim {
        (**self).claimlock_use()
    }
}

type Function<I, T, E> = dyn Fn(Steps, I) -> BoxFuture<'static, Result<T, E>> + Send + Sync;
type Link = dyn Fn(&Span, &str) + Send + Sync;

/// A function whose input `I` is stored with its steps, so that a [`Resumer`](super::Resumer) can finish it if the
/// caller crashes. Create it once, and share it in an `Arc`.
///
/// **A resumer never starts the first step, and does start every later one**, so a direct charge must
/// be the first. Return a decline as a result `T`: an error means "try again".
///
/// A run fails before its next step if decoding the input or a step's result would lose or change a
/// stored member, as after a field is renamed. The function then stays unfinished.
pub struct Resumable<I, T, E = BoxError> {
    pub(super) name: String,
    function: Box<Function<I, T, E>>,
    pub(super) delay: Duration,
    give_up_after: Duration,
    /// `None` for the default, which depends on the value.
    refuse: Option<Refuse>,
    link: Option<Box<Link>>,
    /// A resumer's. Those of `run` belong to the claim's client.
    pub(super) late_writes: LateWrites,
}

/// The numbers of functions that [`Resumable::resume`] has run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resumed {
    /// These have a result.
    pub finished: usize,
    /// These are logged, and tried again later.
    pub failed: usize,
}

impl<I, T, E> Resumable<I, T, E>
where
    I: Serialize + DeserializeOwned,
    T: Serialize + DeserializeOwned,
    E: From<EffectError> + Into<BoxError>,
{
    /// Defines a function. Its name must be unique within the database.
    ///
    /// # Panics
    ///
    /// Panics if `name` is empty.
    pub fn new<F: Future<Output = Result<T, E>> + Send + 'static>(
        name: impl Into<String>,
        function: impl Fn(Steps, I) -> F + Send + Sync + 'static,
    ) -> Self {
        let name: String = name.into();
        assert!(!name.is_empty(), "the function's name must not be empty");
        Self {
            name,
            function: Box::new(move |steps, input| function(steps, input).boxed()),
            delay: Duration::from_secs(60),
            give_up_after: Duration::from_secs(72 * 3600),
            refuse: None,
            link: None,
            late_writes: LateWrites::default(),
        }
    }

    /// Sets how long resumers wait after a step starts. It doubles with each try. The default is 1 minute.
    ///
    /// # Panics
    ///
    /// Panics if `delay` is zero.
    #[must_use]
    pub fn delay(self, delay: Duration) -> Self {
        assert!(!delay.is_zero(), "delay must be positive");
        Self { delay, ..self }
    }

    /// Sets the age at which resumers leave the function to an operator. The default is 72 hours.
    ///
    /// # Panics
    ///
    /// Panics if `age` is zero.
    #[must_use]
    pub fn give_up_after(mut self, age: Duration) -> Self {
        assert!(!age.is_zero(), "give_up_after must be positive");
        self.give_up_after = age;
        self
    }

    /// Applies the default check to two more values, of which only a rename is otherwise refused: the
    /// result of a finished function, and what a resumer reads of a function that 0.7.0 began.
    #[must_use]
    pub fn strict(mut self) -> Self {
        self.refuse = Some(Refuse::Changes);
        self
    }

    /// Only logs a warning if decoding loses or changes a stored member, so **a renamed field
    /// continues with its default value**.
    #[must_use]
    pub fn lenient(mut self) -> Self {
        self.refuse = Some(Refuse::Nothing);
        self
    }

    /// Calls `link` with the span of each resumed run, and the `traceparent` that
    /// [`with_trace_context`](crate::Client::with_trace_context) or another client gave its request.
    #[must_use]
    pub fn with_trace_link(mut self, link: impl Fn(&Span, &str) + Send + Sync + 'static) -> Self {
        self.link = Some(Box::new(link));
        self
    }

    /// Stores `input` and runs the function, or returns its stored result. Every run gets the first
    /// input that was stored. Input and result are unencrypted JSON of at most 64 KiB.
    ///
    /// `database` is as for [`Claim::call_once`], and must be the one that has the steps.
    ///
    /// # Errors
    ///
    /// Returns the function's error if no step has happened. Otherwise that is the cause of an
    /// [`EffectError::InFlight`], and the claim is [unresolved](Claim::unresolved_step). It also is
    /// after any other [`EffectError`] of `run` itself, and if the future is dropped.
    pub async fn run(
        &self,
        claim: &impl AnyClaim,
        database: &impl Executor,
        input: I,
    ) -> Result<T, E> {
        let owner = Owner::of(claim.claimlock_use())?.for_run(self.refuse_or(Refuse::Renames));
        let reference = ids::reference(&owner.identity, &self.step_name());
        let span = span::start("run", &self.name, &reference);
        let current = claim.claimlock_use().client.trace_context.as_ref();
        let traceparent = current.and_then(|it| span.in_scope(&it.0).remove("traceparent"));
        let owner = owner.with([
            ("traceparent", json!(traceparent)),
            ("function", json!(self.name)),
            ("delay_ms", json!(millis(self.delay))),
            ("give_up_ms", json!(millis(self.give_up_after))),
        ]);
        let step = self.start(&owner);
        let started = claim.claimlock_use().progress().start_run(&self.name);
        let started = started.or_else(|error| step.track(Err(error)))?;
        let result = (self
            .attempt(&step, database, input)
            .instrument(span.clone()))
        .await;
        let (_, error_type) = owner.failure().unzip();
        match &result {
            Ok(Ok((_, outcome))) => Outcome::success(outcome),
            Ok(Err(_)) => Outcome::failure::<E>(),
            Err(error) => Outcome::of(error, error_type.as_deref()),
        }
        .record(&span);
        // The function's `set_no_effect` says nothing about the claim's other steps.
        claim.claimlock_use();
        let (result, _) = step.track(result)??;
        started.disarm();
        Ok(result)
    }

    /// Also returns the name of the outcome. The inner error is that of a function that has not begun.
    async fn attempt(
        &self,
        step: &Running<'_>,
        database: &impl Executor,
        input: I,
    ) -> Result<Result<(T, &'static str), E>, EffectError> {
        let (input, _) = encode(INPUT, input)?;
        let opened = step.query(database, OPEN, &[&input]).await?;
        if opened["action"] != "run" {
            return Ok(Ok((step.stored_result(&opened)?, "replayed")));
        }
        step.owner.mark_worked();
        step.mark_pending();
        let failure = match self.perform(step, database, &opened, Refuse::Changes).await {
            Ok(result) => return Ok(Ok((result, "ran"))),
            Err(failure) => failure,
        };
        match self
            .report(step.owner, database, span::type_name::<E>())
            .await
        {
            Ok(reply) if reply["action"] == "discard" => Ok(Err(failure)),
            Ok(reply) if reply["action"] == "replay" => {
                let (reference, error): (_, BoxError) = (&step.reference, failure.into());
                tracing::warn!(reference, %error, "run failed, but its function has a result");
                Ok(Ok((step.stored_result(&reply)?, "replayed")))
            }
            _ => Err(step.in_flight(true, failure.into())),
        }
    }

    /// Finishes up to 100 functions that are due, one at a time, for a scheduler that is used in place
    /// of a [`Resumer`](super::Resumer). Several processes may call it at once.
    ///
    /// Dropping the future can leave a call pending, so stop it with [`Self::resume_until`].
    ///
    /// # Errors
    ///
    /// Fails if the next function cannot be read. A function's error or panic is logged and counted.
    pub async fn resume(&self, database: &impl Executor) -> Result<Resumed, EffectError> {
        (self.resume_until(database, 100, std::future::pending())).await
    }

    /// Like [`Self::resume`], for up to `limit` functions. It starts none after `stop` has completed.
    ///
    /// # Errors
    ///
    /// See [`Self::resume`].
    pub async fn resume_until(
        &self,
        database: &impl Executor,
        limit: usize,
        stop: impl Future<Output = ()>,
    ) -> Result<Resumed, EffectError> {
        let (mut resumed, mut stop) = (Resumed::default(), std::pin::pin!(stop));
        let statement = poll_statement(TAKE);
        while resumed.finished + resumed.failed < limit && stop.as_mut().now_or_never().is_none() {
            let taken = Limited(database)
                .query_text(&statement, &[&self.name])
                .await;
            let taken = parse_reply(TAKE, taken.map_err(classify)?)?;
            if taken["action"] != "run" {
                break;
            }
            if self.resume_taken(database, &taken).await {
                resumed.finished += 1;
            } else {
                resumed.failed += 1;
            }
        }
        Ok(resumed)
    }

    /// Runs the function in a reply of `claimlock_take`. Returns whether it has finished.
    pub(super) async fn resume_taken(&self, database: &impl Executor, taken: &Value) -> bool {
        let database = &Limited(database);
        let (function, reference) = (&self.name, taken["step"]["id"].as_str().unwrap_or_default());
        let Some(owner) = Owner::resumer(&taken["step"], &self.late_writes) else {
            let error = "the stored identity is invalid";
            tracing::warn!(function, reference, error, "failed to resume function");
            return false;
        };
        let (owner, span) = (
            owner.for_run(self.refuse_or(Refuse::Renames)),
            span::start("resume", function, reference),
        );
        let default = match taken["step"]["version"].as_u64() {
            Some(..STRICT_SINCE_VERSION) => Refuse::Renames,
            _ => Refuse::Changes,
        };
        let run = AssertUnwindSafe(async {
            if let Some((link, traceparent)) = self
                .link
                .as_ref()
                .zip(taken["step"]["traceparent"].as_str())
            {
                link(&span, traceparent);
            }
            let step = self.start(&owner);
            let result = self
                .perform(&step, database, taken, default)
                .instrument(span.clone())
                .await;
            result.map(drop).map_err(Into::<BoxError>::into)
        });
        let (error, own_type) = match run.catch_unwind().await {
            Ok(Ok(())) => {
                Outcome::success("ran").record(&span);
                return true;
            }
            Ok(Err(error)) => (error, span::type_name::<E>()),
            Err(_) => ("the function panicked".into(), "panic"),
        };
        tracing::warn!(function, reference, %error, "failed to resume function");
        let error_type = Some(
            owner
                .failure()
                .map_or_else(|| own_type.to_owned(), |(_, it)| it),
        );
        Outcome {
            name: "pending",
            error_type,
        }
        .record(&span);
        let report = AssertUnwindSafe(self.report(&owner, database, own_type));
        drop(report.catch_unwind().await);
        false
    }

    /// Returns the reply of `claimlock_fail`. `own_type` is that of an error outside any step.
    async fn report(
        &self,
        owner: &Owner,
        database: &impl Executor,
        own_type: &str,
    ) -> Result<Value, EffectError> {
        let (step, error_type) = owner.failure().unzip();
        let error_type = error_type.as_deref().unwrap_or(own_type);
        let id = ids::reference(&owner.identity, &self.step_name());
        let owner = owner.with([
            ("id", json!(id)),
            ("name", json!(self.step_name())),
            ("failed_step", json!(step)),
            ("error_type", json!(error_type)),
        ]);
        let reply = database
            .query_text(FAIL, &[&owner.arguments.to_string()])
            .await;
        parse_reply(FAIL, reply.map_err(classify)?)
    }

    /// Like [`Client::finish`](crate::Client::finish), for the late writes of a resumer's calls.
    pub async fn finish(&self, timeout: Duration) {
        self.late_writes.finish(timeout).await;
    }

    fn start<'a>(&self, owner: &'a Owner) -> Running<'a> {
        Running::start(owner, self.step_name().into(), None)
    }

    fn refuse_or(&self, default: Refuse) -> Refuse {
        self.refuse.unwrap_or(default)
    }

    fn step_name(&self) -> String {
        format!("resumable:{}", self.name)
    }

    /// Calls the function with the input in `reply`, and stores its result.
    async fn perform(
        &self,
        step: &Running<'_>,
        database: &impl Executor,
        reply: &Value,
        default: Refuse,
    ) -> Result<T, E> {
        let mut owner = step.owner.with([("resumable", json!(step.reference))]);
        owner.refuse = self.refuse_or(default);
        let input = reply["input"].as_str().unwrap_or_default();
        let (result, done) = self.call(Store::Database(owner.clone()), input).await?;
        let owner = owner.with([("done", json!(done))]);
        let closed = (self.start(&owner).query(database, CLOSE, &[&result, ""])).await?;
        Ok(step.stored_result(&closed)?)
    }

    /// Returns the result as JSON, and the steps' names.
    pub(super) async fn call(&self, store: Store, input: &str) -> Result<(String, Vec<String>), E> {
        let refuse = match &store {
            Store::Database(owner) => owner.refuse,
            Store::Memory(_) => self.refuse_or(Refuse::Changes),
        };
        let steps = Steps::new(store);
        let run = steps.0.clone();
        let _ending = run.ended.clone().drop_guard();
        let input = restore(INPUT, input, refuse)?;
        let result = (self.function)(steps, input).await?;
        let done = run.end()?;
        Ok((encode(OUTPUT, result)?.0, done))
    }
}

impl<I, T, E> fmt::Debug for Resumable<I, T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Resumable").field(&self.name).finish()
    }
}
