//! Request failures. Expected results are outcomes, not failures.

use super::role::Role;
use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

/// A validation error. It is sent to the client and never includes the rejected value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidValue {
    /// The violated constraint.
    pub why: String,
    /// True if the value only exceeds a size limit.
    pub too_large: bool,
}

impl InvalidValue {
    /// A value that is missing, malformed or out of range.
    pub fn invalid(why: impl Into<String>) -> Self {
        Self {
            why: why.into(),
            too_large: false,
        }
    }

    /// A value that exceeds a server size limit.
    pub fn too_large(why: impl Into<String>) -> Self {
        Self {
            why: why.into(),
            too_large: true,
        }
    }
}

/// An invalid request field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldViolation {
    /// The protobuf field name; a dotted path for nested fields.
    pub field: Cow<'static, str>,
    /// The validation error.
    pub refused: InvalidValue,
}

/// Error details for the log only: driver errors can contain hosts and other internals.
///
/// Does not implement `Display`, so it cannot leak into a client-facing message by accident.
pub struct Cause {
    text: String,
    is_in_doubt: bool,
    kind: CauseKind,
}

/// The causes of an unavailable store that are reported to clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CauseKind {
    /// The request ran on the Redis primary, but too few replicas acknowledged it.
    NotReplicated,
    /// Redis has reached its memory limit.
    Full,
    /// The store works, but more requests arrive than it can serve.
    Overloaded,
    /// New grants wait until Redis has been checked for lost writes. Handled like an overload.
    Paused,
    /// The ledger has replaced another, and no operator has confirmed that.
    Unconfirmed,
    /// The ledger may have lost commits since the request was prepared.
    LedgerChanged,
    /// New claims are refused until an operator acknowledges a data loss. Clients see the text.
    DataLoss,
    Other,
}

impl Cause {
    /// Keeps an error's text for the log.
    pub fn new(error: impl fmt::Display) -> Self {
        Self::of_kind(CauseKind::Other, error)
    }

    pub fn of_kind(kind: CauseKind, error: impl fmt::Display) -> Self {
        let text = error.to_string();
        Self {
            text,
            is_in_doubt: false,
            kind,
        }
    }

    pub fn kind(&self) -> CauseKind {
        self.kind
    }

    /// The text, for a log line.
    pub fn for_log(&self) -> &str {
        &self.text
    }
}

impl fmt::Debug for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cause({})", self.text)
    }
}

/// A storage tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tier {
    /// Redis, the only tier unless a ledger is configured.
    Redis,
    /// PostgreSQL.
    Ledger,
}

/// Why a request ended without an outcome.
#[derive(Debug)]
pub enum Failure {
    /// Fields are missing, malformed or out of range. The request had no effect.
    Invalid(Vec<FieldViolation>),
    /// A tier timed out or was unavailable. The request may or may not have taken effect.
    StoreUnavailable {
        /// The tier that failed.
        tier: Tier,
        /// Suggested retry delay.
        retry_after: Duration,
        /// The driver error.
        cause: Cause,
    },
    /// The grant would be stored in a Redis that evicts keys. The request had no effect.
    StoreMayEvict,
    /// The caller's deadline passed.
    DeadlineExceeded,
    /// The server or connection is shutting down. Nothing was granted; a queue position is kept
    /// briefly.
    Draining,
    /// The client disconnected or cancelled the request.
    Cancelled,
    /// The response of a completed claim was lost before its retention expired.
    ResponseLost,
    /// The claim was encrypted with a key that this instance does not have.
    SealingKeyGone,
    /// A plaintext request reached a TLS listener.
    TlsRequired,
    /// The credential is missing, unknown or no longer valid.
    CredentialInvalid,
    /// The credential has no access to this tenant.
    TenantForbidden,
    /// The credential lacks this role.
    RoleRequired(Role),
    /// The tenant exceeded a quota. The request had no effect.
    QuotaExceeded {
        /// The quota's name.
        quota: &'static str,
        /// Suggested retry delay.
        retry_after: Duration,
    },
    /// An internal error.
    Defect(Cause),
}

impl Failure {
    /// A failure with a single invalid field.
    pub fn field(field: impl Into<Cow<'static, str>>, refused: InvalidValue) -> Self {
        let field = field.into();
        Self::Invalid(vec![FieldViolation { field, refused }])
    }

    /// Marks an outage as an overload, and keeps its other details.
    pub fn overloaded(mut self) -> Self {
        if let Self::StoreUnavailable { cause, .. } = &mut self {
            cause.kind = CauseKind::Overloaded;
        }
        self
    }

    pub fn is_overload(&self) -> bool {
        matches!(self, Self::StoreUnavailable { cause, .. } if cause.kind == CauseKind::Overloaded)
            || self.is_paused()
    }

    pub fn is_paused(&self) -> bool {
        matches!(self, Self::StoreUnavailable { cause, .. } if cause.kind == CauseKind::Paused)
    }

    pub fn is_data_loss(&self) -> bool {
        matches!(self, Self::StoreUnavailable { cause, .. } if cause.kind == CauseKind::DataLoss)
    }

    pub fn is_ledger_changed(&self) -> bool {
        matches!(self, Self::StoreUnavailable { cause, .. } if cause.kind == CauseKind::LedgerChanged)
    }

    /// Marks an outage after which a grant may outlast all retries, and must be rolled back.
    pub fn in_doubt(mut self) -> Self {
        if let Self::StoreUnavailable { cause, .. } = &mut self {
            cause.is_in_doubt = true;
        }
        self
    }

    pub fn is_in_doubt(&self) -> bool {
        matches!(self, Self::StoreUnavailable { cause, .. } if cause.is_in_doubt)
    }
}

/// Collects field violations so that all of them are reported together.
#[derive(Debug, Default)]
pub struct Violations(Vec<FieldViolation>);

impl Violations {
    /// Returns the value, or records the violation and returns `None`.
    pub fn check<T>(
        &mut self,
        field: impl Into<Cow<'static, str>>,
        value: Result<T, InvalidValue>,
    ) -> Option<T> {
        let field = field.into();
        match value {
            Ok(value) => Some(value),
            Err(refused) => {
                self.0.push(FieldViolation { field, refused });
                None
            }
        }
    }

    /// Returns `parts` if present and valid, otherwise a failure listing every violation.
    pub fn finish<T>(self, parts: Option<T>) -> Result<T, Failure> {
        match parts {
            Some(parts) if self.0.is_empty() => Ok(parts),
            _ => Err(Failure::Invalid(self.0)),
        }
    }
}
