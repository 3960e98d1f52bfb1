//! Reads the PostgreSQL version, durability settings and connection limits.

use super::{Probe, Unreachable};
use claimlock_common::postgres::connector::Connector;

/// Minimum `server_version_num`. The schema uses SQL-standard function bodies.
pub(crate) const OLDEST_VERSION: i32 = 140_000;

/// The version and settings of a PostgreSQL server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Server {
    /// `server_version`.
    pub version: String,
    /// `server_version_num`.
    pub version_number: i32,
    /// The server is a standby.
    pub is_standby: bool,
    /// This user's transactions are read-only by default.
    pub is_read_only: bool,
    /// The database encoding.
    pub encoding: String,
    /// Writes are flushed to disk.
    pub fsync: bool,
    /// Torn pages can be recovered after a crash.
    pub full_page_writes: bool,
    /// The server has a synchronous standby, but this user's commits do not wait for it.
    pub skips_standby: bool,
    /// Autovacuum reclaims dead rows.
    pub autovacuum: bool,
    /// This user's bind parameters can appear in the server log.
    pub logs_values: bool,
    /// The current user, as an SQL identifier.
    pub user: String,
    /// The current database, as an SQL identifier.
    pub database: String,
    /// Whether the user may run migrations.
    pub may_migrate: bool,
}

pub(super) async fn inspect(probe: &mut Probe) -> Result<Server, Unreachable> {
    const SERVER: &str = "
        SELECT current_setting('server_version'), current_setting('server_version_num')::int,
          pg_is_in_recovery(), current_setting('default_transaction_read_only') = 'on',
          current_setting('server_encoding'), current_setting('fsync') = 'on',
          current_setting('full_page_writes') = 'on',
          current_setting('synchronous_standby_names') <> '' AND current_setting('synchronous_commit') IN ('off', 'local'),
          current_setting('autovacuum') = 'on' AND current_setting('track_counts') = 'on',
          current_setting('log_parameter_max_length_on_error') <> '0' OR (
            current_setting('log_parameter_max_length') <> '0' AND (
              current_setting('log_statement') = 'all' OR current_setting('log_min_duration_statement') <> '-1'
              OR current_setting('log_min_duration_sample') <> '-1' OR current_setting('log_transaction_sample_rate') <> '0'
            )
          ),
          quote_ident(current_user), quote_ident(current_database()),
          coalesce(
            (SELECT pg_has_role(n.nspowner, 'USAGE') FROM pg_namespace n WHERE n.nspname = 'claimlock'),
            has_database_privilege(current_database(), 'CREATE')
          )";

    let row = probe.row(SERVER).await?;
    Ok(Server {
        version: row.try_get(0)?,
        version_number: row.try_get(1)?,
        is_standby: row.try_get(2)?,
        is_read_only: row.try_get(3)?,
        encoding: row.try_get(4)?,
        fsync: row.try_get(5)?,
        full_page_writes: row.try_get(6)?,
        skips_standby: row.try_get(7)?,
        autovacuum: row.try_get(8)?,
        logs_values: row.try_get(9)?,
        user: row.try_get(10)?,
        database: row.try_get(11)?,
        may_migrate: row.try_get(12)?,
    })
}

/// Connection limit and usage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Connections {
    /// Maximum connections for this user on an otherwise unused server.
    pub limit: i64,
    /// Connections currently open across all users.
    pub in_use: i64,
    /// The detected pooling mode.
    pub pooling: Pooling,
}

/// The mode of a connection pooler such as PgBouncer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pooling {
    /// No pooling detected.
    None,
    /// Transaction pooling.
    ByTransaction,
    /// Statement pooling, which forbids multi-statement transactions.
    ByStatement,
}

pub(super) async fn inspect_connections(
    probe: &mut Probe,
    connector: &Connector,
) -> Result<Connections, Unreachable> {
    const CONNECTIONS: &str = "
        SELECT least(
            current_setting('max_connections')::bigint - current_setting('superuser_reserved_connections')::bigint
              - coalesce(current_setting('reserved_connections', true)::bigint, 0),
            (SELECT nullif(r.rolconnlimit, -1) FROM pg_roles r WHERE r.rolname = current_user),
            (SELECT nullif(d.datconnlimit, -1) FROM pg_database d WHERE d.datname = current_database())
          ),
          (SELECT coalesce(sum(s.numbackends), 0)::bigint FROM pg_stat_database s)";

    let row = probe.row(CONNECTIONS).await?;
    Ok(Connections {
        limit: row.try_get(0)?,
        in_use: row.try_get(1)?,
        pooling: inspect_pooling(probe, connector).await?,
    })
}

/// Detects a pooler: two clients share a backend, or (under load) one client sees several backends.
async fn inspect_pooling(probe: &mut Probe, connector: &Connector) -> Result<Pooling, Unreachable> {
    const SERVED_BY: &str = "SELECT pg_backend_pid()";
    const TIMES: usize = 4;

    let mut other = Probe::connect(connector, probe.timeout).await?;
    let (mut ours, mut others) = (Vec::<i32>::new(), Vec::<i32>::new());
    for _ in 0..TIMES {
        ours.push(probe.row(SERVED_BY).await?.try_get(0)?);
        others.push(other.row(SERVED_BY).await?.try_get(0)?);
    }
    if ours.iter().all(|process| *process == ours[0]) && !others.contains(&ours[0]) {
        return Ok(Pooling::None);
    }
    // A pooler in statement mode closes the connection on BEGIN.
    let begun = other
        .with_timeout(other.client.batch_execute("BEGIN"))
        .await?;
    Ok(match begun {
        Ok(()) => Pooling::ByTransaction,
        Err(_) => Pooling::ByStatement,
    })
}

/// The primary's standbys, as far as this user can see them.
#[derive(Debug)]
pub(crate) struct Replication {
    /// Whether this user's commits wait for a standby.
    pub(crate) is_synchronous: bool,
    /// Connected replication clients.
    pub(crate) connected: i64,
    /// How many of them are synchronous; `None` without the role `pg_monitor`.
    pub(crate) synchronous: Option<i64>,
}

pub(super) async fn inspect_replication(probe: &mut Probe) -> Result<Replication, Unreachable> {
    const REPLICATION: &str = concat!(
        "SELECT ",
        crate::ledger::replication::is_synchronous!(),
        ", count(*), sum((sync_state IN ('sync', 'quorum'))::int) FROM pg_stat_replication"
    );

    let row = probe.row(REPLICATION).await?;
    Ok(Replication {
        is_synchronous: row.try_get(0)?,
        connected: row.try_get(1)?,
        synchronous: row.try_get(2)?,
    })
}
