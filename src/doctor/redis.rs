//! Redis diagnostics for `claimlock doctor`: topology, settings, clock and permissions.
//!
//! This module collects facts and `checks` evaluates them. Every step has a timeout, and all test
//! data expires within seconds.

mod clock;
mod connectivity;
mod discovery;
mod permissions;
mod replication;
mod scripts;
mod server;

use crate::store::connector::MultiplexedConnection;
use futures_util::{StreamExt as _, stream};
use redis::{FromRedisValue, RedisError};
use std::time::{Duration, Instant};

pub(crate) use crate::store::sharding::Sharding;
pub(crate) use crate::store::warnings::is_new_enough;
pub(crate) use connectivity::Unreachable;
pub(crate) use discovery::{SeedError, ShardProblem, Topology};
pub(crate) use permissions::Permissions;
pub use permissions::minimal_acl;
pub(crate) use permissions::{CLUSTER_COMMANDS, sentinel_acl};
pub(crate) use replication::AckError;
pub(crate) use scripts::Scripts;
pub(crate) use server::{Memory, Persistence, Role, Server};

use crate::store::capabilities::Capabilities;
use crate::store::connector::{ConnectOptions, Connector};
use crate::store::health::probe_write;
use crate::store::keys;
use claimlock_domain::clock_skew::ClockSkew;
use discovery::{Shard, Survey};

/// Diagnostics of a reachable Redis server.
#[derive(Debug)]
pub(crate) struct Diagnostics {
    /// Round-trip time of a PING.
    pub round_trip: Duration,
    /// Product, version and role.
    pub server: ProbeResult<Server>,
    /// Persistence settings and status.
    pub persistence: ProbeResult<Persistence>,
    /// Memory limit and eviction policy.
    pub memory: ProbeResult<Memory>,
    /// Clock offset and stability.
    pub clock: ProbeResult<ClockSkew>,
    /// The user's ACL permissions.
    pub rights: Permissions,
    /// Result of a test write.
    pub writes: Writes,
    /// Result of the script smoke test.
    pub scripts: Scripts,
}

/// The result of one diagnostic query.
pub(crate) type ProbeResult<T> = Result<T, ProbeError>;

/// Why a diagnostic query failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProbeError {
    /// The command is forbidden or unsupported. Contains the error message.
    Refused(String),
    /// The query timed out.
    NoAnswer,
}

/// The result of a test write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Writes {
    /// The write succeeded.
    Taken,
    /// Redis is out of memory.
    OutOfMemory,
    /// Writes are disabled because persistence is failing.
    CannotPersist,
    /// The server is a read-only replica.
    ReadOnly,
    /// `min-replicas-to-write` is not satisfied.
    TooFewReplicas,
    /// Permission denied. See [`Diagnostics::rights`].
    Forbidden,
    /// Any other error, with its message.
    Otherwise(String),
    /// The write timed out.
    NoAnswer,
}

/// Diagnostics of a topology and all its primaries.
pub(crate) struct Deployment {
    pub(crate) topology: Topology,
    /// By address, as are `primaries`.
    pub(crate) seed_errors: Vec<(String, SeedError)>,
    pub(crate) primaries: Vec<(String, Result<Primary, Unreachable>)>,
    pub(crate) replica_acks: Option<u8>,
    /// Set if the seeds are Sentinels.
    pub(crate) sentinel_acl: Option<String>,
}

/// Diagnostics of one primary, including its replication.
pub(crate) struct Primary {
    pub(crate) diagnostics: Diagnostics,
    /// Online replicas, if known.
    pub(crate) replicas: Option<usize>,
    /// `None` if acknowledgements are not configured, or an earlier check failed.
    pub(crate) acks: Option<Result<(), AckError>>,
    /// Why WAIT is unavailable, if the default acknowledgements would use it.
    pub(crate) wait_refusal: Option<String>,
    /// `None` outside a cluster.
    pub(crate) requires_full_coverage: Option<ProbeResult<bool>>,
    pub(crate) sharding: Sharding,
}

/// Limits connections, because each script test connects to every shard.
const CONCURRENT_PRIMARIES: usize = 4;

/// Runs all diagnostics on one standalone server. `timeout` applies to each query.
///
/// # Errors
///
/// Fails if Redis is unreachable or rejects the connection.
pub(crate) async fn examine(
    options: impl Into<ConnectOptions>,
    timeout: Duration,
) -> Result<Diagnostics, Unreachable> {
    let options = options.into();
    let shard = Shard::standalone(connector(&options)?.info().addr());
    Ok(examine_primary(&options, &shard, timeout)
        .await?
        .diagnostics)
}

/// Discovers the primaries and runs all diagnostics on each.
pub(crate) async fn examine_deployment(
    options: &ConnectOptions,
    timeout: Duration,
) -> Result<Deployment, Unreachable> {
    let connector = connector(options)?;
    let mut survey = Survey {
        connector: &connector,
        timeout,
        errors: Vec::new(),
    };
    let (topology, shards) = survey.run().await?;
    let primaries = stream::iter(shards).map(async |shard| {
        let primary = examine_primary(options, &shard, timeout).await;
        (shard.address.to_string(), primary)
    });
    Ok(Deployment {
        topology,
        seed_errors: survey.errors,
        primaries: primaries.buffered(CONCURRENT_PRIMARIES).collect().await,
        replica_acks: connector.endpoint().replica_acks,
        sentinel_acl: sentinel_acl(options),
    })
}

fn connector(options: &ConnectOptions) -> Result<Connector, Unreachable> {
    Connector::new(options.clone()).map_err(|bad| Unreachable::Otherwise(bad.to_string()))
}

