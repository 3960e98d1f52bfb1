//! The results of operations. In Python, a refusal or a failure is a tuple that starts with its name.

use claimlock_client::proto::{self, LockMode};
use claimlock_client::{Failure, FailureKind, Loss, LossReason, Response};
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;
use std::time::Duration;
use tonic_types::StatusExt as _;

type Convert = Box<dyn for<'py> FnOnce(Python<'py>) -> PyResult<Bound<'py, PyAny>> + Send>;

/// A Rust value that becomes a Python object on the thread that receives it.
pub struct Outcome(Convert);

impl<'py> IntoPyObject<'py> for Outcome {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        self.0(py)
    }
}

impl Outcome {
    pub fn of(value: impl for<'py> IntoPyObject<'py> + Send + 'static) -> Self {
        Self(Box::new(move |py| value.into_bound_py_any(py)))
    }

    pub fn none() -> Self {
        Self::of(None::<bool>)
    }

    /// The outcome of a call on a lease.
    pub fn of_call<T>(result: Result<Result<T, Loss>, Failure>) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        match result {
            Ok(Ok(value)) => Self::of(value),
            Ok(Err(loss)) => loss.into(),
            Err(failure) => failure.into(),
        }
    }

    pub fn interrupted(reason: Loss) -> Self {
        Self::of(("interrupted", reason.detail))
    }

    /// The client itself refused the arguments, which is a `ValueError` in Python.
    pub fn of_bad_argument(failure: Failure) -> Self {
        match failure.kind == FailureKind::Invalid && failure.reason.is_empty() {
            true => Self::of(("bad_argument", failure.message)),
            false => failure.into(),
        }
    }

    pub fn held(held: proto::LockHeld) -> Self {
        let holders = Vec::from_iter(held.holders.into_iter().map(|it| {
            let (is_shared, times) = (
                it.mode() == LockMode::Shared,
                [it.held_for, it.lease_left].map(seconds),
            );
            (it.holder, it.fencing_token, is_shared, times)
        }));
        Self::of((
            "held",
            holders,
            held.queue_length,
            seconds(held.retry_after),
        ))
    }
}

impl From<Failure> for Outcome {
    fn from(failure: Failure) -> Self {
        let bad_request = failure.status.get_details_bad_request();
        let violations = bad_request.into_iter().flat_map(|it| it.field_violations);
        Self::of((
            "failed",
            format!("{:?}", failure.kind),
            failure.status.code() as i32,
            failure.to_string(),
            failure.reason.clone(),
            failure.retry_after.map(|it| it.as_secs_f64()),
            failure.nothing_happened(),
            Vec::from_iter(violations.map(|it| (it.field, it.description))),
        ))
    }
}

impl From<Loss> for Outcome {
    fn from(loss: Loss) -> Self {
        let reason = match loss.reason {
            LossReason::NotFound => "NOT_FOUND",
            LossReason::TakenOver => "TAKEN_OVER",
            LossReason::Released => "RELEASED",
            LossReason::Forced => "FORCED",
            LossReason::Completed => "COMPLETED",
            LossReason::LeaseOver => "LEASE_OVER",
            LossReason::Adopted => "ADOPTED",
            LossReason::NotRenewed => "NOT_RENEWED",
            LossReason::Unknown => "UNKNOWN",
        };
        Self::of(("lost", reason, loss.detail))
    }
}

impl From<proto::Lost> for Outcome {
    fn from(lost: proto::Lost) -> Self {
        match lost.completed_by_holder() {
            true => Self::of(("completed_by_holder",)),
            false => Loss::from(lost).into(),
        }
    }
}

impl From<proto::InFlight> for Outcome {
    fn from(it: proto::InFlight) -> Self {
        let (retry_after, lease_left) = (seconds(it.retry_after), seconds(it.lease_left));
        Self::of((
            "in_flight",
            retry_after,
            lease_left,
            it.attempt,
            micros(it.claimed_at),
            it.holder,
        ))
    }
}

impl From<proto::Replay> for Outcome {
    fn from(it: proto::Replay) -> Self {
        let response = it
            .response
            .map(Response::from)
            .map(|it| (it.status, it.headers, it.body));
        Self::of((
            "replay",
            response,
            micros(it.completed_at),
            seconds(it.retention_left),
            it.attempt,
        ))
    }
}

impl From<proto::Uncertain> for Outcome {
    fn from(it: proto::Uncertain) -> Self {
        Self::of((
            "uncertain",
            micros(it.since),
            it.attempt,
            it.checkpoint.to_vec(),
            it.holder,
        ))
    }
}

/// Unset and negative durations become zero.
pub fn seconds(duration: Option<prost_types::Duration>) -> f64 {
    let duration = duration.and_then(|it| Duration::try_from(it).ok());
    duration.unwrap_or_default().as_secs_f64()
}

/// Microseconds since the Unix epoch.
fn micros(time: Option<prost_types::Timestamp>) -> Option<i128> {
    time.map(|it| i128::from(it.seconds) * 1_000_000 + i128::from(it.nanos / 1000))
}
