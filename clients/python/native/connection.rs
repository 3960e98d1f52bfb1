//! A client's settings, and its connection in one process.

use crate::arguments::{self, Flag, Seconds, Text};
use crate::engine::Engine;
use crate::grant::Grant;
use crate::held::Guard;
use crate::locked;
use crate::op::Op;
use crate::outcome::Outcome;
use crate::port::Port;
use claimlock_client::proto::{self, LockHolder};
use claimlock_client::{Acquisition, Adoption, Attempt, BadSettings, Client, Failure, LockError};
use prost::Message as _;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyString;
use std::sync::Arc;
use std::time::Duration;

/// Validated settings, with the contents of their files. Its client makes no call, so a forked child
/// can copy it.
#[pyclass(frozen, module = "claimlock._native")]
pub struct Config {
    client: Client,
    call_timeout: Duration,
}

#[pymethods]
impl Config {
    #[new]
    fn new(given: &Bound<'_, PyAny>, insecure: bool) -> PyResult<Self> {
        let (settings, files, sheds_load) = arguments::settings(given, insecure)?;
        let call_timeout = settings.call_timeout;
        let client = Client::with_tls_files(settings, files).map_err(|error| {
            PyValueError::new_err(match error {
                BadSettings::Plaintext { .. } => error
                    .to_string()
                    .replace("`insecure: Some(true)`", "insecure=True"),
                _ => error.to_string(),
            })
        })?;
        Ok(Self {
            client: client.with_load_shedding(sheds_load),
            call_timeout,
        })
    }
}

#[pyclass(frozen, module = "claimlock._native")]
pub struct Connection(Arc<Engine>);

/// Makes the RPC `name` with a serialized request.
macro_rules! raw_call {
    ($self:expr, $name:expr, $bytes:expr, $timeout:expr, $($rpc:literal => $method:ident($request:ident),)+) => {
        match $name {
            $($rpc => {
                let request = proto::$request::decode($bytes).map_err(|it| PyValueError::new_err(it.to_string()))?;
                let engine = $self.0.clone();
                $self.0.call(move || async move {
                    let client = engine.client();
                    let client = $timeout.map_or(client.clone(), |it| client.with_call_timeout(it.unsigned()));
                    client.$method(request).await.map_or_else(Outcome::from, |it| Outcome::of(it.encode_to_vec()))
                })
            })+
            name => Err(PyValueError::new_err(format!("unknown RPC {name}"))),
        }
    };
}

#[pymethods]
impl Connection {
    #[new]
    fn new(config: &Config, telemetry: &Port, stall_limit: Seconds) -> Self {
        let (call_timeout, stall_limit) = (config.call_timeout, stall_limit.unsigned());
        Self(Arc::new(Engine::new(
            &config.client,
            call_timeout,
            stall_limit,
            telemetry.mailbox(),
        )))
    }

    fn set_call_timeout(&self, timeout: Seconds) {
        *locked(&self.0.call_timeout) = timeout.unsigned();
    }

