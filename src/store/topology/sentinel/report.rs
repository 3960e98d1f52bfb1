//! What one Sentinel reports, and the evidence of which deployment it belongs to.
//!
//! Sentinel has no deployment ID, and most deployments call their primary `mymaster`. The best
//! evidence is the primary's data: a foreign Sentinel at a peer's address soon knows our Sentinels.

use crate::store::commands::{self, Hello, info_field, query_all, query_each};
use crate::store::connector::Connector;
use crate::store::keys;
use redis::aio::MultiplexedConnection;
use redis::{ConnectionAddr, RedisResult, Value};
use std::collections::{HashMap, HashSet};
use std::time::Duration;

type Fields = HashMap<String, String>;

/// The primary according to one Sentinel.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(super) sentinel: String,
    pub(crate) primary: ConnectionAddr,
    /// Increases with every failover.
    pub(super) epoch: u64,
    /// The other Sentinels by ID, with their addresses unless they are down. `None` without
    /// permission.
    pub(crate) peers: Option<HashMap<String, Option<ConnectionAddr>>>,
    /// Whether the primary is down, and no failover is in progress.
    pub(super) is_stuck: bool,
    /// Whether this Sentinel leads a failover. The others learn of it only after the promotion.
    pub(super) is_failing_over: bool,
    /// The time since the primary last replied to a ping. They are at most a second apart.
    pub(super) silence: Duration,
    /// Identifies the Sentinel under any ACL, because another process needs another connection.
    pub(super) connection_id: u64,
    /// The run IDs of the primary and the peers.
    pub(super) run_ids: HashSet<String>,
    /// The primary's replication IDs and data loss marker. Like `role`, set by `inspect_primary`.
    pub(super) data_ids: HashSet<String>,
    pub(super) role: Option<Role>,
}

/// What is at the address of the primary, from least to most credible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Replica,
    Unreachable,
    Primary,
}

impl Report {
    pub(crate) fn is_same_deployment(&self, other: &Self) -> bool {
        let has_data = [self.role, other.role] == [Some(Role::Primary); 2];
        self.primary == other.primary
            || !self.data_ids.is_disjoint(&other.data_ids)
            || !(has_data || self.run_ids.is_disjoint(&other.run_ids))
    }

    pub(super) fn has_peers(&self) -> bool {
        self.peers.as_ref().is_some_and(|peers| !peers.is_empty())
    }

    /// A Sentinel can be listed by name and learned by IP. Each omits only itself from its peers.
    pub(super) fn is_same_sentinel(&self, other: &Self) -> bool {
        self.has_peers() && self.peers == other.peers
    }

    /// Adds the role of the primary, and the IDs that a promoted replica inherits. Writes nothing.
    pub(crate) async fn inspect_primary(&mut self, data: &Connector, timeout: Duration) {
        let mut pipeline = redis::pipe();
        pipeline.cmd("HELLO").get(keys::data_marker(0));
        pipeline.cmd("INFO").arg("replication");
        let replies = commands::within(timeout, async {
            let mut connection = data.at(&self.primary).connect().await?;
            query_each(&mut connection, &pipeline).await
        });
        let Ok([hello, marker, info]) = replies.await else {
            self.role = Some(Role::Unreachable);
            return;
        };
        let is_primary = Hello::from_reply(hello).require_primary();
        self.role = Some(is_primary.map_or(Role::Replica, |()| Role::Primary));
        let [marker, info] =
            [marker, info].map(|r| commands::parse::<String>(r).unwrap_or_default());
        let lineage = ["master_replid", "master_replid2"].map(|name| info_field(&info, name));
        self.data_ids = ids(lineage.into_iter().flatten().chain([&*marker]));
    }
}

/// Whether most Sentinels have recently reached `primary`, and none knows of a later failover.
/// `listed` is their number if they may not be asked for their peers.
pub(in crate::store::topology) fn confirm(
    reports: &[Report],
    primary: &ConnectionAddr,
    max_silence: Duration,
    listed: usize,
) -> bool {
    let mut agreeing: Vec<&Report> = Vec::new();
    for report in reports {
        let is_counted = agreeing.iter().any(|it| it.is_same_sentinel(report));
        if report.primary == *primary && report.silence <= max_silence && !is_counted {
            agreeing.push(report);
        }
    }
    let sizes = (agreeing.iter()).filter_map(|it| Some(it.peers.as_ref()?.len() + 1));
    let epoch = agreeing.iter().map(|it| it.epoch).max();
    2 * agreeing.len() > sizes.max().unwrap_or(listed)
        && !(reports.iter()).any(|it| it.is_failing_over || Some(it.epoch) > epoch)
}

/// Redis reports a missing ID as empty or as zeros.
fn ids<'a>(ids: impl Iterator<Item = &'a str>) -> HashSet<String> {
    let present = ids.filter(|id| id.bytes().any(|byte| byte != b'0'));
    present.map(str::to_owned).collect()
}

/// Queries the Sentinel of `connector`. The inner error leaves the connection usable.
pub(crate) async fn query(
    connector: &Connector,
    connection: &mut MultiplexedConnection,
    name: &str,
    with_peers: bool,
) -> RedisResult<RedisResult<Report>> {
    let mut pipeline = redis::pipe();
    pipeline.cmd("HELLO");
    // During a failover, MASTER pairs the new epoch with the old address.
    let subcommands = ["MASTER", "GET-MASTER-ADDR-BY-NAME"].into_iter();
    for subcommand in subcommands.chain(with_peers.then_some("SENTINELS")) {
        pipeline.cmd("SENTINEL").arg(subcommand).arg(name);
    }
    let mut replies = query_all(connection, &pipeline).await?.into_iter();
    let [hello, state, address] = std::array::from_fn(|_| replies.next().unwrap_or(Ok(Value::Nil)));
    Hello::from_reply(hello).require_mode("sentinel")?;
    let Some((host, port)): Option<(String, u16)> = commands::parse(address)? else {
        return Ok(Err(commands::error(format!(
            "no primary named {name} is monitored; check the name in redis-url"
        ))));
    };
    let state: Fields = commands::parse(state)?;
    let peers: Option<Vec<Fields>> = replies.next().and_then(|r| commands::parse(r).ok());
    let peer = |peer: &Fields| {
        let is_up = !field(peer, "flags").contains("s_down");
        let port = field(peer, "port").parse().ok().filter(|_| is_up);
        let address = port.map(|port| connector.address(field(peer, "ip").to_owned(), port));
        (field(peer, "runid").to_owned(), address)
    };
    let (servers, flags) = (
        peers.iter().flatten().chain([&state]),
        field(&state, "flags"),
    );
    Ok(Ok(Report {
        sentinel: connector.info().addr().to_string(),
        primary: connector.address(host, port),
        epoch: field(&state, "config-epoch").parse().unwrap_or(0),
        peers: peers.as_ref().map(|peers| peers.iter().map(peer).collect()),
        is_stuck: flags.contains("s_down") && !flags.contains("failover_in_progress"),
        is_failing_over: flags.contains("failover_in_progress"),
        silence: Duration::from_millis(field(&state, "last-ok-ping-reply").parse().unwrap_or(0)),
        connection_id: 0,
        run_ids: ids(servers.map(|server| field(server, "runid"))),
        data_ids: HashSet::new(),
        role: None,
    }))
}

fn field<'a>(fields: &'a Fields, name: &str) -> &'a str {
    fields.get(name).map_or("", String::as_str)
}
