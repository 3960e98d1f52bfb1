//! What a step runs under: a claim, or one run of a resumable function.

use super::EffectError;
use super::executor::{SCHEMA_VERSION, millis_or};
use super::late::LateWrites;
use super::progress::Progress;
use crate::Claim;
use crate::internal::ids::hex;
use crate::pending_grant::DEFAULT_LEASE;
use serde_json::{Value, json};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

const DEFAULT_RETENTION: Duration = Duration::from_secs(24 * 3600);

#[derive(Clone)]
pub(super) struct Owner {
    /// The claim's identity.
    pub(super) identity: Vec<u8>,
    /// The JSON object from which each step builds the first parameter of its statements.
    pub(super) arguments: Value,
    pub(super) late_writes: LateWrites,
    /// See [`Resumable::strict`](super::Resumable::strict).
    pub(super) is_strict: bool,
    /// `None` for a resumer, which has no claim.
    progress: Option<Arc<Mutex<Progress>>>,
}

impl Owner {
    pub(super) fn of(claim: &Claim) -> Result<Self, EffectError> {
        let mut progress = claim.progress();
        if let Err(old_server) = claim.derive_reference("") {
            let id = progress.next_use(String::new());
            progress.mark_unresolved(&id, old_server.clone());
            return Err(old_server);
        }
        Ok(Self {
            identity: claim.granted.identity().to_vec(),
            arguments: json!({
                "version": SCHEMA_VERSION,
                "claim": hex(claim.granted.identity()),
                "request": hex(claim.granted.request_digest()),
                "attempt": progress.attempt(),
                "scope": claim.message().scope,
                "key": claim.message().key,
                "lease_ms": millis_or(claim.message().lease, DEFAULT_LEASE),
                "retention_ms": millis_or(claim.message().retention, DEFAULT_RETENTION),
            }),
            late_writes: claim.client.shared.late_writes.clone(),
            is_strict: false,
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
            is_strict: false,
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

    pub(super) fn strict(self, is_strict: bool) -> Self {
        Self { is_strict, ..self }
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
