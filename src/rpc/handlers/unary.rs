//! Claim and lock operations, shared by the unary RPCs and the Pipeline stream.
//!
//! The request and its context are passed by reference. An async function stores an argument that
//! it owns twice, and copying large futures is a significant part of the cost of a call.

use super::{convert, large_claims};
use crate::access::Caller;
use crate::coordinator::{
    CallTime, Coordinator, Grant, GrantName, LedgerHolder, ResponseCapacity, Verdict,
};
use crate::rpc::backlog::Backlog;
use crate::rpc::deadline::{CallerDeadline, TimeLimit};
use crate::rpc::expansion::header_memory;
use crate::rpc::extensions::{RequestContext, RequestMemory, UploadPermit};
use crate::rpc::methods::{Policy, Priority, Quota, waits};
use crate::rpc::middleware::authorization::admit;
use crate::rpc::rotation::{CallRotation, DrainEnding};
use crate::rpc::{pacing, shedding, status};
use claimlock_client::proto::{
    AbandonRequest, AbandonResponse, AcquireLockRequest, AcquireLockResponse, ClaimRequest,
    ClaimResponse, CompleteRequest, CompleteResponse, LossReason, Lost, ReleaseLockRequest,
    ReleaseLockResponse, RenewClaimRequest, RenewClaimResponse, RenewLockRequest,
    RenewLockResponse, TransferLockRequest, TransferLockResponse, WatchLockRequest,
    WatchLockResponse, complete_response, renew_claim_response,
};
use claimlock_domain::failure::Failure;
use claimlock_domain::lock::WatchLock;
use futures_util::FutureExt as _;
use futures_util::future::maybe_done;
use prost::Message as _;
use std::mem::take;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

const MAX_WAIT: Duration = Duration::from_secs(3600);
/// The copies of a smaller Complete are not counted.
const MIN_COUNTED_BYTES: usize = 16 * 1024;

/// Per-request context, independent of whether the request is unary or pipelined.
#[derive(Clone, Debug)]
pub(in crate::rpc) struct CallContext {
    /// Counted from when the request was read.
    pub(super) deadline: Option<CallerDeadline>,
    pub(super) unread_time: Duration,
    /// Cancelled when the request must stop waiting because the server or connection is draining.
    pub(super) drain: CancellationToken,
    /// `None` within a Pipeline stream, which is rotated as a whole.
    pub(super) rotation: Option<CallRotation>,
    pub(super) caller: Caller,
    pub(super) backlog: Arc<Backlog>,
    pub(super) is_sheddable: bool,
    /// Set if the connection has already decided whether to shed the request.
    pub(super) verdict: Option<Verdict>,
    pub(super) memory: RequestMemory,
    pub(super) upload: Option<UploadPermit>,
    /// The response capacity shared by the waiting requests of a Pipeline stream.
    pub(super) capacity: Option<Arc<dyn ResponseCapacity>>,
}

impl CallContext {
    pub(super) fn of<T>(request: &Request<T>) -> Self {
        let context = RequestContext::of(request);
        let memory = request.extensions().get::<RequestMemory>().cloned();
        Self {
            memory: memory.expect("accounting adds its memory limit to every request"),
            upload: request.extensions().get().cloned(),
            deadline: context.deadline,
            unread_time: context.unread_time,
            drain: context.shutdown.drain.clone(),
            rotation: Some(context.rotation.clone()),
            caller: context.caller.clone(),
            backlog: context.backlog.clone(),
            is_sheddable: context.is_sheddable,
            verdict: request.extensions().get().cloned(),
            capacity: None,
        }
    }

    /// `None` if the request is never shed on arrival.
    fn verdict(&self, message: &impl UnaryRequest, coordinator: &Coordinator) -> Option<Verdict> {
        let name = message.new_work().filter(|_| self.is_sheddable)?;
        let deadline = self.deadline?;
        let decide = || shedding::admit(&self.backlog, coordinator, name, deadline);
        Some(self.verdict.clone().unwrap_or_else(decide))
    }

