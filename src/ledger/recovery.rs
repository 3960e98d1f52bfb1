//! Statements for recovering lost commits from the cache. `coordinator/tiers/recovery.rs` decides.

use super::query::read;
use super::replication::commit_durably;
use super::statement::{Parameter, Statement, StatementKind};
use super::{Ledger, incarnation};
use claimlock_domain::failure::Failure;
use claimlock_domain::name::ClaimId;
use std::time::Instant;
use tokio_postgres::types::Type;

const VERSIONS: Statement = Statement {
    kind: StatementKind::Service,
    text: concat!(
        "SELECT coalesce((SELECT c.version FROM claimlock.claims c \
             WHERE c.tenant = n.tenant AND c.scope = n.scope AND c.key = n.key), 0) AS version \
           FROM unnest($1, $2, $3) WITH ORDINALITY n (tenant, scope, key, position) \
           WHERE ",
        incarnation::current!(),
        " = $4 ORDER BY n.position"
    ),
    idempotent: true,
    batchable: false,
};
/// The user may lack the grant.
const HAS_STATE: Statement = Statement {
    text: "SELECT WHERE has_function_privilege(to_regproc('claimlock.recovery_state'), 'EXECUTE')",
    ..VERSIONS
};
const STATE: Statement = Statement {
    text: concat!(
        "SELECT *, ",
        commit_durably!(),
        " FROM claimlock.recovery_state($1) WHERE ",
        incarnation::current!(),
        " = $2"
    ),
    ..VERSIONS
};
const SKIP: Statement = Statement {
    text: concat!(
        "SELECT claimlock.skip_versions($1, $2), ",
        commit_durably!()
    ),
    ..VERSIONS
};
/// Does not wait for an application's transaction, which may stay open for a long time.
const BUMP: Statement = Statement {
    text: concat!(
        "UPDATE claimlock.claims SET version = nextval('claimlock.version') \
           WHERE (tenant, scope, key) = (SELECT tenant, scope, key FROM claimlock.claims \
             WHERE tenant = $1 AND scope = $2 AND key = $3 FOR UPDATE SKIP LOCKED) RETURNING ",
        commit_durably!()
    ),
    ..VERSIONS
};

/// What all instances share about lost commits.
pub(crate) struct RecoveryState {
    /// Commits were lost, and no instance has finished recovering them.
    pub(crate) is_pending: bool,
    /// The sweep has deleted no row with a higher version. `None` if the user may not read it.
    pub(crate) swept_version: Option<i64>,
}

impl Ledger {
    /// The handle must be pinned.
    pub(crate) async fn recovery_state(&self, deadline: Instant) -> Result<RecoveryState, Failure> {
        self.query_state(false, deadline).await
    }

    /// Ends a pending recovery. The handle must be pinned.
    pub(crate) async fn finish_recovery(&self, deadline: Instant) -> Result<(), Failure> {
        self.query_state(true, deadline).await.map(drop)
    }

    async fn query_state(&self, finish: bool, deadline: Instant) -> Result<RecoveryState, Failure> {
        if self.query(HAS_STATE, &[], deadline).await?.is_empty() {
            return Ok(RecoveryState {
                is_pending: false,
                swept_version: None,
            });
        }
        let parameters: [Parameter<'_>; 2] = [(&finish, Type::BOOL), (&self.1.0, Type::INT8)];
        let rows = self.query(STATE, &parameters, deadline).await?;
        let row = rows.first().ok_or_else(incarnation::changed)?;
        Ok(RecoveryState {
            is_pending: read(row, "is_pending")?,
            swept_version: read(row, "swept_version")?,
        })
    }

    /// The version of each claim's row, or 0 if it has none. The handle must be pinned.
    pub(crate) async fn versions(
        &self,
        ids: &[ClaimId],
        deadline: Instant,
    ) -> Result<Vec<i64>, Failure> {
        let column = |part: usize| Vec::from_iter(ids.iter().map(|id| names(id)[part]));
        let parameters: [Parameter<'_>; 4] = [
            (&column(0), Type::TEXT_ARRAY),
            (&column(1), Type::TEXT_ARRAY),
            (&column(2), Type::TEXT_ARRAY),
            (&self.1.0, Type::INT8),
        ];
        let rows = self.query(VERSIONS, &parameters, deadline).await?;
        if rows.len() != ids.len() {
            return Err(incarnation::changed());
        }
        rows.iter().map(|row| read(row, "version")).collect()
    }

    /// Makes all later versions higher than `version`.
    pub(crate) async fn skip_versions(
        &self,
        version: i64,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.skip(version, false, deadline).await
    }

    /// Like [`Ledger::skip_versions`], and also marks a recovery as pending and starts a new epoch.
    pub(crate) async fn begin_recovery(
        &self,
        version: i64,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.skip(version, true, deadline).await
    }

    async fn skip(&self, version: i64, begin: bool, deadline: Instant) -> Result<(), Failure> {
        let parameters: [Parameter<'_>; 2] = [(&version, Type::INT8), (&begin, Type::BOOL)];
        self.query(SKIP, &parameters, deadline).await.map(drop)
    }

    /// Gives a row a new version without changing the claim.
    pub(crate) async fn bump_version(
        &self,
        id: &ClaimId,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let names = names(id);
        let parameters: [Parameter<'_>; 3] = names.each_ref().map(|name| (name as _, Type::TEXT));
        self.query(BUMP, &parameters, deadline).await.map(drop)
    }
}

fn names(id: &ClaimId) -> [&str; 3] {
    [id.tenant.as_str(), id.scope.as_str(), id.key.as_str()]
}
