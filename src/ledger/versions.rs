//! Row versions, for recovering lost commits from the cache. `coordinator/tiers/recovery.rs` decides.

use super::Ledger;
use super::query::read;
use super::statement::{Parameter, Statement, StatementKind};
use crate::domain::failure::Failure;
use crate::domain::name::ClaimId;
use std::time::Instant;
use tokio_postgres::types::Type;

const VERSIONS: Statement = Statement {
    kind: StatementKind::Service,
    text: "SELECT coalesce((SELECT c.version FROM claimlock.claims c \
             WHERE c.tenant = n.tenant AND c.scope = n.scope AND c.key = n.key), 0) AS version \
           FROM unnest($1, $2, $3) WITH ORDINALITY n (tenant, scope, key, position) \
           ORDER BY n.position",
    idempotent: true,
    batchable: false,
};
const SKIP: Statement = Statement {
    text: "SELECT claimlock.skip_versions($1, $2)",
    ..VERSIONS
};
/// Does not wait for an application's transaction, which may stay open for a long time.
const BUMP: Statement = Statement {
    text: "UPDATE claimlock.claims SET version = nextval('claimlock.version') \
           WHERE (tenant, scope, key) = (SELECT tenant, scope, key FROM claimlock.claims \
             WHERE tenant = $1 AND scope = $2 AND key = $3 FOR UPDATE SKIP LOCKED)",
    ..VERSIONS
};

impl Ledger {
    /// The version of each claim's row, or 0 if it has none.
    pub(crate) async fn versions(
        &self,
        ids: &[ClaimId],
        deadline: Instant,
    ) -> Result<Vec<i64>, Failure> {
        let columns = [0, 1, 2].map(|part| Vec::from_iter(ids.iter().map(|id| names(id)[part])));
        let parameters: [Parameter<'_>; 3] = columns
            .each_ref()
            .map(|column| (column as _, Type::TEXT_ARRAY));
        let rows = self.query(VERSIONS, &parameters, deadline).await?;
        rows.iter().map(|row| read(row, "version")).collect()
    }

    /// Makes all later versions higher than `version`. `invalidate` also starts a new epoch.
    pub(crate) async fn skip_versions(
        &self,
        version: i64,
        invalidate: bool,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let parameters: [Parameter<'_>; 2] = [(&version, Type::INT8), (&invalidate, Type::BOOL)];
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
