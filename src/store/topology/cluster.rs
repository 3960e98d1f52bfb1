//! Finds the primaries of a Redis Cluster.
//!
//! Nodes learn of a change at different times, and a partitioned one may never learn of it. So the
//! polled node changes regularly, and configuration epochs keep a stale one from undoing a failover.

use super::Topology;
use super::slots::{self, SlotRange};
use crate::store::commands::{self, Hello, info_field, query_each};
use crate::store::connector::Connector;
use crate::store::connector::MultiplexedConnection;
use crate::store::pool::{connect_timeout, max_connect_timeout};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use redis::{ConnectionAddr, RedisResult, Value};
use std::collections::HashMap;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Limits the polls that redirects trigger.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Each seed is polled on a fresh connection this often, in case it now leads to another node.
const SEED_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for a node before also trying the next.
const HEDGE_DELAY: Duration = Duration::from_millis(150);

/// The cluster according to one node.
#[derive(Debug, Default)]
pub(in crate::store) struct View {
    /// Whether `cluster_state` is `ok`.
    pub(in crate::store) is_up: bool,
    /// Sorted by slot.
    pub(in crate::store) primaries: Vec<(SlotRange, ConnectionAddr)>,
    /// The primaries and their available replicas.
    members: Vec<ConnectionAddr>,
    /// The configuration epoch of every node, by ID.
    epochs: HashMap<String, u64>,
    /// The same for the primaries, by address.
    primary_epochs: HashMap<String, u64>,
    /// Some proxies provide the cluster commands without reporting cluster mode.
    reports_cluster_mode: bool,
}

impl View {
    fn is_same_cluster(&self, other: &Self) -> bool {
        self.epochs.keys().any(|id| other.epochs.contains_key(id))
    }

    /// Whether the views are of two working clusters. Some proxies report no node IDs.
    pub(in crate::store) fn conflicts_with(&self, other: &Self) -> bool {
        let is_working = |view: &Self| view.is_up && !view.epochs.is_empty();
        is_working(self) && is_working(other) && !self.is_same_cluster(other)
    }

    /// Whether this view replaces a primary of `known` with one that has an older epoch.
    pub(in crate::store) fn undoes_failover(&self, known: &Self) -> bool {
        let epoch = |view: &Self, address: &ConnectionAddr| {
            view.primary_epochs.get(&address.to_string()).copied()
        };
        let mut removed = (known.primaries.iter()).filter(|(_, old)| epoch(self, old).is_none());
        removed.any(|(slots, old)| {
            self.primaries.iter().any(|(range, new)| {
                range.contains(slots.start())
                    && epoch(known, new).is_none()
                    && epoch(self, new) < epoch(known, old)
            })
        })
    }
}

/// Queries the node of `connector`.
pub(in crate::store) async fn query(
    connector: &Connector,
    connection: &mut MultiplexedConnection,
) -> RedisResult<View> {
    let mut pipeline = redis::pipe();
    pipeline.cmd("HELLO");
    for subcommand in ["INFO", "SLOTS", "NODES"] {
        pipeline.cmd("CLUSTER").arg(subcommand);
    }
    let [hello, info, ranges, nodes] = query_each(connection, &pipeline).await?;
    let hello = Hello::from_reply(hello);
    if ranges.is_err() {
        hello.require_mode("cluster")?;
    }
    let ranges: Vec<Vec<Value>> = commands::parse(ranges)?;
    let info: String = commands::parse(info)?;
    let nodes: String = commands::parse(nodes)?;
    let epochs = nodes.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        Some((fields.next()?.to_owned(), fields.nth(5)?.parse().ok()?))
    });
    let mut view = View {
        epochs: epochs.collect(),
        reports_cluster_mode: hello.get("mode") == Some("cluster"),
        is_up: info_field(&info, "cluster_state") == Some("ok"),
        ..View::default()
    };
    for range in &ranges {
        let range_slots: SlotRange = field(range, 0)?..=field(range, 1)?;
        if range_slots.is_empty() || !slots::ALL.contains(range_slots.end()) {
            return Err(commands::error("invalid slot range in CLUSTER SLOTS"));
        }
        for index in 2..range.len() {
            let node: Vec<Value> = field(range, index)?;
            let address = announced_address(connector, field(&node, 0)?, field(&node, 1)?);
            if index == 2 {
                view.primaries.push((range_slots.clone(), address.clone()));
                let id: String = field(&node, 2).unwrap_or_default();
                let epoch = view.epochs.get(&id).copied().unwrap_or(0);
                view.primary_epochs.insert(address.to_string(), epoch);
            }
            if !view.members.contains(&address) {
                view.members.push(address);
            }
        }
    }
    view.primaries.sort_by_key(|(range, _)| *range.start());
    Ok(view)
}

fn field<T: redis::FromRedisValue>(fields: &[Value], index: usize) -> RedisResult<T> {
    commands::parse(Ok(fields.get(index).cloned().unwrap_or(Value::Nil)))
}

/// A node that announces no host is on the host that was queried.
fn announced_address(queried: &Connector, host: Option<String>, port: u16) -> ConnectionAddr {
    let host = host.filter(|host| !matches!(&**host, "" | "0.0.0.0" | "::"));
    match (&host, queried.info().addr()) {
        (Some(host), _)
        | (None, ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. }) => {
            queried.address(host.clone(), port)
        }
        (None, socket) => socket.clone(),
    }
}

