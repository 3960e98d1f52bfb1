//! Checks schema privileges and table statistics.

use super::{Contents, Probe, Unreachable};

/// The result of the privilege check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Permissions {
    /// Missing privileges, in GRANT syntax.
    pub missing: Vec<String>,
    /// Statements that grant all required privileges to a user who does not own the schema.
    pub grants: String,
}

impl Permissions {
    /// Whether nothing is missing but the fast paths, which only raise throughput.
    pub(crate) fn are_sufficient(&self) -> bool {
        let mut names = self.missing.iter().map(|grant| grant.rsplit('.').next());
        names.all(|name| matches!(name, Some("claim_batch" | "complete_batch")))
    }
}

/// Statistics of the claims table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claims {
    /// Estimated row count.
    pub rows: i64,
    /// Size on disk in bytes, including indexes.
    pub bytes: i64,
    /// Autovacuum is disabled for this table.
    pub is_left_by_autovacuum: bool,
    /// Rows that should have been swept by now, up to [`OVERDUE_COUNTED`].
    pub overdue: i64,
    /// Seconds since the oldest such row became due.
    pub overdue_for: i64,
}

/// Whether applications may complete claims themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Application {
    /// The `claimlock_application` role has the required privileges.
    May,
    /// The role exists but lacks privileges.
    MayNot,
    /// The role does not exist.
    Absent,
}

/// The count of overdue rows stops at this value.
pub(crate) const OVERDUE_COUNTED: i64 = 100_000;

/// The grants required by a user who does not own the schema.
fn grants(user: &str) -> String {
    format!(
        "GRANT USAGE ON SCHEMA claimlock TO {user}; \
         GRANT SELECT, INSERT, UPDATE, DELETE ON claimlock.claims TO {user}; \
         GRANT SELECT, UPDATE ON claimlock.epoch, claimlock.service TO {user}; \
         GRANT SELECT ON claimlock.schema_history TO {user}; \
         GRANT USAGE ON SEQUENCE claimlock.version TO {user}; \
         GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA claimlock TO {user};"
    )
}

pub(super) async fn inspect(probe: &mut Probe) -> Result<Contents, Unreachable> {
    let rights = inspect_permissions(probe).await?;
    Ok(Contents {
        claims: if rights.are_sufficient() {
            Some(inspect_claims(probe).await?)
        } else {
            None
        },
        rights,
        application: inspect_application(probe).await?,
    })
}

/// Uses OIDs from the public catalogs, because resolving a name needs USAGE on its schema.
async fn inspect_permissions(probe: &mut Probe) -> Result<Permissions, Unreachable> {
    const MISSING: &str = "
        WITH schema AS (SELECT n.oid FROM pg_namespace n WHERE n.nspname = 'claimlock'),
          relation AS (SELECT c.oid, c.relname FROM pg_class c, schema s WHERE c.relnamespace = s.oid),
          needed (relname, privilege) AS (VALUES
            ('claims', 'SELECT'), ('claims', 'INSERT'), ('claims', 'UPDATE'), ('claims', 'DELETE'),
            ('epoch', 'SELECT'), ('epoch', 'UPDATE'), ('service', 'SELECT'), ('service', 'UPDATE'),
            ('schema_history', 'SELECT'))
        SELECT 'USAGE ON SCHEMA claimlock' FROM schema s WHERE NOT has_schema_privilege(s.oid, 'USAGE')
        UNION ALL
        SELECT n.privilege || ' ON claimlock.' || n.relname FROM needed n JOIN relation r USING (relname)
          WHERE NOT has_table_privilege(r.oid, n.privilege)
        UNION ALL
        SELECT 'USAGE ON SEQUENCE claimlock.version' FROM relation r
          WHERE CASE WHEN r.relname = 'version' THEN NOT has_sequence_privilege(r.oid, 'USAGE') END
        UNION ALL
        SELECT 'EXECUTE ON FUNCTION claimlock.' || p.proname FROM pg_proc p, schema s
          WHERE p.pronamespace = s.oid AND p.proname NOT IN ('complete', 'complete_response', 'abandon')
            AND NOT has_function_privilege(p.oid, 'EXECUTE')";

    let missing = probe.rows(MISSING).await?;
    let missing: Result<_, _> = missing.iter().map(|row| row.try_get(0)).collect();
    let user = probe.row("SELECT quote_ident(current_user)").await?;
    Ok(Permissions {
        missing: missing?,
        grants: grants(user.try_get(0)?),
    })
}

async fn inspect_claims(probe: &mut Probe) -> Result<Claims, Unreachable> {
    let sql = format!(
        "SELECT greatest(c.reltuples::bigint, pg_stat_get_live_tuples(c.oid)), pg_total_relation_size(c.oid),
           coalesce('autovacuum_enabled=false' = ANY (c.reloptions), false),
           (SELECT count(*) FROM (SELECT FROM claimlock.claims d WHERE d.sweep_at < now() LIMIT {OVERDUE_COUNTED}) due),
           coalesce(
             (SELECT extract(epoch FROM now() - d.sweep_at)::bigint FROM claimlock.claims d ORDER BY d.sweep_at LIMIT 1),
             0
           )
         FROM pg_class c WHERE c.oid = 'claimlock.claims'::regclass"
    );
    let row = probe.row(&sql).await?;
    Ok(Claims {
        rows: row.try_get(0)?,
        bytes: row.try_get(1)?,
        is_left_by_autovacuum: row.try_get(2)?,
        overdue: row.try_get(3)?,
        overdue_for: row.try_get(4)?,
    })
}

async fn inspect_application(probe: &mut Probe) -> Result<Application, Unreachable> {
    const MAY: &str = "
        SELECT bool_and(has_schema_privilege(r.oid, n.oid, 'USAGE') AND has_function_privilege(r.oid, p.oid, 'EXECUTE'))
          FROM pg_roles r, pg_namespace n, pg_proc p
          WHERE r.rolname = 'claimlock_application' AND n.nspname = 'claimlock' AND p.pronamespace = n.oid
            AND p.proname IN ('complete', 'abandon')";

    Ok(match probe.row(MAY).await?.try_get(0)? {
        Some(true) => Application::May,
        Some(false) => Application::MayNot,
        None => Application::Absent,
    })
}
