//! The calls that have one answer, whichever way they come in: each is parsed, asked and mapped here, and nowhere else.

use super::convert;
use crate::access::Caller;
use crate::coordinator::{Begins, Coordinator, Grant, Listener};
use crate::domain::failure::Failure;
use crate::rpc::deadline::{CallerDeadline, TimeLimit};
use crate::rpc::extensions::Arrived;
use crate::rpc::middleware::authorization::{OfTenant, admit};
use crate::rpc::proto::{
    AbandonRequest, AbandonResponse, AcquireLockRequest, AcquireLockResponse, ClaimRequest,
    ClaimResponse, CompleteRequest, CompleteResponse, ReleaseLockRequest, ReleaseLockResponse,
    RenewClaimRequest, RenewClaimResponse, RenewLockRequest, RenewLockResponse,
};
use crate::rpc::status;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

/// No call waits for longer.
const LONGEST_WAIT: Duration = Duration::from_secs(3600);

/// How a call came in.
#[derive(Clone, Debug)]
pub(super) struct Terms {
    /// When its caller stops listening, if it said so.
    pub(super) deadline: Option<CallerDeadline>,
    /// Cancelled when it has to stop waiting because the service, or its connection, is about to end.
    pub(super) drain: CancellationToken,
    /// Who asks.
    pub(super) caller: Caller,
    /// Who is told of it, where many calls that wait have one.
    pub(super) listener: Option<Arc<dyn Listener>>,
}

impl Terms {
    pub(super) fn of<T>(request: &Request<T>) -> Self {
        let arrived = Arrived::of(request);
        Self {
            deadline: arrived.deadline,
            drain: arrived.ending.drain.clone(),
            caller: arrived.caller.clone(),
            listener: None,
        }
    }

    /// Asks for what may be waited for. Once its caller's credential is good no longer that ends as at a drain, which leaves the
    /// place in the queue to whoever comes back with the same token and another credential.
    async fn ask<T, F>(
        self,
        waits: bool,
        ask: impl FnOnce(CancellationToken) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        if !waits || !self.caller.has_credential() {
            return ask(self.drain).await;
        }
        let drain = self.drain.child_token();
        let mut asked = Box::pin(ask(drain.clone()));
        let result = tokio::select! {
            biased;
            result = &mut asked => result,
            () = self.caller.ended() => {
                drain.cancel();
                asked.await
            }
        };
        match result {
            Err(Failure::Draining) => self.caller.is_good().and(Err(Failure::Draining)),
            result => result,
        }
    }

    fn limit(&self, timeout: Duration) -> TimeLimit {
        TimeLimit::within(self.deadline, timeout)
    }

    /// That of a call that may wait; one that asks for nonsense is refused soon anyway.
    fn limit_with_wait(&self, timeout: Duration, wait: Option<prost_types::Duration>) -> TimeLimit {
        let wait = wait.and_then(|wait| convert::duration(wait).ok());
        let wait = wait.unwrap_or_default().min(LONGEST_WAIT);
        // Whoever waited in vain leaves the queue and then tries a last time: each may take as long as a call.
        let calls = if wait.is_zero() { 1 } else { 2 };
        TimeLimit::within(self.deadline, timeout * calls + wait)
    }
}

/// An answer, and the grant that stands once its caller has heard of it.
pub(super) type Answered<T> = Result<(T, Option<Grant>), Status>;

/// A call that has one answer.
pub(super) trait Ask: OfTenant + Send + 'static {
    /// Its answer.
    type Answer: prost::Message + 'static;

    /// What it begins, which is what quotas are for. What finishes work that somebody has got begins nothing.
    fn begins(&self) -> Option<Begins> {
        None
    }

    /// Parses, asks and maps.
    fn ask(
        self,
        coordinator: &Coordinator,
        terms: Terms,
    ) -> impl Future<Output = Answered<Self::Answer>> + Send;
}

/// Asks it if its caller may, and its tenant has room for it.
pub(super) async fn answer<M: Ask>(
    mut message: M,
    coordinator: &Coordinator,
    terms: Terms,
) -> Answered<M::Answer> {
    admit(&terms.caller, &mut message).map_err(status::from_failure)?;
    let _counted = match message.begins() {
        Some(begins) => {
            let (_, tenant) = message.takes();
            let entered = coordinator.quotas().enter(tenant, begins);
            entered.map_err(status::from_failure)?
        }
        None => None,
    };
    message.ask(coordinator, terms).await
}

