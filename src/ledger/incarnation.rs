//! An *incarnation* is a period in which the ledger cannot have lost commits. A restart, a failover
//! and a restore each begin a new one. A pinned handle's calls run only in one incarnation. Each
//! statement checks that itself: a health check would be too late, and a pooler can change the
//! server without closing a connection.

use super::RETRY_AFTER;
use claimlock_domain::failure::{Cause, CauseKind, Failure, Tier};

/// SQL for the current incarnation. Timelines and WAL positions are not used, because not every
/// managed service has them. Restoring a dump creates the tables again, with new OIDs.
macro_rules! current {
    () => {
        "(SELECT hashtextextended(concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), \
           pg_is_in_recovery(), current_database(), i.tableoid, i.lost_before), 0) \
         FROM claimlock.service i LIMIT 1)"
    };
}

pub(super) use current;

/// The incarnation in which a handle's calls may run, or `None` for any.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pin(pub(super) Option<i64>);

/// The error for a call that reached another incarnation, where it had no effect.
pub(super) fn changed() -> Failure {
    Failure::StoreUnavailable {
        tier: Tier::Ledger,
        retry_after: RETRY_AFTER,
        cause: Cause::of_kind(
            CauseKind::LedgerChanged,
            "postgresql restarted, failed over or was restored",
        ),
    }
}