    /// The deadline for starting work or waiting, which counts the time that the request was unread.
    /// Other requests keep their whole timeout: a late result or release is better than none.
    fn work_deadline(&self) -> Option<CallerDeadline> {
        self.deadline.map(|at| at.earlier_by(self.unread_time))
    }

    fn is_too_late_for_work(&self) -> bool {
        self.work_deadline().is_some_and(CallerDeadline::has_passed)
    }

    /// The drain signal of a request's own, if it waits and can be interrupted.
    fn interrupt(&self, wait: Option<prost_types::Duration>) -> Option<CancellationToken> {
        let is_interruptible = self.caller.has_credential() || self.rotation.is_some();
        (waits(wait) && is_interruptible).then(|| self.drain.child_token())
    }

    fn call_time(&self, limit: TimeLimit, interrupt: Option<&CancellationToken>) -> CallTime {
        limit.with_drain(interrupt.unwrap_or(&self.drain).clone())
    }

    /// Runs an operation that may wait. If it is rotated, or its credential expires or is revoked,
    /// the wait ends as in a drain, so a retry with the same token keeps its queue position.
    async fn run_interruptible<T>(
        &self,
        interrupt: Option<CancellationToken>,
        mut pending: Pin<&mut impl Future<Output = Result<T, Failure>>>,
    ) -> Result<T, Failure> {
        let Some(drain) = interrupt else {
            return pending.await;
        };
        let interrupted = Box::pin(async {
            match &self.rotation {
                Some(rotation) => tokio::select! {
                    () = rotation.due() => {}
                    () = self.caller.ended() => {}
                },
                None => self.caller.ended().await,
            }
        });
        let result = tokio::select! {
            biased;
            result = &mut pending => result,
            () = interrupted => {
                drain.cancel();
                pending.await
            }
        };
        match result {
            Err(Failure::Draining) => self.caller.check_valid().and(Err(Failure::Draining)),
            result => result,
        }
    }

    /// Rejects new work after an overload. A waiter's earlier attempts may have had an effect.
    async fn shed(&self, failure: Failure, wait: Option<prost_types::Duration>) -> Status {
        pacing::rejection(self.work_deadline()).await;
        match failure.is_in_doubt() || waits(wait) {
            true => status::from_failure(failure),
            false => status::not_executed(&status::from_failure(failure)),
        }
    }

    /// Runs `call` once there is memory for the copies of a response on its way to the store. An
    /// outage ends the calls that had to wait, which would otherwise time out one after another.
    async fn with_copies<T>(
        &self,
        bytes: usize,
        coordinator: &Coordinator,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let mut permit = pin!(maybe_done(self.memory.reserve_copies(bytes)));
        let must_wait = permit.as_mut().now_or_never().is_none();
        let run = async {
            let waited = tokio::time::timeout_at(self.limit(MAX_WAIT).at.into(), permit.as_mut());
            waited.await.map_err(|_| status::deadline_exceeded())?;
            call.await
        };
        let mut run = pin!(run);
        let failure = tokio::select! {
            biased;
            failure = coordinator.claims_outage() => failure,
            result = &mut run => return result,
        };
        if must_wait {
            return Err(status::from_failure(failure));
        }
        // Lets the requests that wait to be read fail too.
        drop(self.upload.as_ref().and_then(UploadPermit::take));
        run.await
    }

    fn limit(&self, timeout: Duration) -> TimeLimit {
        TimeLimit::within(self.deadline, timeout)
    }

    /// The time limit of a request that may wait. An invalid `wait` is rejected later, in parsing.
    fn limit_with_wait(&self, timeout: Duration, wait: Option<prost_types::Duration>) -> TimeLimit {
        let wait = wait.and_then(|wait| convert::duration(wait).ok());
        let wait = wait.unwrap_or_default().min(MAX_WAIT);
        // After a wait times out, leaving the queue and the final attempt each get a full timeout.
        let calls = if wait.is_zero() { 1 } else { 2 };
        TimeLimit::within(self.work_deadline(), timeout * calls + wait)
    }
}

