//! An operation, and the two ways to get its outcome: by blocking, or through a port.

use crate::engine::{CallContext, closed};
use crate::locked;
use crate::outcome::Outcome;
use crate::port::{Mailbox, Port};
use futures_util::future::AbortHandle;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

/// How often the main thread lets Python run its signal handlers.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(40);

/// Takes one outcome. Dropping it, as a stopping engine does, reports that the client was closed.
pub struct Sink(Option<Target>);

enum Target {
    Thread(Arc<Slot>),
    Port(Arc<Mailbox>, u64),
}

#[derive(Default)]
struct Slot {
    outcome: Mutex<Option<Outcome>>,
    is_filled: Condvar,
}

impl Sink {
    pub fn send(mut self, outcome: Outcome) {
        match self.0.take() {
            Some(Target::Thread(slot)) => {
                *locked(&slot.outcome) = Some(outcome);
                slot.is_filled.notify_one();
            }
            Some(Target::Port(mailbox, id)) => mailbox.push(id, outcome),
            None => {}
        }
    }

    pub fn discard(mut self) {
        self.0 = None;
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        if self.0.is_some() {
            Self(self.0.take()).send(Outcome::interrupted(closed()));
        }
    }
}

impl Slot {
    fn take(&self, limit: Duration) -> Option<Outcome> {
        let outcome = locked(&self.outcome);
        let waited = self
            .is_filled
            .wait_timeout_while(outcome, limit, |it| it.is_none());
        waited.expect("mutex poisoned").0.take()
    }
}

/// What cancelling an operation does.
pub enum Cancel {
    /// Drops its future, which makes the client roll back a possible grant.
    Abort(AbortHandle),
    /// Lets it finish, and starts it if it has not started.
    Finish,
    Call(Box<dyn Fn() + Send + Sync>),
}

type Start = Box<dyn FnOnce(Sink, CallContext) + Send>;

/// An operation that `wait` or `post` starts, once.
#[pyclass(frozen, module = "claimlock._native")]
pub struct Op {
    pid: u32,
    unstarted: Mutex<Option<(Start, CallContext)>>,
    cancel: Cancel,
}

impl Op {
    pub fn new(cancel: Cancel, start: impl FnOnce(Sink, CallContext) + Send + 'static) -> Self {
        Self {
            pid: std::process::id(),
            unstarted: Mutex::new(Some((Box::new(start), CallContext::default()))),
            cancel,
        }
    }

    fn start(&self, target: Option<Target>) -> PyResult<()> {
        let unstarted = locked(&self.unstarted).take();
        let (start, context) =
            unstarted.ok_or_else(|| PyRuntimeError::new_err("already started"))?;
        start(Sink(target), context);
        Ok(())
    }
}

#[pymethods]
impl Op {
    fn set_trace(&self, trace: HashMap<String, String>, has_spans: bool) {
        if let Some((_, context)) = &mut *locked(&self.unstarted) {
            (context.trace, context.has_spans) = (trace, has_spans);
        }
    }

    fn set_tokens(&self, tokens: Vec<String>) {
        if let Some((_, context)) = &mut *locked(&self.unstarted) {
            context.tokens.replace(tokens.into_iter().rev().collect());
        }
    }

    /// Blocks without the GIL. Returns `None` after `timeout` seconds.
    fn wait(&self, py: Python<'_>, handles_signals: bool, timeout: f64) -> PyResult<Outcome> {
        let (slot, started) = (Arc::new(Slot::default()), Instant::now());
        let timeout = crate::arguments::unsigned(timeout);
        self.start(Some(Target::Thread(slot.clone())))?;
        loop {
            let left = timeout.saturating_sub(started.elapsed());
            let limit = if handles_signals {
                left.min(SIGNAL_INTERVAL)
            } else {
                left
            };
            match py.detach(|| slot.take(limit)) {
                Some(outcome) => return Ok(outcome),
                None if limit == left => return Ok(Outcome::none()),
                None => py.check_signals()?,
            }
            // A signal handler has forked, and the outcome goes to the parent.
            if self.pid != std::process::id() {
                return Ok(Outcome::interrupted(closed()));
            }
        }
    }

    /// Sends the outcome to a port, under `id`.
    fn post(&self, port: &Port, id: u64) -> PyResult<()> {
        self.start(Some(Target::Port(port.mailbox(), id)))
    }

    /// Can be called from any thread, at any time.
    fn cancel(&self) {
        match &self.cancel {
            _ if self.pid != std::process::id() => {}
            Cancel::Abort(abort) => abort.abort(),
            Cancel::Finish => drop(self.start(None)),
            Cancel::Call(cancel) => cancel(),
        }
    }
}
