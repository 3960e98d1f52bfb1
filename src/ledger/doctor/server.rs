//! What a PostgreSQL is, and how it was set up to keep what it is given.

use super::super::connector::Connector;
use super::{Probe, Unreachable};

/// `server_version_num` of the first whose SQL the schema is written in: functions without a quoted body.
pub const OLDEST_VERSION: i32 = 140_000;

/// What a PostgreSQL is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// Its own name for its version.
    pub version: String,
    /// The same as a number that grows.
    pub version_number: i32,
    /// It copies another.
    pub is_standby: bool,
    /// Transactions of this user write nothing unless they ask for it.
    pub is_read_only: bool,
    /// How the database stores text.
    pub encoding: String,
    /// What is written is forced to the disk.
    pub fsync: bool,
    /// A page that was half written when the machine crashed can be mended.
    pub full_page_writes: bool,
    /// A commit of this user is answered when it is on the disk.
    pub synchronous_commit: bool,
    /// Room is taken back from rows that are over.
    pub autovacuum: bool,
    /// Values that statements of this user are called with can get into its log.
    pub logs_values: bool,
    /// Who asks, as SQL has it.
    pub user: String,
    /// The database, as SQL has it.
    pub database: String,
    /// Whether the user may bring the schema to what is needed.
    pub may_migrate: bool,
}

pub(super) async fn inspect(probe: &mut Probe) -> Result<Server, Unreachable> {
    const SERVER: &str = "
        SELECT current_setting('server_version'), current_setting('server_version_num')::int,
          pg_is_in_recovery(), current_setting('default_transaction_read_only') = 'on',
          current_setting('server_encoding'), current_setting('fsync') = 'on',
          current_setting('full_page_writes') = 'on', current_setting('synchronous_commit') <> 'off',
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
        synchronous_commit: row.try_get(7)?,
        autovacuum: row.try_get(8)?,
        logs_values: row.try_get(9)?,
        user: row.try_get(10)?,
        database: row.try_get(11)?,
        may_migrate: row.try_get(12)?,
    })
}

/// How many connections there are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connections {
    /// That this user may have at the same time, where nobody else has any.
    pub limit: i64,
    /// That anybody has now.
    pub in_use: i64,
    /// Whether it is PostgreSQL itself that takes them.
    pub pooling: Pooling,
}

/// Who gets which connection of PostgreSQL's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pooling {
    /// Each client one of its own, as far as can be seen.
    None,
    /// Each transaction.
    ByTransaction,
    /// Each statement: there are no transactions of more than one.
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

/// Two clients that are served by the same process share a pooler's connections. One that others keep busy gives each
/// transaction another, so that one client is served by several.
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
    // A pooler that goes by statements ends the connection on which somebody begins a transaction.
    let begun = other
        .with_timeout(other.client.batch_execute("BEGIN"))
        .await?;
    Ok(match begun {
        Ok(()) => Pooling::ByTransaction,
        Err(_) => Pooling::ByStatement,
    })
}