/// A response and its grant, if any. The grant is rolled back unless the response is delivered.
pub(super) type UnaryResult<T> = Result<(T, Option<Grant>), Status>;

/// A request with exactly one response.
pub(in crate::rpc) trait UnaryRequest: Policy + Send + 'static {
    type Response: prost::Message + 'static;

    /// What the request would be granted, if it may be shed.
    fn new_work(&self) -> Option<GrantName<'_>> {
        None
    }

    /// Takes and parses the request, calls the coordinator and maps the result.
    fn execute(
        &mut self,
        coordinator: &Coordinator,
        context: &CallContext,
    ) -> impl Future<Output = UnaryResult<Self::Response>> + Send;
}

/// Authorizes the request, checks its tenant's quota and load, and executes it.
pub(super) async fn handle<M: UnaryRequest>(
    message: &mut M,
    coordinator: &Coordinator,
    context: &CallContext,
) -> UnaryResult<M::Response> {
    let quota_guard =
        admit(&context.caller, coordinator.quotas(), message).map_err(status::from_failure)?;
    let admitted = match context.verdict(message, coordinator) {
        None => None,
        Some(Verdict::Run(call)) => Some(call),
        Some(Verdict::Reject) => return Err(status::shed()),
        Some(Verdict::RejectAfter(delay)) => {
            drop(quota_guard);
            let _ = tokio::time::timeout(delay, context.drain.cancelled()).await;
            return Err(status::shed());
        }
    };
    let starts_work = matches!(message.quota(), Quota::Work { .. });
    let result = if starts_work && context.is_too_late_for_work() {
        // hyper sees a reset only while the call is pending. Otherwise a flood of resets with short
        // timeouts would escape the rate limit.
        tokio::task::yield_now().await;
        Err(status::deadline_exceeded())
    } else {
        match message.execute(coordinator, context).await {
            // The caller's cancellation may be unread. Dropping the grant rolls it back.
            Ok((_, Some(_))) if context.is_too_late_for_work() => Err(status::deadline_exceeded()),
            result => result,
        }
    };
    if let Some(call) = admitted {
        call.finish(result.is_ok());
    }
    result.inspect(|_| pacing::record_served())
}

fn without_grant<T>(limit: TimeLimit, result: Result<T, Failure>) -> UnaryResult<T> {
    Ok((limit.map_failure(result)?, None))
}

impl UnaryRequest for ClaimRequest {
    type Response = ClaimResponse;

    fn new_work(&self) -> Option<GrantName<'_>> {
        (!waits(self.wait)).then_some([&self.tenant, &self.key, &self.claim_token])
    }

    async fn execute(
        &mut self,
        coordinator: &Coordinator,
        context: &CallContext,
    ) -> UnaryResult<ClaimResponse> {
        let (wait, limits) = (self.wait, coordinator.limits());
        let claim = match large_claims::large_body_bytes(self) {
            Some(bytes) => {
                let memory = context.memory.clone().reserve(bytes, Priority::Normal);
                let memory = memory.ok_or_else(status::overloaded)?;
                let parse = large_claims::parse(take(self), limits, memory, context.deadline);
                Box::pin(parse).await
            }
            None => convert::claims::claim(take(self), limits),
        };
        // The body has been freed, and the claim may now wait for a long time.
        drop(context.upload.as_ref().and_then(UploadPermit::take));
        // The store timeout starts after parsing, which may have had to wait for a thread.
        let limit = context.limit_with_wait(coordinator.call_timeout(), wait);
        let claim = Arc::new(limit.map_failure(claim)?);
        let interrupt = context.interrupt(wait);
        let time = context.call_time(limit, interrupt.as_ref());
        let pending = pin!(coordinator.claim(claim.clone(), time, context.capacity.clone()));
        let result = context.run_interruptible(interrupt, pending).await;
        let (outcome, grant) = match result {
            Err(failure) if failure.is_overload() => {
                return Err(Box::pin(context.shed(failure, wait)).await);
            }
            result => limit.map_failure(result)?,
        };
        Ok((convert::claims::claim_response(&claim, outcome), grant))
    }
}