async fn examine_primary(
    options: &ConnectOptions,
    shard: &Shard,
    timeout: Duration,
) -> Result<Primary, Unreachable> {
    let mut probe = Probe::connect(connector(options)?.at(&shard.address), timeout).await?;
    let round_trip = probe.ping().await?;
    let (key, requires_full_coverage) = if shard.is_cluster() {
        let key = shard.pick(|| keys::probe(rand::random()), String::clone);
        let is_required = replication::requires_full_coverage(&mut probe).await;
        (key, Some(is_required))
    } else {
        (keys::PROBE.to_owned(), None)
    };
    let mut diagnostics = Diagnostics {
        round_trip,
        server: server::inspect(&mut probe).await,
        persistence: server::inspect_persistence(&mut probe).await,
        memory: server::inspect_memory(&mut probe).await,
        clock: clock::inspect(&mut probe).await,
        rights: permissions::inspect(&mut probe, shard, &key).await,
        writes: inspect_writes(&mut probe, &key).await,
        scripts: Scripts::NotRun,
    };
    let replicas = replication::count_replicas(&mut probe).await;
    let mut wait_refusal = None;
    if probe.connector.endpoint().replica_acks.is_none() && replicas > Some(0) {
        wait_refusal = replication::wait_refusal(&mut probe).await;
    }
    let cluster_key = shard.is_cluster().then_some(key.as_str());
    let found = probe.with_timeout(async |c| Capabilities::probe(c, cluster_key).await);
    // The other checks report why a probe was inconclusive.
    let found = found.await.unwrap_or_default();
    let mut acks = None;
    if diagnostics.rights.missing.is_empty() && diagnostics.writes == Writes::Taken {
        acks = replication::test_acks(&mut probe, &key).await;
        if let Some(cause) = found.problem.or(found.warning) {
            let step = "capability probe";
            diagnostics.scripts = Scripts::Fail { step, cause };
        } else if acks.as_ref().is_none_or(Result::is_ok) {
            diagnostics.scripts = scripts::run(options.clone(), shard, &mut probe).await;
        }
    }
    Ok(Primary {
        diagnostics,
        replicas,
        acks,
        wait_refusal,
        requires_full_coverage,
        sharding: found.sharding,
    })
}

async fn inspect_writes(probe: &mut Probe, key: &str) -> Writes {
    match probe
        .with_timeout(async |c| probe_write(c, key).await)
        .await
    {
        Ok(()) => Writes::Taken,
        Err(QueryError::NoAnswer) => Writes::NoAnswer,
        Err(QueryError::Error(error)) => match error.code() {
            Some("OOM") => Writes::OutOfMemory,
            Some("MISCONF") => Writes::CannotPersist,
            Some("READONLY") => Writes::ReadOnly,
            Some("NOREPLICAS") => Writes::TooFewReplicas,
            Some("NOPERM") => Writes::Forbidden,
            _ => Writes::Otherwise(error.to_string()),
        },
    }
}

const REFUSALS: [&str; 3] = ["NOPERM", "MISCONF", "MASTERDOWN"];

/// A connection for sequential diagnostic queries.
struct Probe {
    connector: Connector,
    connection: MultiplexedConnection,
    timeout: Duration,
    user: String,
    /// After one timeout, later queries fail immediately so that timeouts do not add up.
    timed_out: bool,
}

enum QueryError {
    Error(RedisError),
    NoAnswer,
}

impl From<QueryError> for ProbeError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Error(error) => Self::Refused(
                error
                    .detail()
                    .map_or_else(|| error.to_string(), str::to_owned),
            ),
            QueryError::NoAnswer => Self::NoAnswer,
        }
    }
}

impl Probe {
    async fn connect(connector: Connector, timeout: Duration) -> Result<Self, Unreachable> {
        let user = connector.info().redis_settings().username();
        let user = user.unwrap_or("default").to_owned();
        match tokio::time::timeout(timeout, connector.connect()).await {
            Ok(connected) => Ok(Self {
                connection: connected.map_err(|error| Unreachable::of(&error))?,
                connector,
                timeout,
                user,
                timed_out: false,
            }),
            Err(_) => Err(Unreachable::NoAnswer),
        }
    }

    async fn ping(&mut self) -> Result<Duration, Unreachable> {
        let sent = Instant::now();
        match self.query::<redis::Value>(&redis::cmd("PING")).await {
            Ok(_) => Ok(sent.elapsed()),
            // These errors still prove that the server is reachable.
            Err(QueryError::Error(error)) if REFUSALS.contains(&error.code().unwrap_or("")) => {
                Ok(sent.elapsed())
            }
            Err(QueryError::Error(error)) => Err(Unreachable::of(&error)),
            Err(QueryError::NoAnswer) => Err(Unreachable::NoAnswer),
        }
    }

    async fn query<T: FromRedisValue>(&mut self, command: &redis::Cmd) -> Result<T, QueryError> {
        self.with_timeout(async |c| command.query_async(c).await)
            .await
    }

    async fn with_timeout<T>(
        &mut self,
        request: impl AsyncFnOnce(&mut MultiplexedConnection) -> Result<T, RedisError>,
    ) -> Result<T, QueryError> {
        if self.timed_out {
            return Err(QueryError::NoAnswer);
        }
        match tokio::time::timeout(self.timeout, request(&mut self.connection)).await {
            Ok(result) => result.map_err(QueryError::Error),
            Err(_) => {
                self.timed_out = true;
                Err(QueryError::NoAnswer)
            }
        }
    }
}
