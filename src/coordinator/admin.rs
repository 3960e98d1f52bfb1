//! Admin operations. Every change writes an audit line (who, what, why, before and after), so
//! changes run to completion even if the client disconnects.

use super::Coordinator;
use super::claim_store::ClaimStore;
use super::cleanup::Cleanups;
use crate::store::LockStore;
use claimlock_common::trace;
use claimlock_common::trace::TraceId;
use claimlock_domain::audit;
use claimlock_domain::claim::{ClaimInfo, EndClaim, ListClaims, ResolveClaim, Resolved};
use claimlock_domain::failure::Failure;
use claimlock_domain::lock::{ForceReleaseLock, ForceReleased, ListLocks, LockInfo, WaiterInfo};
use claimlock_domain::name::{ClaimId, LockId};
use claimlock_domain::page::Page;
use claimlock_domain::uncertain::{Action, Change, Condition, Inspected};
use std::collections::HashMap;
use std::time::Instant;

/// The operator's identity, as reported by the transport.
#[derive(Clone, Debug)]
pub(crate) struct Operator(pub String);

impl Coordinator {
    /// Returns the claim, if it exists.
    pub(crate) async fn get_claim(
        &self,
        id: ClaimId,
        limit: Instant,
    ) -> Result<Option<ClaimInfo>, Failure> {
        self.claims.get_claim(&id, limit).await
    }

    /// Returns a page of claims.
    pub(crate) async fn list_claims(
        &self,
        list: ListClaims,
        limit: Instant,
    ) -> Result<Page<ClaimInfo>, Failure> {
        self.claims.list_claims(&list, limit).await
    }

    /// Returns the claim with its etag. Its checkpoint is returned only to a named `reader`.
    pub(crate) async fn inspect_claim(
        &self,
        id: ClaimId,
        reader: Option<Operator>,
        limit: Instant,
    ) -> Result<Option<Inspected>, Failure> {
        let suffix = self.claims.etag_suffix(limit).await;
        let mut claim = self
            .claims
            .inspect_claim(&id, reader.is_some(), limit)
            .await?;
        if let Some(claim) = &mut claim {
            claim.etag += &suffix;
        }
        if let Some((reader, claim)) = reader.zip(claim.as_ref())
            && !claim.checkpoint.is_empty()
        {
            tracing::info!(
                target: audit::TARGET,
                who = reader.0,
                what = "read_checkpoint",
                tenant = id.tenant.as_str(),
                scope = id.scope.as_str(),
                key = id.key.as_str(),
                fencing_token = claim.info.fencing_token,
                trace_id = trace::current_id(),
                span_id = trace::current_span_id(),
                "an operator read a checkpoint"
            );
        }
        Ok(claim)
    }

    /// Returns a page of uncertain claims. With `scan`, the index is not used.
    pub(crate) async fn list_uncertain_claims(
        &self,
        list: ListClaims,
        scan: bool,
        limit: Instant,
    ) -> Result<Page<Inspected>, Failure> {
        self.claims.list_uncertain(&list, scan, limit).await
    }

    /// Applies an operator's resolution to a claim.
    pub(crate) async fn resolve_claim(
        &self,
        operator: Operator,
        request: ResolveClaim,
        limit: Instant,
    ) -> Result<Resolved, Failure> {
        self.change_claim(operator, request.into(), limit).await
    }

    pub(crate) async fn change_claim(
        &self,
        operator: Operator,
        request: Change,
        limit: Instant,
    ) -> Result<Resolved, Failure> {
        let (claims, cleanups) = (self.claims.clone(), self.cleanups.clone());
        let resolving = resolve_claim(claims, cleanups, operator, request, limit);
        self.cleanups.run_to_completion(resolving).await
    }

    /// Ends a running claim.
    pub(crate) async fn end_claim(
        &self,
        operator: Operator,
        request: EndClaim,
        limit: Instant,
    ) -> Result<Resolved, Failure> {
        let ending = end_claim(self.claims.clone(), operator, request, limit);
        self.cleanups.run_to_completion(ending).await
    }

    /// Returns the lock and its holders' trace IDs by fencing token, unless it is free.
    pub(crate) async fn get_lock(
        &self,
        id: LockId,
        limit: Instant,
    ) -> Result<Option<(LockInfo, HashMap<i64, TraceId>)>, Failure> {
        // The most that `get_lock` lists.
        const HOLDERS: u32 = 1000;
        let (lock, holders) = tokio::try_join!(
            self.locks.get_lock(&id, limit),
            self.locks.traced_holders(&id, HOLDERS, limit),
        )?;
        let traces = holders.into_iter();
        let traces = traces.filter_map(|(token, it)| Some((token, it.origin.trace_id()?)));
        Ok(lock.map(|lock| (lock, traces.collect())))
    }

    /// Returns the front of a lock's queue.
    pub(crate) async fn list_waiters(
        &self,
        id: LockId,
        limit: Instant,
    ) -> Result<Vec<WaiterInfo>, Failure> {
        self.locks.list_waiters(&id, limit).await
    }