impl UnaryRequest for RenewClaimRequest {
    type Response = RenewClaimResponse;

    async fn execute(
        &mut self,
        coordinator: &Coordinator,
        context: &CallContext,
    ) -> UnaryResult<RenewClaimResponse> {
        let limit = context.limit(coordinator.call_timeout());
        let renewal = limit.map_failure(convert::claims::renew_claim(take(self)))?;
        let holder = coordinator.ledger_holder(&renewal.id, &renewal.token);
        let outcome = limit.map_failure(coordinator.renew_claim(renewal, limit.at).await)?;
        let mut response = convert::claims::renew_response(outcome);
        if let Some(renew_claim_response::Outcome::Lost(lost)) = &mut response.outcome {
            limit.map_failure(mark_own_completion(lost, holder, limit.at).await)?;
        }
        without_grant(limit, Ok(response))
    }
}

impl UnaryRequest for CompleteRequest {
    type Response = CompleteResponse;

    async fn execute(
        &mut self,
        coordinator: &Coordinator,
        context: &CallContext,
    ) -> UnaryResult<CompleteResponse> {
        let size = self.encoded_len();
        // A Pipeline's flow control already limits the encoded size.
        let encoded = context.rotation.as_ref().map_or(0, |_| size);
        let bytes = encoded + header_memory(self.response.as_ref());
        let memory = context.memory.clone().reserve(bytes, Priority::High);
        let _memory = memory.ok_or_else(status::overloaded)?;
        if size < MIN_COUNTED_BYTES {
            return complete(self, coordinator, context).await;
        }
        Box::pin(context.with_copies(size, coordinator, complete(self, coordinator, context))).await
    }
}

async fn complete(
    request: &mut CompleteRequest,
    coordinator: &Coordinator,
    context: &CallContext,
) -> UnaryResult<CompleteResponse> {
    let limit = context.limit(coordinator.call_timeout());
    let completion = limit.map_failure(convert::claims::complete(
        take(request),
        coordinator.limits(),
    ))?;
    let holder = coordinator.ledger_holder(&completion.id, &completion.token);
    let outcome = limit.map_failure(coordinator.complete(completion, limit.at).await)?;
    let mut response = convert::claims::complete_response(outcome);
    if let Some(complete_response::Outcome::Lost(lost)) = &mut response.outcome {
        limit.map_failure(mark_own_completion(lost, holder, limit.at).await)?;
    }
    without_grant(limit, Ok(response))
}

async fn mark_own_completion(
    lost: &mut Lost,
    holder: Option<LedgerHolder>,
    limit: Instant,
) -> Result<(), Failure> {
    if let Some(holder) = holder.filter(|_| lost.reason() == LossReason::Completed) {
        lost.completed_by_holder = holder.has_completed(limit).await?.then_some(true);
    }
    Ok(())
}

impl UnaryRequest for AbandonRequest {
    type Response = AbandonResponse;

    async fn execute(
        &mut self,
        coordinator: &Coordinator,
        context: &CallContext,
    ) -> UnaryResult<AbandonResponse> {
        let limit = context.limit(coordinator.call_timeout());
        let abandonment = limit.map_failure(convert::claims::abandon(take(self)))?;
        let result = coordinator.abandon(abandonment, limit.at).await;
        without_grant(limit, result.map(convert::claims::abandon_response))
    }
}

impl UnaryRequest for AcquireLockRequest {
    type Response = AcquireLockResponse;

