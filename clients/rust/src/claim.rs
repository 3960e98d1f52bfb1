//! The guard that holds a claim.

mod begin;
mod settle;

pub use begin::Attempt;

use crate::effects::EffectError;
use crate::effects::progress::{Progress, Unresolved};
use crate::failure::Failure;
use crate::internal::ids;
use crate::keep_alive::{EndOnClose, StreamLease};
use crate::lease::{LeaseHandle, LeaseTerms, OnExpiry, RenewalHandle};
use crate::lease_events::{Loss, Renewal};
use crate::pending_grant::DEFAULT_LEASE;
use crate::proto;
use crate::proto::lease_ref::Kind;
#[cfg(doc)]
use crate::request::Effect;
use crate::{Client, time};
use settle::FinalRequest;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

const TENANT_REQUIRED: &str = "downstream_key depends on the tenant, which is not configured; to keep \
    its values, set `allow_empty_tenant: true` in Settings, or set CLAIMLOCK_TENANT to the empty string \
    for Client::from_env; naming a tenant, even `default`, changes them";

/// A held claim.
///
/// Dropping an unfinished claim abandons it in the background with [`Effect::Unknown`]. If
/// completing or abandoning it was interrupted, or completing it failed, that request is retried in
/// the background instead, so that a known result is not discarded.
#[derive(Debug)]
#[must_use = "dropping a claim abandons it"]
pub struct Claim {
    pub(crate) client: Client,
    message: proto::ClaimRequest,
    pub(crate) granted: proto::Claimed,
    renewer: Option<RenewalHandle>,
    checkpoints: Arc<AtomicI64>,
    pub(crate) progress: Arc<Mutex<Progress>>,
    /// Set before it is first sent, so that `Drop` can resend it.
    final_request: Option<FinalRequest>,
    /// Whether an earlier Complete may have stored its response.
    may_have_stored: bool,
    is_settled: bool,
}

impl Claim {
    fn new(
        client: &Client,
        message: proto::ClaimRequest,
        end_on_close: bool,
        granted: proto::Claimed,
        sent: Instant,
    ) -> Self {
        let terms = LeaseTerms {
            lease: message
                .lease
                .map_or(DEFAULT_LEASE, |lease| time::from_wire(Some(lease))),
            until: time::later(sent, time::from_wire(granted.lease_left)),
            on_expiry: OnExpiry::KeepRenewing,
            renew_immediately: end_on_close,
        };
        let kind = Kind::Claim(proto::ClaimRef {
            scope: message.scope.clone(),
            key: message.key.clone(),
            claim_token: granted.claim_token.clone(),
        });
        let end_on_close = end_on_close.then_some(EndOnClose {
            delay: Duration::ZERO,
        });
        let stream_lease =
            StreamLease::new(client, &message.tenant, kind, message.lease, end_on_close);
        let renewal = proto::RenewClaimRequest {
            tenant: message.tenant.clone(),
            scope: message.scope.clone(),
            key: message.key.clone(),
            claim_token: granted.claim_token.clone(),
            lease: message.lease,
            ..Default::default()
        };
        let renewing = client.without_trace();
        let renewer = RenewalHandle::start(terms, stream_lease, move |deadline| {
            let client = renewing.with_deadline(deadline);
            let renewal = renewal.clone();
            async move { parse_renewal(client.rpc().renew_claim(renewal).await?) }
        });
        let renewer = renewer.traced(client.loss_trace(granted.fencing_token));
        // The token may have saved checkpoints earlier, so start above their sequence numbers.
        let checkpoints = if granted.already_held {
            time::unix_millis()
        } else {
            0
        };
        Self {
            client: client.clone(),
            message,
            granted,
            progress: Arc::new(Mutex::new(Progress::new(renewer.view()))),
            renewer: Some(renewer),
            checkpoints: Arc::new(AtomicI64::new(checkpoints)),
            final_request: None,
            may_have_stored: false,
            is_settled: false,
        }
    }

    /// A copy that neither renews nor ends the claim.
    #[cfg(feature = "tower")]
    pub(crate) fn view(&self) -> Self {
        Self {
            client: self.client.clone(),
            message: self.message.clone(),
            granted: self.granted.clone(),
            renewer: None,
            checkpoints: self.checkpoints.clone(),
            progress: self.progress.clone(),
            final_request: None,
            may_have_stored: false,
            is_settled: true,
        }
    }

    /// The request that was granted, with its token.
    #[must_use]
    pub fn request(&self) -> &proto::ClaimRequest {
        &self.message
    }

    /// The server's response.
    #[must_use]
    pub fn granted(&self) -> &proto::Claimed {
        &self.granted
    }

    /// A handle to the lease, for another task or thread.
    #[must_use]
    pub fn lease_handle(&self) -> LeaseHandle {
        self.progress().lease.clone()
    }

