//! Rejects the transaction of a stale lock holder.

use super::executor::{SCHEMA_VERSION, classify, millis, millis_or};
use super::{EffectError, Executor};
use crate::LeaseHandle;
use crate::pending_grant::DEFAULT_LEASE;
use crate::proto::LockMode;
use crate::{Client, Failure, HeldLock, LeadError, Lock, LockGroup};
use serde_json::json;

impl HeldLock {
    /// Aborts `transaction` if this holder is stale, and otherwise blocks later holders' fences
    /// until it ends. Call it first in every transaction that the lock protects.
    ///
    /// # Errors
    ///
    /// Fails with [`EffectError::Lost`] if the lease may have expired or a later holder has fenced,
    /// and with SQLSTATE 55P03 after waiting 1 s for another fenced transaction. The lock must be
    /// exclusive, and the transaction open.
    pub async fn fence(&self, transaction: &impl Executor) -> Result<(), EffectError> {
        fence(transaction, &[Holder::new(self)]).await
    }
}

impl LockGroup {
    /// Like [`HeldLock::fence`], for every lock of the group.
    ///
    /// # Errors
    ///
    /// See [`HeldLock::fence`].
    pub async fn fence(&self, transaction: &impl Executor) -> Result<(), EffectError> {
        let holders = Vec::from_iter(self.locks.iter().map(Holder::new));
        fence(transaction, &holders).await
    }
}

impl Client {
    /// Like [`Client::lead_with`], but `work` receives a [`Leadership`], which can fence.
    ///
    /// # Errors
    ///
    /// See [`Client::campaign`].
    pub async fn lead_fenced<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        lock: &Lock,
        mut work: impl FnMut(Leadership) -> F,
        on_error: impl FnMut(LeadError<E>),
    ) -> Result<T, Failure> {
        let work = move |held: &HeldLock| work(Leadership(Holder::new(held)));
        self.lead_terms(lock, work, on_error).await
    }
}

/// One term of [`Client::lead_fenced`]. Keeping it does not extend the term.
#[derive(Clone, Debug)]
pub struct Leadership(Holder);

impl Leadership {
    /// The term, a fencing token.
    #[must_use]
    pub fn term(&self) -> i64 {
        self.0.token
    }

    /// Like [`HeldLock::fence`], for this term.
    ///
    /// # Errors
    ///
    /// See [`HeldLock::fence`].
    pub async fn fence(&self, transaction: &impl Executor) -> Result<(), EffectError> {
        fence(transaction, std::slice::from_ref(&self.0)).await
    }
}

#[derive(Clone, Debug)]
struct Holder {
    tenant: String,
    resource: String,
    token: i64,
    mode: LockMode,
    lease_ms: u64,
    idle_timeout_ms: Option<u64>,
    lease: LeaseHandle,
}

impl Holder {
    fn new(lock: &HeldLock) -> Self {
        let renewer = lock.renewer.as_ref();
        Self {
            tenant: lock.granted.tenant().to_owned(),
            resource: lock.resource().to_owned(),
            token: lock.fencing_token(),
            mode: lock.message.mode(),
            lease_ms: millis_or(lock.message.lease, DEFAULT_LEASE),
            idle_timeout_ms: lock.fence_idle_timeout.map(millis),
            lease: renewer.expect("set until the lock is consumed").view(),
        }
    }
}

async fn fence(transaction: &impl Executor, holders: &[Holder]) -> Result<(), EffectError> {
    for holder in holders {
        if holder.mode == LockMode::Shared {
            let message = format!(
                "fence needs an exclusive lock, but {:?} is shared",
                holder.resource
            );
            return Err(EffectError::Usage(message));
        }
        if holder.tenant.is_empty() {
            let message = "the server sent no tenant for this lock";
            return Err(EffectError::Usage(message.to_owned()));
        }
    }
    // This fails outside a transaction, but would not inside a function.
    let statement = "LOCK TABLE claimlock_fences IN ROW EXCLUSIVE MODE";
    transaction
        .query_text(statement, &[])
        .await
        .map_err(classify)?;
    for holder in holders {
        // A known loss is sent too, so that the transaction aborts even if the error is ignored.
        let loss = holders.iter().find_map(|holder| holder.lease.ended());
        let arguments = json!({
            "version": SCHEMA_VERSION,
            "tenant": holder.tenant,
            "resource": holder.resource,
            "token": holder.token,
            "is_held": loss.is_none(),
            "lease_ms": holder.lease_ms,
            "idle_timeout_ms": holder.idle_timeout_ms,
        })
        .to_string();
        let result = transaction
            .query_text("SELECT claimlock_fence($1)", &[&arguments])
            .await;
        result.map_err(|error| loss.map_or_else(|| classify(error), EffectError::Lost))?;
    }
    Ok(())
}
