//! What a step runs under: a claim, or one run of a resumable function.

use super::EffectError;
use super::executor::{SCHEMA_VERSION, millis_or};
use super::late::LateWrites;
use super::progress::Progress;
use super::span::Outcome;
use super::stored::Refuse;
use crate::Claim;
use crate::internal::ids::hex;
use crate::pending_grant::DEFAULT_LEASE;
use serde_json::{Value, json};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tracing::Span;

const DEFAULT_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// A step's name, and the type of its error.
pub(super) type Failure = (String, String);

#[derive(Clone)]
pub(super) struct Owner {
    /// The claim's identity.
    pub(super) identity: Vec<u8>,
    /// The JSON object from which each step builds the first parameter of its statements.
    pub(super) arguments: Value,
    pub(super) late_writes: LateWrites,
    /// Applies to the stored results of its steps.
    pub(super) refuse: Refuse,
    /// Shared by a run and its steps. It is set while the latest step has failed.
    failure: Option<Arc<Mutex<Option<Failure>>>>,
    /// `None` for a resumer, which has no claim.
    progress: Option<Arc<Mutex<Progress>>>,
}

impl Owner {
    pub(super) fn of(claim: &Claim) -> Result<Self, EffectError> {
        let mut progress = claim.progress();
        if let Err(no_identity) = claim.derive_reference("") {
            let id = progress.next_use(String::new());
            progress.mark_unresolved(&id, no_identity.clone());
            return Err(no_identity);
        }
        Ok(Self {
            identity: claim.granted.identity().to_vec(),
            arguments: json!({
                "version": SCHEMA_VERSION,
                "claim": hex(claim.granted.identity()),
                "request": hex(claim.granted.request_digest()),
                "attempt": progress.attempt(),
                "scope": claim.request().scope,
                "key": claim.request().key,
                "lease_ms": millis_or(claim.request().lease, DEFAULT_LEASE),
                "retention_ms": millis_or(claim.request().retention, DEFAULT_RETENTION),
            }),
            late_writes: claim.client.shared.late_writes.clone(),
            refuse: Refuse::Renames,
            failure: None,
            progress: Some(claim.progress.clone()),
        })
    }

    /// Returns `None` if the stored arguments have no valid identity.
    pub(super) fn resumer(arguments: &Value, late_writes: &LateWrites) -> Option<Self> {
        let hex = arguments["claim"].as_str()?;
        let byte = |at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
        Some(Self {
            identity: (0..hex.len()).step_by(2).map(byte).collect::<Option<_>>()?,
            arguments: arguments.clone(),
            late_writes: late_writes.clone(),
            refuse: Refuse::Renames,
            failure: None,
            progress: None,
        })
    }

    /// A copy with more arguments.
    pub(super) fn with<const N: usize>(&self, members: [(&str, Value); N]) -> Self {
        let mut owner = self.clone();
        for (name, value) in members {
            owner.arguments[name] = value;
        }
        owner
    }

    /// The owner of one run of a function.
    pub(super) fn for_run(self, refuse: Refuse) -> Self {
        Self {
            refuse,
            failure: Some(Arc::default()),
            ..self
        }
    }

    /// Reports how a step has ended, to its span and to its run.
    pub(super) fn report(&self, name: String, span: &Span, outcome: Outcome) {
        outcome.record(span);
        if let Some(failure) = &self.failure {
            *failure.lock().expect("mutex poisoned") = outcome.error_type.map(|it| (name, it));
        }
    }

    pub(super) fn failure(&self) -> Option<Failure> {
        self.failure
            .as_ref()?
            .lock()
            .expect("mutex poisoned")
            .clone()
    }

    pub(super) fn progress(&self) -> Option<MutexGuard<'_, Progress>> {
        Some(self.progress.as_ref()?.lock().expect("mutex poisoned"))
    }

    pub(super) fn start_work(&self) -> Result<(), EffectError> {
        self.progress().map_or(Ok(()), |mut it| it.start_work())
    }

    pub(super) fn mark_worked(&self) {
        if let Some(mut progress) = self.progress() {
            progress.mark_worked();
        }
    }
}
