//! The thread that makes one connection's calls and renewals.

use crate::op::{Cancel, Op, Sink};
use crate::outcome::Outcome;
use crate::port::Mailbox;
use crate::{locked, telemetry};
use claimlock_client::{Client, Loss, LossReason};
use futures_util::FutureExt as _;
use futures_util::future::{AbortHandle, Abortable, BoxFuture};
use pyo3::prelude::*;
use std::cell::RefCell;
use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, ThreadId};
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::TaskTracker;

/// How long the thread of a garbage-collected client continues with its background calls.
const LINGER: Duration = Duration::from_secs(10);
const HEARTBEATS_PER_STALL: u32 = 30;

/// What Python reads from the caller's thread or task, for one operation.
#[derive(Default)]
pub struct CallContext {
    pub trace: HashMap<String, String>,
    pub has_spans: bool,
    /// A test's tokens, last first.
    pub tokens: RefCell<Vec<String>>,
}

tokio::task_local! {
    static CONTEXT: CallContext;
}

/// Receives the reason for which all waits and leases must end: a close, or a stalled interpreter.
pub type Interrupts = watch::Receiver<Loss>;

/// Starts its thread on first use, and again after `shut_down`.
pub struct Engine {
    pid: u32,
    work: Work,
    traced: Client,
    pub call_timeout: Mutex<Duration>,
    stall_limit: Duration,
    telemetry: Arc<Mailbox>,
    running: Mutex<Option<Running>>,
    closed_by: OnceLock<ThreadId>,
}

#[derive(Clone)]
struct Work {
    client: Client,
    interrupts: watch::Sender<Loss>,
    /// The calls that continue if their caller is cancelled.
    shielded: TaskTracker,
}

struct Running {
    runtime: Handle,
    jobs: Jobs,
}

/// Unlike `Handle::spawn`, this makes no system call if the thread is already awake. A job creates
/// its future on that thread, because a large one is expensive to move.
type Jobs = mpsc::UnboundedSender<Job>;

enum Job {
    Spawn(Box<dyn FnOnce(&Work) + Send>),
    Stop(Sink),
}

pub fn closed() -> Loss {
    Loss {
        reason: LossReason::Released,
        detail: "the client was closed".to_owned(),
    }
}

impl Engine {
    pub fn new(
        client: &Client,
        call_timeout: Duration,
        stall_limit: Duration,
        telemetry: Arc<Mailbox>,
    ) -> Self {
        let next_token = || CONTEXT.try_with(|it| it.tokens.borrow_mut().pop()).ok()?;
        let client = client
            .with_own_connections()
            .with_trace_context(|| CONTEXT.try_with(|it| it.trace.clone()).unwrap_or_default())
            .with_tokens(move || next_token().unwrap_or_else(claimlock_client::new_token));
        Self {
            pid: std::process::id(),
            traced: client.with_call_spans(telemetry::report_span),
            work: Work {
                client,
                interrupts: watch::Sender::new(closed()),
                shielded: TaskTracker::new(),
            },
            call_timeout: Mutex::new(call_timeout),
            stall_limit,
            telemetry,
            running: Mutex::default(),
            closed_by: OnceLock::new(),
        }
    }

    /// A forked child must touch nothing else, because another thread may have held any mutex.
    pub fn is_ours(&self) -> bool {
        self.pid == std::process::id()
    }

    /// The client for the operation that is running.
    pub fn client(&self) -> Client {
        let client = match CONTEXT.try_with(|it| it.has_spans) {
            Ok(true) => &self.traced,
            _ => &self.work.client,
        };
        client.with_call_timeout(*locked(&self.call_timeout))
    }

