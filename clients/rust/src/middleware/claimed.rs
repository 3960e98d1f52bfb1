//! The handler's view of its claim.

use crate::effects::EffectError;
#[cfg(feature = "effects")]
use crate::effects::{AnyClaim, BoxError, Executor, Recovery, Step, Transaction};
use crate::proto;
use crate::{Claim, Failure, Loss};
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

/// The claim of a protected request, found in its extensions. The middleware completes or abandons
/// it. A request that runs unprotected has none.
#[derive(Clone)]
pub struct Claimed(Arc<Inner>);

struct Inner {
    claim: Claim,
    lost: Shared<BoxFuture<'static, Loss>>,
    state: Mutex<State>,
}

/// What the handler and nested layers have reported.
#[derive(Clone, Copy, Default)]
pub(super) struct State {
    pub(super) possible_effect: bool,
    pub(super) no_effect: bool,
    pub(super) has_checkpoint: bool,
    pub(super) fail_closed: bool,
    pub(super) custom_statuses: bool,
    pub(super) mark_uncertain: bool,
    pub(super) failure: Option<&'static str>,
    pub(super) timed_out: bool,
    /// The nested layers whose response has not been delivered.
    pub(super) nested_calls: u32,
}

impl Claimed {
    pub(super) fn new(claim: &Claim) -> Self {
        Self(Arc::new(Inner {
            claim: claim.view(),
            lost: claim.lost_owned().boxed().shared(),
            state: Mutex::new(State {
                has_checkpoint: !claim.checkpoint().is_empty(),
                ..State::default()
            }),
        }))
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().expect("mutex poisoned")
    }

    pub(super) fn claim(&self) -> &Claim {
        &self.0.claim
    }

    /// The request that claims the key again with the same token.
    pub(super) fn message(&self) -> &proto::ClaimRequest {
        self.0.claim.request()
    }

    /// The idempotency key, without quotes.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.message().key
    }

    /// See [`Claim::fencing_token`].
    #[must_use]
    pub fn fencing_token(&self) -> i64 {
        self.0.claim.fencing_token()
    }

    /// See [`Claim::attempt`].
    #[must_use]
    pub fn attempt(&self) -> i64 {
        self.0.claim.attempt()
    }

    /// See [`Claim::taken_over`].
    #[must_use]
    pub fn taken_over(&self) -> bool {
        self.0.claim.taken_over()
    }

    /// See [`Claim::checkpoint`].
    #[must_use]
    pub fn checkpoint(&self) -> &[u8] {
        self.0.claim.checkpoint()
    }

    /// See [`Claim::lost`].
    pub async fn lost(&self) -> Loss {
        self.0.lost.clone().await
    }

    /// See [`Claim::downstream_key`]. Implies [`Self::set_possible_effect`].
    ///
    /// # Panics
    ///
    /// Panics unless the client's tenant is configured.
    #[must_use]
    #[track_caller]
    pub fn downstream_key(&self, name: &str) -> String {
        self.set_possible_effect();
        self.0.claim.downstream_key(name)
    }

    /// See [`Claim::reference`]. Implies [`Self::set_possible_effect`].
    ///
    /// # Errors
    ///
    /// Fails if the server sent no identity for the claim.
    pub fn reference(&self, name: &str) -> Result<String, EffectError> {
        self.set_possible_effect();
        self.0.claim.reference(name)
    }

    /// See [`Claim::once`]. Afterwards, 401, 429, 307 and 308 no longer free the key.
    ///
    /// # Errors
    ///
    /// Returns the error of `work`, or an [`EffectError`]. Roll back after either.
    #[cfg(feature = "effects")]
    pub async fn once<'a, D, T, E, F>(
        &self,
        transaction: &'a D,
        step: impl Into<Step>,
        work: impl FnOnce(&'a D) -> F,
    ) -> Result<T, E>
    where
        D: Transaction,
        T: serde::Serialize + serde::de::DeserializeOwned,
        E: From<EffectError>,
        F: Future<Output = Result<T, E>>,
    {
        self.step(self.0.claim.once(transaction, step, work)).await
    }

    /// See [`Claim::call_once`]. Afterwards, 401, 429, 307 and 308 no longer free the key.
    ///
    /// # Errors
    ///
    /// See [`Claim::call_once`]. If the call is pending, 409 replaces the handler's response.
    #[cfg(feature = "effects")]
    pub async fn call_once<T, E, R, F>(
        &self,
        database: &impl Executor,
        step: impl Into<Step>,
        run: impl FnOnce(String) -> R,
        recover: impl FnOnce(String) -> F,
    ) -> Result<T, EffectError>
    where
        T: serde::Serialize + serde::de::DeserializeOwned,
        E: Into<BoxError>,
        R: Future<Output = Result<T, crate::WorkError<E>>>,
        F: Future<Output = Result<Recovery<T>, E>>,
    {
        self.step(self.0.claim.call_once(database, step, run, recover))
            .await
    }

    #[cfg(feature = "effects")]
    async fn step<T>(&self, step: impl Future<Output = T>) -> T {
        self.mark_used();
        let result = step.await;
        // A callback's `set_no_effect` says nothing about the other steps.
        self.mark_used();
        result
    }

    /// See [`Claim::save_checkpoint`]. Implies [`Self::set_possible_effect`].
    ///
    /// # Errors
    ///
    /// Fails if the request is rejected or times out.
    pub async fn save_checkpoint(&self, checkpoint: Vec<u8>) -> Result<Result<(), Loss>, Failure> {
        self.set_possible_effect();
        self.state().has_checkpoint = true;
        self.0.claim.save_checkpoint(checkpoint).await
    }

    /// Declares that the work has started, so that 401, 429, 307 and 308 no longer free the key.
    pub fn set_possible_effect(&self) {
        self.0.claim.progress().mark_worked();
        self.mark_used();
    }

    fn mark_used(&self) {
        let mut state = self.state();
        (state.possible_effect, state.no_effect) = (true, false);
    }

    /// Sets the abandon reason for an error of the handler.
    #[doc(hidden)]
    pub fn set_failure(&self, reason: &'static str) {
        self.state().failure = Some(reason);
    }

    /// Declares that a timeout interrupted the work, so that a failure makes the key uncertain.
    #[doc(hidden)]
    pub fn set_timed_out(&self) {
        self.state().timed_out = true;
    }

    /// Declares that this attempt changed nothing, so that a status of 400 or above, an error or a
    /// panic frees the key under either policy.
    pub fn set_no_effect(&self) {
        self.state().no_effect = true;
    }
}

#[cfg(feature = "effects")]
impl AnyClaim for Claimed {
    fn claimlock_use(&self) -> &Claim {
        self.mark_used();
        self.claim()
    }
}

impl fmt::Debug for Claimed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Claimed")
            .field("attempt", &self.attempt())
            .finish_non_exhaustive()
    }
}