    fn new_work(&self) -> Option<GrantName<'_>> {
        (!waits(self.wait)).then_some([&self.tenant, &self.resource, &self.lock_token])
    }

    async fn execute(
        &mut self,
        coordinator: &Coordinator,
        context: &CallContext,
    ) -> UnaryResult<AcquireLockResponse> {
        let wait = self.wait;
        let limit = context.limit_with_wait(coordinator.lock_timeout(), wait);
        let interrupt = context.interrupt(wait);
        let time = context.call_time(limit, interrupt.as_ref());
        let acquisition = convert::locks::acquire(take(self), coordinator.limits());
        let acquisition = limit.map_failure(acquisition)?;
        let tenant = acquisition.id.tenant.as_str().to_owned();
        let pending = pin!(coordinator.acquire_lock(acquisition, time));
        let result = context.run_interruptible(interrupt, pending).await;
        let (outcome, grant) = match result {
            Err(failure) if failure.is_overload() => {
                return Err(Box::pin(context.shed(failure, wait)).await);
            }
            result => limit.map_failure(result)?,
        };
        Ok((convert::locks::acquire_response(tenant, outcome), grant))
    }
}

impl UnaryRequest for RenewLockRequest {
    type Response = RenewLockResponse;

    async fn execute(
        &mut self,
        coordinator: &Coordinator,
        context: &CallContext,
    ) -> UnaryResult<RenewLockResponse> {
        let limit = context.limit(coordinator.lock_timeout());
        let renewal = limit.map_failure(convert::locks::renew(take(self)))?;
        let result = coordinator.renew_lock(renewal, limit.at).await;
        without_grant(limit, result.map(convert::locks::renew_response))
    }
}

impl UnaryRequest for ReleaseLockRequest {
    type Response = ReleaseLockResponse;

    async fn execute(
        &mut self,
        coordinator: &Coordinator,
        context: &CallContext,
    ) -> UnaryResult<ReleaseLockResponse> {
        let limit = context.limit(coordinator.lock_timeout());
        let release = limit.map_failure(convert::locks::release(take(self)))?;
        let result = coordinator.release_lock(release, limit.at).await;
        without_grant(limit, result.map(convert::locks::release_response))
    }
}

impl UnaryRequest for TransferLockRequest {
    type Response = TransferLockResponse;

    async fn execute(
        &mut self,
        coordinator: &Coordinator,
        context: &CallContext,
    ) -> UnaryResult<TransferLockResponse> {
        let (limit, is_rollback) = (context.limit(coordinator.lock_timeout()), self.roll_back);
        let transfer = limit.map_failure(convert::locks::transfer(take(self)))?;
        if is_rollback {
            let result = coordinator.roll_back_transfer(&transfer, limit.at).await;
            return without_grant(limit, result.map(|()| convert::locks::rolled_back()));
        }
        let tenant = transfer.id.tenant.as_str().to_owned();
        let result = coordinator.transfer_lock(transfer, context.call_time(limit, None));
        let (outcome, grant) = limit.map_failure(result.await)?;
        Ok((convert::locks::transfer_response(tenant, outcome), grant))
    }
}

impl UnaryRequest for WatchLockRequest {
    type Response = WatchLockResponse;

    async fn execute(
        &mut self,
        coordinator: &Coordinator,
        context: &CallContext,
    ) -> UnaryResult<WatchLockResponse> {
        let limit = context.limit_with_wait(coordinator.lock_timeout(), self.wait);
        let interrupt = context.interrupt(self.wait);
        let time = context.call_time(limit, interrupt.as_ref());
        let watch = limit.map_failure(convert::locks::watch(take(self), coordinator.limits()))?;
        let current = WatchLock {
            id: watch.id.clone(),
            wait: Duration::ZERO,
            ..watch
        };
        let pending = pin!(coordinator.watch_lock(watch, time.clone()));
        let mut result = context.run_interruptible(interrupt, pending).await;
        // During a shutdown, the client would repeat the watch without a pause.
        let ending = context.rotation.as_ref().map(|rotation| rotation.ending);
        let ends_ok = ending == Some(DrainEnding::Ok) && !context.drain.is_cancelled();
        if ends_ok && matches!(result, Err(Failure::Draining)) {
            let limit = limit.at.min(Instant::now() + coordinator.lock_timeout());
            result = Box::pin(coordinator.watch_lock(current, CallTime { limit, ..time })).await;
        }
        let holder = limit.map_failure(result)?;
        let holder = holder.map(convert::locks::to_holder);
        Ok((WatchLockResponse { holder }, None))
    }
}