    pub(crate) fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().expect("mutex poisoned")
    }

    /// See [`Progress::end`]. Every way to complete or abandon the claim goes through this.
    pub(crate) fn end_steps(&self) -> Option<Unresolved> {
        self.progress().end()
    }

    /// The error of a `once` or `call_once` step, if this attempt does not know whether it has
    /// happened. The claim then cannot be completed, and is abandoned with [`Effect::Unknown`]
    /// whichever effect is given. A mismatch before any work uses [`Effect::None`] instead.
    #[must_use]
    pub fn unresolved_step(&self) -> Option<EffectError> {
        Some(self.progress().unresolved()?.error().clone())
    }

    /// The claim token.
    #[must_use]
    pub fn token(&self) -> &str {
        &self.granted.claim_token
    }

    /// The fencing token, which is higher than that of every earlier grant of the key.
    #[must_use]
    pub fn fencing_token(&self) -> i64 {
        self.granted.fencing_token
    }

    /// The attempt number, starting at 1.
    #[must_use]
    pub fn attempt(&self) -> i64 {
        self.granted.attempt
    }

    /// Whether the token already held the claim. Either the request was retried, or another caller
    /// uses the same token and may also be doing the work.
    #[must_use]
    pub fn already_held(&self) -> bool {
        self.granted.already_held
    }

    /// Whether an earlier holder may have had an effect.
    #[must_use]
    pub fn taken_over(&self) -> bool {
        self.granted.taken_over
    }

    /// The checkpoint saved by an earlier attempt; empty if there is none.
    #[must_use]
    pub fn checkpoint(&self) -> &[u8] {
        &self.granted.checkpoint
    }

    /// The earliest time at which the lease can expire if it is not renewed again. It can be lost sooner in other ways,
    /// which [`Self::lost`] reports.
    #[must_use]
    pub fn valid_until(&self) -> std::time::Instant {
        self.renewer
            .as_ref()
            .map_or_else(Instant::now, RenewalHandle::until)
            .into_std()
    }

    /// Waits until the claim is lost. After [`LossReason::NotRenewed`], the claim can still be
    /// renewed or completed if no other caller has taken it over.
    ///
    /// [`LossReason::NotRenewed`]: crate::LossReason::NotRenewed
    pub async fn lost(&self) -> Loss {
        match &self.renewer {
            Some(renewer) => renewer.lost().await,
            None => std::future::pending().await,
        }
    }

    /// Like [`Claim::lost`], but does not borrow the claim, so it can be spawned. Losses after the
    /// claim is dropped are not reported.
    pub fn lost_owned(&self) -> impl Future<Output = Loss> + Send + use<> {
        let lost = self.renewer.as_ref().map(RenewalHandle::lost_owned);
        async move {
            match lost {
                Some(lost) => lost.await,
                None => std::future::pending().await,
            }
        }
    }

    /// Waits until the server confirms that the claim is lost. Stays pending while the server is
    /// unreachable, because the claim can be completed until it is taken over.
    pub async fn lost_for_good(&self) -> Loss {
        match &self.renewer {
            Some(renewer) => renewer.lost_for_good().await,
            None => std::future::pending().await,
        }
    }

    /// Derives an idempotency key (64 hex digits) for a downstream service, such as a payment
    /// provider. It is the same for every attempt of this claim and differs for each `name`.
    ///
    /// It differs between the tenants `""` and `default`, although they share claims, so all clients
    /// must configure the same one. Use [`Self::reference`] in new code.
    ///
    /// # Panics
    ///
    /// Panics where [`Self::try_downstream_key`] fails.
    #[must_use]
    #[track_caller]
    pub fn downstream_key(&self, name: &str) -> String {
        match self.try_downstream_key(name) {
            Ok(key) => key,
            Err(error) => panic!("{error}"),
        }
    }

    /// Like [`Self::downstream_key`], but does not panic.
    ///
    /// # Errors
    ///
    /// Fails unless the client's tenant is [configured](crate::Settings::allow_empty_tenant).
    pub fn try_downstream_key(&self, name: &str) -> Result<String, EffectError> {
        let shared = &self.client.shared;
        if !shared.names_tenant {
            return Err(EffectError::Usage(TENANT_REQUIRED.to_owned()));
        }
        self.progress().mark_worked();
        let proto::ClaimRequest { scope, key, .. } = &self.message;
        Ok(ids::downstream_key(&shared.tenant, scope, key, name))
    }

    /// Derives the ID (32 hex digits) to send to a provider. It is the same for every attempt of
    /// this claim, in every client, and differs for each `name`.
    ///
    /// # Errors
    ///
    /// Fails if the server sent no identity for the claim.
    pub fn reference(&self, name: &str) -> Result<String, EffectError> {
        self.progress().mark_worked();
        self.derive_reference(name)
    }

    pub(crate) fn derive_reference(&self, name: &str) -> Result<String, EffectError> {
        let identity = self.granted.identity();
        if identity.is_empty() || self.granted.request_digest().is_empty() {
            let message = "the server sent no identity for this claim";
            return Err(EffectError::Usage(message.to_owned()));
        }
        Ok(ids::reference(identity, name))
    }

    /// Saves up to 64 KiB of progress for a later attempt to resume from.
    ///
    /// # Errors
    ///
    /// Fails if the request is rejected or times out.
    pub async fn save_checkpoint(&self, checkpoint: Vec<u8>) -> Result<Result<(), Loss>, Failure> {
        self.progress().mark_worked();
        let sequence = self.checkpoints.fetch_add(1, Ordering::Relaxed) + 1;
        let response = self.client.rpc().renew_claim(proto::RenewClaimRequest {
            tenant: self.message.tenant.clone(),
            scope: self.message.scope.clone(),
            key: self.message.key.clone(),
            claim_token: self.granted.claim_token.clone(),
            lease: self.message.lease,
            checkpoint: Some(checkpoint.into()),
            checkpoint_sequence: sequence,
        });
        Ok(match parse_renewal(response.await?)? {
            Renewal::Renewed { .. } => Ok(()),
            Renewal::Lost(loss) | Renewal::CompletedByHolder(loss) => Err(loss),
        })
    }
}

fn parse_renewal(response: proto::RenewClaimResponse) -> Result<Renewal, Failure> {
    use proto::renew_claim_response::Outcome;
    let (renewed, lost) = match response.outcome {
        Some(Outcome::Renewed(renewed)) => (Some(renewed), None),
        Some(Outcome::Lost(lost)) => (None, Some(lost)),
        None => (None, None),
    };
    Renewal::from_outcome(renewed, lost).ok_or_else(|| Failure::unknown_outcome("RenewClaim"))
}
