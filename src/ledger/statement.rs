//! SQL statement descriptors and bind parameters.

use tokio_postgres::types::{ToSql, Type};

/// A bind parameter and its SQL type.
pub(in crate::ledger) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// Identifies a statement in metrics and traces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::ledger) enum StatementKind {
    Claim,
    Renew,
    Complete,
    Abandon,
    Undo,
    EndLease,
    Look,
    Resolve,
    Adopt,
    List,
    Service,
    Sweep,
    Watch,
    Barrier,
}

impl StatementKind {
    /// All variants, in discriminant order.
    pub(in crate::ledger) const ALL: [Self; 14] = [
        Self::Claim,
        Self::Renew,
        Self::Complete,
        Self::Abandon,
        Self::Undo,
        Self::EndLease,
        Self::Look,
        Self::Resolve,
        Self::Adopt,
        Self::List,
        Self::Service,
        Self::Sweep,
        Self::Watch,
        Self::Barrier,
    ];

    /// The label in metrics and traces.
    pub(in crate::ledger) const fn name(self) -> &'static str {
        match self {
            Self::Claim => "claim",
            Self::Renew => "renew",
            Self::Complete => "complete",
            Self::Abandon => "abandon",
            Self::Undo => "undo",
            Self::EndLease => "end_lease",
            Self::Look => "look",
            Self::Resolve => "resolve",
            Self::Adopt => "adopt",
            Self::List => "list",
            Self::Service => "service",
            Self::Sweep => "sweep",
            Self::Watch => "watch",
            Self::Barrier => "barrier",
        }
    }
}

/// An SQL statement. It can be sent together with its parameters, so it works with transaction
/// pooling.
#[derive(Clone, Copy, Debug)]
pub(in crate::ledger) struct Statement {
    pub(in crate::ledger) kind: StatementKind,
    /// The SQL, with `$n` placeholders.
    pub(in crate::ledger) text: &'static str,
    /// A retry returns the same result, so it is safe after a lost connection.
    pub(in crate::ledger) idempotent: bool,
    /// Eligible for group commit. The statement must be short, idempotent and take few locks.
    pub(in crate::ledger) batchable: bool,
}

impl Statement {
    /// Disables batching, so that a statement that hit a row lock does not stall another batch.
    pub(in crate::ledger) fn unbatched(self) -> Self {
        Self {
            batchable: false,
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_has_its_own_number_and_name() {
        for (number, kind) in StatementKind::ALL.into_iter().enumerate() {
            assert_eq!(kind as usize, number);
            let like = StatementKind::ALL
                .into_iter()
                .filter(|other| other.name() == kind.name());
            assert_eq!(like.count(), 1, "{kind:?}");
        }
    }
}
