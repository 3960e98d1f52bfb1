//! What PostgreSQL is asked.

use tokio_postgres::types::{ToSql, Type};

/// A bind parameter and its SQL type.
pub(in crate::ledger) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// A kind of statement, under the name that metrics and traces have for it.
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
}

impl StatementKind {
    /// All of them, in the order of their numbers.
    pub(in crate::ledger) const ALL: [Self; 13] = [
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
    ];

    /// Its name.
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
        }
    }
}

/// A statement. It can be sent in one message with its parameters, and so works behind a pooler that gives each transaction
/// another connection.
#[derive(Clone, Copy, Debug)]
pub(in crate::ledger) struct Statement {
    /// What it is.
    pub(in crate::ledger) kind: StatementKind,
    /// Its SQL, with `$1` for the first parameter.
    pub(in crate::ledger) text: &'static str,
    /// Whether it may be sent again where the answer was lost with the connection: a repeat gets the same answer.
    pub(in crate::ledger) idempotent: bool,
    /// Whether it may be asked in one transaction with others: then it is short, wants few locks, and may be repeated.
    pub(in crate::ledger) batchable: bool,
}

impl Statement {
    /// The same, to be asked by itself: what had to wait for a lock once is not to hold up others by doing so again.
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