/// Whether a call may wait that has this field.
pub(super) fn waits(wait: Option<prost_types::Duration>) -> bool {
    wait.is_some_and(|wait| wait.seconds > 0 || wait.nanos > 0)
}

/// An answer that grants nothing.
fn plain<T>(limit: TimeLimit, result: Result<T, Failure>) -> Answered<T> {
    Ok((limit.tell(result)?, None))
}

impl Ask for ClaimRequest {
    type Answer = ClaimResponse;

    fn begins(&self) -> Option<Begins> {
        Some(Begins::Work {
            waits: waits(self.wait),
        })
    }

    async fn ask(self, coordinator: &Coordinator, terms: Terms) -> Answered<ClaimResponse> {
        let limit = terms.limit_with_wait(coordinator.call_timeout(), self.wait);
        let waits = waits(self.wait);
        let claim = convert::claims::claim(self, coordinator.limits());
        let listener = terms.listener.clone();
        let asked = terms.ask(waits, |drain| async move {
            let time = limit.with(drain);
            coordinator.claim(claim?, time, listener).await
        });
        let (outcome, grant) = limit.tell(asked.await)?;
        Ok((convert::claims::claim_response(outcome), grant))
    }
}

impl Ask for RenewClaimRequest {
    type Answer = RenewClaimResponse;

    async fn ask(self, coordinator: &Coordinator, terms: Terms) -> Answered<RenewClaimResponse> {
        let limit = terms.limit(coordinator.call_timeout());
        let renewal = convert::claims::renew_claim(self);
        let result = async { coordinator.renew_claim(renewal?, limit.at).await };
        plain(limit, result.await.map(convert::claims::renew_response))
    }
}

impl Ask for CompleteRequest {
    type Answer = CompleteResponse;

    async fn ask(self, coordinator: &Coordinator, terms: Terms) -> Answered<CompleteResponse> {
        let limit = terms.limit(coordinator.call_timeout());
        let completion = convert::claims::complete(self, coordinator.limits());
        let result = async { coordinator.complete(completion?, limit.at).await };
        plain(limit, result.await.map(convert::claims::complete_response))
    }
}

impl Ask for AbandonRequest {
    type Answer = AbandonResponse;

    async fn ask(self, coordinator: &Coordinator, terms: Terms) -> Answered<AbandonResponse> {
        let limit = terms.limit(coordinator.call_timeout());
        let abandonment = convert::claims::abandon(self);
        let result = async { coordinator.abandon(abandonment?, limit.at).await };
        plain(limit, result.await.map(convert::claims::abandon_response))
    }
}

impl Ask for AcquireLockRequest {
    type Answer = AcquireLockResponse;

    fn begins(&self) -> Option<Begins> {
        Some(Begins::Work {
            waits: waits(self.wait),
        })
    }

    async fn ask(self, coordinator: &Coordinator, terms: Terms) -> Answered<AcquireLockResponse> {
        let limit = terms.limit_with_wait(coordinator.lock_timeout(), self.wait);
        let waits = waits(self.wait);
        let acquisition = convert::locks::acquire(self, coordinator.limits());
        let asked = terms.ask(waits, |drain| async move {
            coordinator
                .acquire_lock(acquisition?, limit.with(drain))
                .await
        });
        let (outcome, grant) = limit.tell(asked.await)?;
        Ok((convert::locks::acquire_response(outcome), grant))
    }
}

impl Ask for RenewLockRequest {
    type Answer = RenewLockResponse;

    async fn ask(self, coordinator: &Coordinator, terms: Terms) -> Answered<RenewLockResponse> {
        let limit = terms.limit(coordinator.lock_timeout());
        let renewal = convert::locks::renew(self);
        let result = async { coordinator.renew_lock(renewal?, limit.at).await };
        plain(limit, result.await.map(convert::locks::renew_response))
    }
}

impl Ask for ReleaseLockRequest {
    type Answer = ReleaseLockResponse;

    async fn ask(self, coordinator: &Coordinator, terms: Terms) -> Answered<ReleaseLockResponse> {
        let limit = terms.limit(coordinator.lock_timeout());
        let release = convert::locks::release(self);
        let result = async { coordinator.release_lock(release?, limit.at).await };
        plain(limit, result.await.map(convert::locks::release_response))
    }
}