    /// Returns a page of taken locks.
    pub(crate) async fn list_locks(
        &self,
        list: ListLocks,
        limit: Instant,
    ) -> Result<Page<LockInfo>, Failure> {
        self.locks.list_locks(&list, limit).await
    }

    /// Force-releases a lock.
    pub(crate) async fn force_release_lock(
        &self,
        operator: Operator,
        request: ForceReleaseLock,
        limit: Instant,
    ) -> Result<ForceReleased, Failure> {
        let releasing = force_release_lock(self.locks.clone(), operator, request, limit);
        self.cleanups.run_to_completion(releasing).await
    }
}

async fn resolve_claim(
    claims: ClaimStore,
    cleanups: Cleanups,
    operator: Operator,
    request: Change,
    limit: Instant,
) -> Result<Resolved, Failure> {
    let result = claims.resolve_claim(&request, limit).await;
    let result = result.map(|(resolved, unmirrored)| {
        if let Some((record, before)) = unmirrored.zip(resolved.before.as_ref()) {
            cleanups.invalidate_later(request.id.clone(), record, before.retention_left);
        }
        resolved
    });
    let (done, message) = match &result {
        Ok(Resolved { resolved: true, .. }) if matches!(request.action, Action::Extend(_)) => {
            ("yes", "an operator extended an uncertain claim")
        }
        Ok(Resolved { resolved: true, .. }) => ("yes", "an operator settled a claim"),
        Ok(_) => (
            "no",
            "an operator tried to settle a claim, which was left as it is",
        ),
        Err(_) => (
            "unknown",
            "an operator tried to settle a claim, and nobody knows what came of it",
        ),
    };
    let outcome = result.as_ref().ok();
    let (fencing_token, etag) = match &request.condition {
        Condition::FencingToken(token) => (Some(*token), None),
        Condition::Etag(etag) => {
            let before = outcome.and_then(|resolved| resolved.before.as_ref());
            (before.map(|claim| claim.fencing_token), Some(etag))
        }
    };
    let extension = request
        .retention()
        .filter(|_| matches!(request.action, Action::Extend(_)));
    tracing::info!(
        target: audit::TARGET,
        who = operator.0,
        what = "resolve_claim",
        resolution = request.name(),
        extend_seconds = extension.map(|retention| retention.millis().get() / 1000),
        tenant = request.id.tenant.as_str(),
        scope = request.id.scope.as_str(),
        key = request.id.key.as_str(),
        fencing_token,
        etag,
        why = request.reason.as_str(),
        done,
        before = outcome.map(|resolved| audit::claim(resolved.before.as_ref())),
        after = outcome.map(|resolved| audit::claim(resolved.after.as_ref())),
        trace_id = trace::current_id(),
        span_id = trace::current_span_id(),
        "{message}"
    );
    result
}

async fn end_claim(
    claims: ClaimStore,
    operator: Operator,
    request: EndClaim,
    limit: Instant,
) -> Result<Resolved, Failure> {
    let result = claims.end_claim(&request, limit).await;
    let (done, message) = match &result {
        Ok(Resolved { resolved: true, .. }) => ("yes", "an operator ended a claim"),
        Ok(_) => ("no", "an operator tried to end a grant that is not running"),
        Err(_) => (
            "unknown",
            "an operator tried to end a claim, and the result is unknown",
        ),
    };
    let outcome = result.as_ref().ok();
    tracing::info!(
        target: audit::TARGET,
        who = operator.0,
        what = "end_claim",
        tenant = request.id.tenant.as_str(),
        scope = request.id.scope.as_str(),
        key = request.id.key.as_str(),
        fencing_token = request.fencing_token,
        why = request.reason.as_str(),
        done,
        before = outcome.map(|ended| audit::claim(ended.before.as_ref())),
        after = outcome.map(|ended| audit::claim(ended.after.as_ref())),
        trace_id = trace::current_id(),
        span_id = trace::current_span_id(),
        "{message}"
    );
    result
}

async fn force_release_lock(
    locks: LockStore,
    operator: Operator,
    request: ForceReleaseLock,
    limit: Instant,
) -> Result<ForceReleased, Failure> {
    let result = locks.force_release_lock(&request, limit).await;
    let (done, message) = match &result {
        Ok(released) if !released.ended.is_empty() => ("yes", "an operator took a lock away"),
        Ok(_) => (
            "no",
            "an operator tried to take a lock away, and there was no such holder",
        ),
        Err(_) => (
            "unknown",
            "an operator tried to take a lock away, and nobody knows what came of it",
        ),
    };
    let outcome = result.as_ref().ok();
    tracing::info!(
        target: audit::TARGET,
        who = operator.0,
        what = "force_release_lock",
        tenant = request.id.tenant.as_str(),
        resource = request.id.resource.as_str(),
        fencing_token = request.fencing_token,
        why = request.reason.as_str(),
        done,
        before = outcome.map(|released| audit::holders(&released.ended)),
        after = outcome.map(|released| format!("released_holders={}", released.released_holders)),
        trace_id = trace::current_id(),
        span_id = trace::current_span_id(),
        "{message}"
    );
    result
}