/// Keeps the layout current. Never returns.
pub(super) async fn follow(topology: &Topology) {
    let mut redirects = topology.signals.redirected_by.subscribe();
    let mut poller = Poller {
        topology,
        known: View::default(),
        candidates: topology.connector.seeds(),
        connection: None,
    };
    let seeds = topology.connector.seeds();
    let seed_interval = SEED_CHECK_INTERVAL / u32::try_from(seeds.len()).unwrap_or(u32::MAX);
    // Leave some polls for the other members.
    let seed_interval = seed_interval.max(2 * POLL_INTERVAL);
    let (mut seeds, mut seed_checked) = (seeds.iter().cycle(), Instant::now());
    loop {
        if seed_checked.elapsed() >= seed_interval
            && let Some(seed) = seeds.next()
        {
            poller.prefer(seed);
            (poller.connection, seed_checked) = (None, Instant::now());
        }
        let problem = poller.refresh().await.err();
        // The polled node may be on the wrong side of a partition.
        if problem.is_some() || topology.layout().nodes.iter().any(|n| n.is_unreachable()) {
            poller.candidates.rotate_left(1);
        }
        topology.set_problem(problem);
        tokio::time::sleep(MIN_POLL_INTERVAL).await;
        let redirect = tokio::time::timeout(POLL_INTERVAL - MIN_POLL_INTERVAL, redirects.changed());
        if redirect.await.is_ok()
            && let Some(address) = &*redirects.borrow_and_update()
        {
            poller.prefer(address);
        }
    }
}

struct Poller<'a> {
    topology: &'a Topology,
    known: View,
    /// The seeds and known members, in the order to try them. Never empty.
    candidates: Vec<ConnectionAddr>,
    /// To the node that responded last.
    connection: Option<(ConnectionAddr, MultiplexedConnection)>,
}

impl Poller<'_> {
    fn prefer(&mut self, address: &ConnectionAddr) {
        let index = self.candidates.iter().position(|c| c == address);
        self.candidates.rotate_left(index.unwrap_or(0));
    }

    async fn refresh(&mut self) -> Result<(), String> {
        let response = self.first_response().await;
        self.connection = None;
        let (address, connection, view) = response?;
        self.connection = Some((address.clone(), connection));
        self.prefer(&address);
        if !view.is_up || view.primaries.is_empty() {
            return Err(format!(
                "{address} reports that the cluster is down: slots are not served, or most \
                 primaries are unreachable"
            ));
        }
        if !view.is_same_cluster(&self.known) {
            self.require_agreement(&address, &view).await?;
        }
        if view.reports_cluster_mode {
            self.topology.signals.found_cluster.cancel();
        }
        if view.primaries != self.known.primaries {
            self.topology.update(&view.primaries, true);
        }
        self.candidates = self.topology.connector.seeds();
        for member in &view.members {
            if !self.candidates.contains(member) {
                self.candidates.push(member.clone());
            }
        }
        self.prefer(&address);
        self.known = view;
        Ok(())
    }

    /// Fails if another seed leads to a different cluster than `address`, as when one was
    /// reassigned. Alternating between two clusters would grant every lock twice.
    async fn require_agreement(&self, address: &ConnectionAddr, view: &View) -> Result<(), String> {
        let timeout = connect_timeout(&self.topology.settings);
        let mut seeds = self.topology.connector.seeds();
        seeds.retain(|seed| seed != address);
        let polls = seeds
            .iter()
            .map(|s| tokio::time::timeout(timeout, self.poll(s)));
        let mut responses = join_all(polls).await.into_iter().flatten().flatten();
        match responses.find(|(_, _, other)| other.conflicts_with(view)) {
            Some((seed, ..)) => Err(format!(
                "{address} and {seed} belong to different clusters; check redis-url"
            )),
            None => Ok(()),
        }
    }

    /// Tries the candidates in order, without waiting for a frozen one to time out.
    async fn first_response(
        &self,
    ) -> Result<(ConnectionAddr, MultiplexedConnection, View), String> {
        let mut candidates = self.candidates.iter();
        let mut attempts = FuturesUnordered::new();
        let mut errors = Vec::new();
        loop {
            if let Some(address) = candidates.next() {
                attempts.push(self.poll(address));
            }
            match tokio::time::timeout(HEDGE_DELAY, attempts.next()).await {
                Ok(Some(Ok(response))) => return Ok(response),
                Ok(Some(Err(error))) => errors.push(error),
                Ok(None) => break,
                Err(_) => {}
            }
        }
        errors.sort();
        Err(errors.join("; "))
    }

    async fn poll(
        &self,
        address: &ConnectionAddr,
    ) -> Result<(ConnectionAddr, MultiplexedConnection, View), String> {
        let connector = self.topology.connector.at(address);
        let open = self.connection.clone().filter(|(to, _)| to == address);
        let polled = commands::within(max_connect_timeout(&self.topology.settings), async {
            let mut connection = connector.reuse(open.map(|(_, open)| open)).await?;
            let view = query(&connector, &mut connection).await?;
            if view.is_same_cluster(&self.known) {
                if view.undoes_failover(&self.known) {
                    return Err(commands::error(
                        "names a deposed primary; if that is intended, restart this instance",
                    ));
                }
            } else if !self.topology.connector.seeds().contains(address) {
                // The address of a former member was reassigned.
                return Err(commands::error("no longer belongs to this cluster"));
            }
            Ok((address.clone(), connection, view))
        });
        polled.await.map_err(|error| {
            let error = connector.explain_tls_error(error);
            format!("cluster node {address}: {error}")
        })
    }
}