    /// Lets `work` spawn background calls, unless the thread has stopped.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let runtime = locked(&self.running).as_ref().map(|it| it.runtime.clone());
        let _entered = runtime.as_ref().map(Handle::enter);
        work()
    }

    fn jobs(&self) -> io::Result<Jobs> {
        let mut running = locked(&self.running);
        if running.is_none() {
            *running = Some(self.start()?);
        }
        Ok(running.as_ref().expect("just started").jobs.clone())
    }

    fn start(&self) -> io::Result<Running> {
        let mut builder = Builder::new_current_thread();
        let runtime = builder.enable_all().thread_name("claimlock").build()?;
        #[expect(
            clippy::disallowed_methods,
            reason = "bounded by the number of callers"
        )]
        let (handle, (jobs, queue)) = (runtime.handle().clone(), mpsc::unbounded_channel());
        let (work, stall_limit, telemetry) =
            (self.work.clone(), self.stall_limit, self.telemetry.clone());
        // The thread's references also keep a forked child from ever dropping these.
        thread::Builder::new()
            .name("claimlock".into())
            .spawn(move || {
                // A write to a broken connection must not kill a program that has restored the
                // signal's default action.
                #[cfg(unix)]
                let _ = nix::sys::signal::SigSet::from(nix::sys::signal::SIGPIPE).thread_block();
                telemetry::send_to(telemetry);
                let sink = runtime.block_on(async {
                    let sink = tokio::select! {
                        sink = work.run_jobs(queue) => sink,
                        never = work.watch_interpreter(stall_limit) => match never {},
                    };
                    if sink.is_none() {
                        work.finish(LINGER).await;
                    }
                    sink
                });
                // This closes the sockets, and does not wait for a DNS lookup.
                runtime.shutdown_background();
                if let Some(sink) = sink {
                    sink.send(Outcome::none());
                }
            })?;
        Ok(Running {
            runtime: handle,
            jobs,
        })
    }

    /// An operation whose future is dropped if it is cancelled.
    pub fn call<F>(&self, call: impl FnOnce() -> F + Send + 'static) -> PyResult<Op>
    where
        F: Future<Output = Outcome> + Send + 'static,
    {
        let (abort, registration) = AbortHandle::new_pair();
        self.op(Cancel::Abort(abort), call, |_, call| {
            drop(tokio::spawn(Abortable::new(call, registration)))
        })
    }

    /// An operation that finishes even if it is cancelled.
    pub fn shielded<F>(&self, call: impl FnOnce() -> F + Send + 'static) -> PyResult<Op>
    where
        F: Future<Output = Outcome> + Send + 'static,
    {
        self.op(Cancel::Finish, call, |work, call| {
            drop(work.shielded.spawn(call))
        })
    }

    fn op<F>(
        &self,
        cancel: Cancel,
        call: impl FnOnce() -> F + Send + 'static,
        spawn: impl FnOnce(&Work, BoxFuture<'static, ()>) + Send + 'static,
    ) -> PyResult<Op>
    where
        F: Future<Output = Outcome> + Send + 'static,
    {
        let jobs = self.jobs()?;
        Ok(Op::new(cancel, move |sink, context| {
            let job = move |work: &Work| {
                let call = Box::pin(call()).map(|outcome| sink.send(outcome));
                spawn(work, Box::pin(CONTEXT.scope(context, call)));
            };
            // If the thread has stopped, dropping the job reports that.
            let _ = jobs.send(Job::Spawn(Box::new(job)));
        }))
    }

    /// Like `call`, but an interrupt ends it too. A grant keeps the `Interrupts` that `wait` gets.
    pub fn interruptible<F>(
        &self,
        wait: impl FnOnce(Interrupts) -> F + Send + 'static,
    ) -> PyResult<Op>
    where
        F: Future<Output = Outcome> + Send + 'static,
    {
        let mut interrupts = self.work.interrupts.subscribe();
        // After a close, a grant would outlive the thread that renews it. The exception is for the
        // exit handlers that run after ours.
        if (self.closed_by.get()).is_some_and(|it| *it != thread::current().id()) {
            interrupts.mark_changed();
        }
        self.call(|| async move {
            let wait = Box::pin(wait(interrupts.clone()));
            tokio::select! {
                biased;
                _ = interrupts.changed() => Outcome::interrupted(interrupts.borrow().clone()),
                outcome = wait => outcome,
            }
        })
    }

    pub fn interrupt(&self) {
        let _ = self.closed_by.set(thread::current().id());
        self.work.interrupts.send_replace(closed());
    }

    pub fn finish(&self, limit: Duration) -> PyResult<Op> {
        let work = self.work.clone();
        self.call(move || async move {
            work.finish(limit).await;
            Outcome::none()
        })
    }

    /// Ends every call, and closes the connections.
    pub fn shut_down(self: Arc<Self>) -> Op {
        Op::new(Cancel::Finish, move |sink, _| {
            let running = locked(&self.running).take();
            match running {
                Some(running) => drop(running.jobs.send(Job::Stop(sink))),
                None => sink.send(Outcome::none()),
            }
        })
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if !self.is_ours() {
            std::mem::forget((std::mem::take(&mut self.running), self.work.clone()));
        }
    }
}

impl Work {
    /// Returns the sink of `shut_down`, or `None` if the engine was dropped.
    async fn run_jobs(&self, mut queue: mpsc::UnboundedReceiver<Job>) -> Option<Sink> {
        loop {
            match queue.recv().await? {
                Job::Spawn(spawn) => spawn(self),
                Job::Stop(sink) => return Some(sink),
            }
        }
    }

    /// Waits for the rollbacks that an interrupt causes, and for all other background calls.
    async fn finish(&self, limit: Duration) {
        let started = Instant::now();
        self.shielded.close();
        let _ = timeout(limit, async {
            self.interrupts.closed().await;
            self.shielded.wait().await;
        })
        .await;
        self.client
            .finish(limit.saturating_sub(started.elapsed()))
            .await;
    }

    /// Gives up all leases if another native thread cannot get the GIL for `limit`. Without this, a
    /// deadlocked interpreter would hold its locks forever.
    async fn watch_interpreter(&self, limit: Duration) -> Infallible {
        loop {
            sleep(limit / HEARTBEATS_PER_STALL).await;
            if self.interrupts.is_closed() {
                continue;
            }
            let mut heartbeat = tokio::task::spawn_blocking(|| Python::try_attach(|_| ()));
            if timeout(limit, &mut heartbeat).await.is_err() {
                let detail =
                    format!("renewals stopped because the interpreter held the GIL for {limit:?}");
                tracing::error!("{detail}");
                let reason = LossReason::NotRenewed;
                self.interrupts.send_replace(Loss { reason, detail });
                let _ = heartbeat.await;
            }
        }
    }
}