    fn begin(
        &self,
        request: &Bound<'_, PyAny>,
        payload: Option<(String, Bound<'_, PyAny>)>,
        may_queue: bool,
    ) -> PyResult<Op> {
        let ((request, has_own_token), engine) =
            (arguments::claim(request, payload)?, self.0.clone());
        self.0.interruptible(move |interrupts| async move {
            let client = if may_queue {
                engine.client()
            } else {
                engine.client().without_queueing()
            };
            match client.begin(&request).await {
                Ok(Attempt::Claimed(claim)) => Grant::outcome(
                    engine,
                    Guard::Claim(Box::new(claim)),
                    has_own_token,
                    interrupts,
                ),
                Ok(Attempt::InFlight(in_flight)) => in_flight.into(),
                Ok(Attempt::Replay(replay)) => replay.into(),
                Ok(Attempt::Mismatch(mismatch)) => Outcome::of(("mismatch", mismatch.operation)),
                Ok(Attempt::Uncertain(uncertain)) => uncertain.into(),
                Ok(Attempt::Lost(loss)) => loss.into(),
                Err(failure) => failure.into(),
            }
        })
    }

    fn acquire(
        &self,
        lock: &Bound<'_, PyAny>,
        wait: Option<Seconds>,
        reports_outages: bool,
    ) -> PyResult<Op> {
        let ((lock, has_own_token), engine) = (arguments::lock(lock)?, self.0.clone());
        self.0.interruptible(move |interrupts| async move {
            let client = if reports_outages {
                engine.client().reporting_outages()
            } else {
                engine.client()
            };
            match client.acquire(&lock.wait(arguments::wait(wait))).await {
                Ok(Acquisition::Acquired(lock)) => {
                    Grant::outcome(engine, Guard::Locks(vec![lock]), has_own_token, interrupts)
                }
                Ok(Acquisition::Held(held)) => Outcome::held(held),
                Ok(Acquisition::Lost(loss)) => loss.into(),
                Err(failure) => failure.into(),
            }
        })
    }

    /// A refusal comes with the name of the lock that it concerns.
    fn lock_all(&self, locks: Vec<Bound<'_, PyAny>>, wait: Option<Seconds>) -> PyResult<Op> {
        let locks: PyResult<Vec<_>> = locks.iter().map(|it| Ok(arguments::lock(it)?.0)).collect();
        let (locks, engine) = (locks?, self.0.clone());
        self.0.interruptible(move |interrupts| async move {
            let error = match engine
                .client()
                .lock_all(&locks, arguments::wait(wait))
                .await
            {
                Ok(group) => {
                    return Grant::outcome(
                        engine,
                        Guard::Locks(group.into_locks()),
                        true,
                        interrupts,
                    );
                }
                Err(error) => error,
            };
            let refusal = match error.cause {
                LockError::Held(held) => Outcome::held(held),
                LockError::Lost(loss) => loss.into(),
                LockError::NotStarted(failure) => return Outcome::of_bad_argument(failure),
            };
            Outcome::of(("refused", error.resource, refusal))
        })
    }

    fn adopt(
        &self,
        ticket: &Bound<'_, PyString>,
        holder: Text,
        lease: Option<Seconds>,
        renew: Flag,
    ) -> PyResult<Op> {
        // An encoding error would contain the ticket, and so the lock's token.
        let (ticket, engine) = (ticket.to_string_lossy().into_owned(), self.0.clone());
        let mut options = Adoption::default().holder(holder.0).renew(renew.0);
        if let Some(lease) = lease {
            options = options.lease(lease.unsigned());
        }
        self.0.interruptible(move |interrupts| async move {
            match engine.client().adopt_lock_with(&ticket, &options).await {
                Ok(Ok(lock)) => Grant::outcome(engine, Guard::Locks(vec![lock]), true, interrupts),
                Ok(Err(loss)) => loss.into(),
                Err(failure) => Outcome::of_bad_argument(failure),
            }
        })
    }

    /// Returns the exclusive holder. With `known`, a fencing token or 0, waits up to `wait` for another.
    fn watch(&self, name: Text, known: Option<i64>, wait: Seconds) -> PyResult<Op> {
        let engine = self.0.clone();
        let request = proto::WatchLockRequest {
            resource: claimlock_client::internal::resource_name(&name.0),
            known_fencing_token: known.unwrap_or_default(),
            wait: known.map(|_| wait.to_wire()),
            ..Default::default()
        };
        self.0.interruptible(move |_| async move {
            let leader = |it: LockHolder| ("leader", it.holder, it.fencing_token);
            let response = engine
                .client()
                .reporting_outages()
                .watch_lock(request)
                .await;
            response.map_or_else(Outcome::from, |it| Outcome::of(it.holder.map(leader)))
        })
    }

    /// Makes one attempt to renew a claim with an unused token, which reads the store and changes nothing.
    fn probe(&self, scope: Text, key: Text) -> PyResult<Op> {
        let engine = self.0.clone();
        let request = proto::RenewClaimRequest {
            scope: scope.0,
            key: key.0,
            claim_token: claimlock_client::new_token(),
            ..Default::default()
        };
        self.0.interruptible(move |_| async move {
            let response: Result<_, Failure> =
                engine.client().without_retries().renew_claim(request).await;
            response.map_or_else(Outcome::from, |_| Outcome::none())
        })
    }

    fn call(&self, name: &str, request: &[u8], timeout: Option<Seconds>) -> PyResult<Op> {
        raw_call! { self, name, request, timeout,
            "Claim" => claim(ClaimRequest),
            "RenewClaim" => renew_claim(RenewClaimRequest),
            "Complete" => complete(CompleteRequest),
            "Abandon" => abandon(AbandonRequest),
            "AcquireLock" => acquire_lock(AcquireLockRequest),
            "RenewLock" => renew_lock(RenewLockRequest),
            "ReleaseLock" => release_lock(ReleaseLockRequest),
        }
    }

    /// Follows real time, even under freezegun. With `is_interruptible`, closing the client ends it.
    fn sleep(&self, duration: Seconds, is_interruptible: bool) -> PyResult<Op> {
        let sleep = move || async move {
            tokio::time::sleep(duration.unsigned()).await;
            Outcome::none()
        };
        match is_interruptible {
            true => self.0.interruptible(move |_| sleep()),
            false => self.0.call(sleep),
        }
    }

    /// Ends all waits and renewals, and rolls back the undelivered grants.
    fn interrupt(&self) {
        self.0.interrupt();
    }

    /// Waits for the background calls.
    fn finish(&self, limit: Seconds) -> PyResult<Op> {
        self.0.finish(limit.unsigned())
    }

    fn shut_down(&self) -> Op {
        self.0.clone().shut_down()
    }
}
