//! The background resumer. `docs/internals/step-protocol.md` specifies its protocol.

use super::executor::{classify, poll_statement};
use super::late::LateWrites;
use super::pool::Limited;
use super::step::parse_reply;
use super::{BoxError, EffectError, Executor as _, Pool, Resumable};
use futures_util::future::{BoxFuture, FutureExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

const TAKE_ANY: &str = "claimlock_take_any($1, $2)";
const POSTPONE: &str = "SELECT claimlock_postpone($1)";
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const FULL_AFTER: Duration = Duration::from_secs(15);
const FULL_REPEAT: Duration = Duration::from_secs(60);

/// Finishes the [`Resumable`] functions that are due. It needs version 3 of the schema, and no
/// Claimlock server. Failures are logged with `tracing`, and never end it.
#[must_use = "a resumer does nothing until `run_until` is awaited"]
pub struct Resumer<P> {
    pool: P,
    functions: BTreeMap<String, Function<P>>,
    concurrency: usize,
    stop_timeout: Duration,
    interval: Duration,
}

struct Function<P> {
    /// Takes a reply of `claimlock_take_any`, and returns whether the function has finished.
    resume: Box<dyn Fn(P, Value) -> BoxFuture<'static, bool> + Send + Sync>,
    late_writes: LateWrites,
}

/// The tasks of the running functions. Each returns its ticket.
#[derive(Default)]
struct Runs {
    tasks: JoinSet<String>,
    /// Each has its function's name and reference, and its start.
    tickets: BTreeMap<String, (String, Instant)>,
    warn_at: Option<Instant>,
}

impl Runs {
    /// Waits for a run to end. Returns false if none is running.
    async fn reap(&mut self) -> bool {
        let ended = self.tasks.join_next().await;
        if let Some(Ok(ticket)) = &ended {
            self.tickets.remove(ticket);
        }
        ended.is_some()
    }

    fn warn_if_full(&mut self, concurrency: usize) {
        let now = Instant::now();
        if self.tasks.len() < concurrency || Some(now) < self.warn_at {
            return;
        }
        self.warn_at = Some(now + FULL_REPEAT);
        let describe =
            |(run, at): &(String, Instant)| format!("{run} for {} s", at.elapsed().as_secs());
        tracing::warn!(
            runs = Vec::from_iter(self.tickets.values().map(describe)).join(", "),
            "the resumer is full, and starts no other function: all {concurrency} places have runs \
             that may be waiting for a lock, a provider or a dead database connection"
        );
    }
}

impl<P: Pool> Resumer<P> {
    /// Takes a pool as for [`Claim::call_once`](crate::Claim::call_once).
    pub fn new(pool: P) -> Self {
        Self {
            pool,
            functions: BTreeMap::new(),
            concurrency: 8,
            stop_timeout: Duration::from_secs(20),
            interval: POLL_INTERVAL,
        }
    }

    /// Adds a function.
    ///
    /// # Panics
    ///
    /// Panics if the resumer already has one of that name.
    pub fn with<I, T, E>(mut self, function: Arc<Resumable<I, T, E>>) -> Self
    where
        I: Serialize + DeserializeOwned + Send + 'static,
        T: Serialize + DeserializeOwned + Send + 'static,
        E: From<EffectError> + Into<BoxError> + Send + 'static,
    {
        let name = function.name.clone();
        assert!(
            !self.functions.contains_key(&name),
            "the resumer already has a function named {name:?}"
        );
        self.interval = self.interval.min(function.delay);
        let erased = Function {
            late_writes: function.late_writes.clone(),
            resume: Box::new(move |pool: P, taken| {
                let function = function.clone();
                async move { function.resume_taken(&pool, &taken).await }.boxed()
            }),
        };
        self.functions.insert(name, erased);
        self
    }

    /// Sets the most functions that run at once. The default is 8.
    ///
    /// # Panics
    ///
    /// Panics if `concurrency` is zero.
    pub fn concurrency(mut self, concurrency: usize) -> Self {
        assert!(concurrency > 0, "concurrency must be positive");
        self.concurrency = concurrency;
        self
    }

    /// Sets how long [`Self::run_until`] waits for them after `stop`. The default is 20 s.
    pub fn stop_timeout(mut self, timeout: Duration) -> Self {
        self.stop_timeout = timeout;
        self
    }

    /// Runs each function that is due in a task of its own, until `stop` completes. It then waits for
    /// those tasks and their late writes, and returns whether they ended in time.
    ///
    /// Dropping the future aborts the tasks, which can leave a call pending.
    ///
    /// # Panics
    ///
    /// Panics if no function was added.
    pub async fn run_until(self, stop: impl Future<Output = ()>) -> bool {
        assert!(!self.functions.is_empty(), "a resumer needs a function");
        let stopping = CancellationToken::new();
        let deadline = async {
            stop.await;
            stopping.cancel();
            sleep(self.stop_timeout).await;
        };
        tokio::select! {
            biased;
            () = deadline => {
                tracing::warn!("the resumer has stopped waiting for its functions, which stay unfinished");
                false
            }
            () = self.dispatch(&stopping) => true,
        }
    }

    async fn dispatch(&self, stopping: &CancellationToken) {
        let mut runs = Runs::default();
        while !stopping.is_cancelled() {
            // After a slow poll, the next one starts at once.
            let next_poll = Instant::now() + self.interval;
            let started = AssertUnwindSafe(self.start_due(&mut runs, stopping));
            let panicked = |_| Err(EffectError::Usage("the pool panicked".to_owned()));
            if let Err(error) = started.catch_unwind().await.unwrap_or_else(panicked) {
                tracing::error!(%error, "the resumer cannot start the functions that are due, and will try again");
            }
            runs.warn_if_full(self.concurrency);
            tokio::select! {
                true = runs.reap() => {}
                () = stopping.cancelled() => {}
                () = sleep_until(next_poll) => {}
            }
            while runs.reap().now_or_never() == Some(true) {}
        }
        while runs.reap().await {}
        for function in self.functions.values() {
            function.late_writes.finish(self.stop_timeout).await;
        }
    }

    async fn start_due(
        &self,
        runs: &mut Runs,
        stopping: &CancellationToken,
    ) -> Result<(), EffectError> {
        let names = json!(Vec::from_iter(self.functions.keys())).to_string();
        while !stopping.is_cancelled() && runs.tasks.len() < self.concurrency {
            let tickets = json!(Vec::from_iter(runs.tickets.keys())).to_string();
            let taken = Limited(&self.pool)
                .query_text(&poll_statement(TAKE_ANY), &[&names, &tickets])
                .await;
            let taken = parse_reply(TAKE_ANY, taken.map_err(classify)?)?;
            let name = taken["step"]["function"].as_str().unwrap_or_default();
            let Some(function) = self.functions.get(name) else {
                break;
            };
            let ticket = taken["ticket"].as_str().unwrap_or_default().to_owned();
            let (id, now) = (
                taken["step"]["id"].as_str().unwrap_or_default(),
                Instant::now(),
            );
            runs.tickets
                .insert(ticket.clone(), (format!("{name} {id}"), now));
            runs.warn_at = runs.warn_at.max(Some(now + FULL_AFTER));
            let run = (function.resume)(self.pool.clone(), taken);
            runs.tasks.spawn(report(run, self.pool.clone(), ticket));
        }
        Ok(())
    }
}

/// Awaits a run, reports its failure, and returns its ticket.
async fn report(run: BoxFuture<'static, bool>, pool: impl Pool, ticket: String) -> String {
    let reported = AssertUnwindSafe(async {
        if !run.await
            && let Err(error) = Limited(&pool).query_text(POSTPONE, &[&ticket]).await
        {
            tracing::warn!(%error, "the resumer could not report a function's failure");
        }
    });
    // After a pool's panic, the ticket must still be returned, or its function would never run here again.
    drop(reported.catch_unwind().await);
    ticket
}

impl<P> fmt::Debug for Resumer<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.functions.keys();
        f.debug_tuple("Resumer").field(&names).finish()
    }
}
