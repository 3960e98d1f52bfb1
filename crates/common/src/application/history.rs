//! What the database records about one claim.

use std::sync::Arc;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum State {
    /// A call that may have been sent, and has no result.
    Pending,
    /// A call whose latest try had no effect.
    Unsent,
    /// A call with its result.
    Recorded,
    /// A use of `once`.
    Committed,
    /// A function none of whose steps has a result or is pending.
    NotBegun,
    /// A function that has begun, and has no result.
    Unfinished,
    /// A function with its result.
    Ended,
}

impl State {
    pub fn name(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Unsent => "unsent",
            Self::Recorded => "recorded",
            Self::Committed => "committed",
            Self::NotBegun => "not-begun",
            Self::Unfinished => "unfinished",
            Self::Ended => "ended",
        }
    }

    pub fn kind(self) -> &'static str {
        match self {
            Self::Pending | Self::Unsent | Self::Recorded => "call",
            Self::Committed => "write",
            Self::NotBegun | Self::Unfinished | Self::Ended => "function",
        }
    }
}

/// A step or a resumable function. Times are in microseconds since the Unix epoch.
#[derive(Clone, Deserialize)]
pub struct Entry {
    pub reference: String,
    /// The claim's identity in hex, which is a hash of its tenant, scope and key.
    pub claim: String,
    pub scope: String,
    pub key: String,
    pub name: String,
    pub state: State,
    /// Of the call, or of the function's resumers.
    pub tries: u32,
    pub result: Option<String>,
    pub input: Option<String>,
    /// The reference of the function that owns the step.
    pub function: Option<String>,
    pub created_at: i64,
    /// When a function or a pending call's latest try started; otherwise the latest write or replay.
    pub at: i64,
    /// The seconds since `at`, or since a pending call's first try that may have been sent.
    pub age: u32,
    /// The seconds since a step's `at`. This, not `age`, shows whether a worker may still be running.
    #[serde(default)]
    pub try_age: u32,
    /// The seconds until a function is due, unless resumers have given up.
    pub due_in: Option<i64>,
    /// The seconds until the end of a call's resend window, if it has had one.
    pub resend_for: Option<i64>,
    /// The trace of the request that started a function.
    pub trace_id: Option<String>,
    pub last_error: Option<LastError>,
    /// Whether an operator has ended the function.
    #[serde(default)]
    pub(super) was_stopped: bool,
}

impl Entry {
    /// A function that has returned is `finished`, which unlike `ended` usually means an order.
    pub fn state_name(&self) -> &'static str {
        match self.state {
            State::Ended if !self.was_stopped => "finished",
            state => state.name(),
        }
    }
}

/// The latest failure of an unfinished function. Its message is not stored, because it could hold a secret.
#[derive(Clone, Deserialize)]
pub struct LastError {
    pub at: i64,
    /// `None` if the error was not a step's.
    pub step: Option<String>,
    /// `None` in rows that a client of 0.5.0 wrote.
    #[serde(rename = "type")]
    pub kind: Option<String>,
}

/// Who sends a pending call again under `resend_within`, if `recover` does not find it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Resend {
    /// A resumer, or the caller's retry.
    Resumer,
    /// Only the caller's retry.
    Retry,
    /// Nobody: the call has no open resend window, or its function has ended.
    Never,
}

/// A row of `claimlock_audit`.
#[derive(Deserialize)]
pub struct AuditRecord {
    pub(crate) claim: String,
    pub reference: String,
    pub action: String,
    pub role: String,
    pub operator: String,
    pub reason: String,
    pub at: i64,
}

/// Both lists start with the oldest.
#[derive(Default)]
pub struct History {
    pub entries: Vec<Entry>,
    pub audit: Vec<AuditRecord>,
}

impl History {
    pub(crate) fn get(&self, reference: &str) -> Option<&Entry> {
        self.entries.iter().find(|e| e.reference == reference)
    }

    pub fn first(&self, state: State) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.state == state)
    }

    /// The steps that have a result or are pending.
    pub fn begun(&self) -> impl Iterator<Item = &Entry> {
        let states = [State::Pending, State::Recorded, State::Committed];
        (self.entries.iter()).filter(move |entry| states.contains(&entry.state))
    }

    /// `None` unless the entry is a pending call. It mirrors the rules of `claimlock_intend`.
    pub fn resend(&self, call: &Entry) -> Option<Resend> {
        let function = call.function.as_deref().and_then(|id| self.get(id));
        let first = self.begun().find(|step| step.function == call.function);
        let is_first = first.is_some_and(|first| first.reference == call.reference);
        (call.state == State::Pending).then_some(match function {
            _ if call.resend_for.is_none_or(|left| left <= 0) => Resend::Never,
            Some(function) if function.state == State::Ended => Resend::Never,
            Some(function) if function.due_in.is_some() && !is_first => Resend::Resumer,
            _ => Resend::Retry,
        })
    }

    /// Identifies what an operator has seen. A resumer that makes no progress does not change it.
    pub fn etag(&self, entry: &Entry) -> String {
        let version = |e: &Entry| format!("{:?}", (e.created_at, e.state, e.tries, &e.result));
        let seen = match entry.state {
            State::NotBegun | State::Unfinished => self.begun().map(version).collect(),
            _ => version(entry),
        };
        let digest = Sha256::digest(format!("{} {} {seen}", entry.reference, entry.created_at));
        // With a leading hyphen, it would look like a flag.
        format!("s{}", BASE64_URL_SAFE_NO_PAD.encode(&digest[..12]))
    }

    /// Whether an operator has recorded the call's result, and no run has replayed it.
    pub fn is_correctable(&self, call: &Entry) -> bool {
        let is_latest = |r: &AuditRecord| r.reference == call.reference && r.at == call.at;
        call.state == State::Recorded && self.audit.iter().any(is_latest)
    }
}

/// An entry with the history of its claim.
#[derive(Clone)]
pub struct Found {
    pub entry: Entry,
    pub history: Arc<History>,
}

impl Found {
    pub fn etag(&self) -> String {
        self.history.etag(&self.entry)
    }

    /// The function that owns the step, unless it has been discarded.
    pub fn function(&self) -> Option<&Entry> {
        self.history.get(self.entry.function.as_deref()?)
    }
}
