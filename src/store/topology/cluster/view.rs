//! The slot map and membership that one cluster node reports.

use crate::store::commands::{self, Hello, info_field, query_each};
use crate::store::connector::{Connector, MultiplexedConnection};
use crate::store::topology::slots::{self, SlotRange};
use redis::{ConnectionAddr, RedisResult, Value};
use std::collections::{BTreeMap, HashMap};

/// Stands for a node whose peers found another process at its address. Connections to it fail.
pub(crate) fn no_address() -> ConnectionAddr {
    ConnectionAddr::Tcp("0.0.0.0".to_owned(), 0)
}

/// The cluster according to one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    /// Whether `cluster_state` is `ok`.
    pub(crate) is_up: bool,
    /// Sorted by slot.
    pub(crate) primaries: Vec<(SlotRange, ConnectionAddr)>,
    /// The node ID for each entry of `primaries`.
    pub(super) primary_ids: Vec<String>,
    /// The primaries and their available replicas, by ID.
    pub(super) members: BTreeMap<String, ConnectionAddr>,
    /// The configuration epoch of every node, by ID.
    pub(super) epochs: HashMap<String, u64>,
    /// The highest epoch that the node has seen.
    current_epoch: u64,
    pub(super) own_id: Option<String>,
    /// The slots that the node is migrating key by key.
    pub(crate) migrating: Vec<u16>,
    /// Some proxies provide the cluster commands without reporting cluster mode.
    pub(super) reports_cluster_mode: bool,
}

impl View {
    pub(super) fn is_same_cluster(&self, other: &Self) -> bool {
        self.epochs.keys().any(|id| other.epochs.contains_key(id))
    }

    /// Not the opposite of `is_same_cluster`, because some proxies report no node IDs.
    pub(crate) fn is_other_cluster(&self, other: &Self) -> bool {
        !self.epochs.is_empty() && !other.epochs.is_empty() && !self.is_same_cluster(other)
    }

    /// Whether the views are of two working clusters.
    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        self.is_up && other.is_up && self.is_other_cluster(other)
    }

    pub(crate) fn unassigned_slots(&self) -> usize {
        let assigned = self.primaries.iter().map(|(range, _)| range.len()).sum();
        slots::ALL.len().saturating_sub(assigned)
    }

    /// Whether the node considers itself the primary of all these slots.
    pub(crate) fn serves(&self, slots: &SlotRange) -> bool {
        self.owners().any(|((range, _), id)| {
            let is_own = self.own_id.as_ref().is_none_or(|own| own == id);
            is_own && range.contains(slots.start()) && range.contains(slots.end())
        })
    }

    fn owners(&self) -> impl Iterator<Item = (&(SlotRange, ConnectionAddr), &String)> {
        self.primaries.iter().zip(&self.primary_ids)
    }

    /// Whether this view replaces a primary of `known` with one that has an older epoch, because it
    /// has missed a failover. An operator who replaces a dead shard does so on purpose.
    pub(crate) fn undoes_failover(
        &self,
        known: &Self,
        is_dead: impl Fn(&ConnectionAddr) -> bool,
    ) -> bool {
        known.owners().any(|((slots, address), old)| {
            let epoch = known.epochs.get(old);
            let is_informed = match self.epochs.get(old) {
                None => is_dead(address) && Some(&self.current_epoch) >= epoch,
                seen => seen >= epoch || self.primary_ids.contains(old),
            };
            !is_informed
                && self.owners().any(|((range, _), new)| {
                    range.contains(slots.start())
                        && !known.primary_ids.contains(new)
                        && self.epochs.get(new) < epoch
                })
        })
    }

    /// The address that this view has for the node that reported `other`.
    pub(super) fn address_of(&self, other: &Self) -> Option<&ConnectionAddr> {
        self.members.get(other.own_id.as_ref()?)
    }

    pub(super) fn set_own_address(&mut self, address: &ConnectionAddr) {
        let primaries = self.primaries.iter_mut().map(|(_, primary)| primary);
        for (id, entry) in self
            .primary_ids
            .iter()
            .zip(primaries)
            .chain(&mut self.members)
        {
            if self.own_id.as_ref() == Some(id) {
                entry.clone_from(address);
            }
        }
    }
}

/// Queries the node of `connector`.
pub(crate) async fn query(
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
    let mut ranges: Vec<Vec<Value>> = commands::parse(ranges)?;
    ranges.sort_by_key(|range| field::<u16>(range, 0).ok());
    let info: String = commands::parse(info)?;
    let nodes: String = commands::parse(nodes)?;
    let is_own = |line: &&str| (line.split(' ').nth(2)).is_some_and(|f| f.contains("myself"));
    let mut own = nodes.lines().find(is_own).unwrap_or("").split_whitespace();
    let migrating = |entry: &str| entry.strip_prefix('[')?.split_once("->")?.0.parse().ok();
    let current_epoch = info_field(&info, "cluster_current_epoch").and_then(|e| e.parse().ok());
    let mut view = View {
        epochs: commands::cluster_epochs(&nodes),
        current_epoch: current_epoch.unwrap_or(0),
        own_id: own.next().map(str::to_owned),
        migrating: own.filter_map(migrating).collect(),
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
            let id: String = field(&node, 2).unwrap_or_else(|_| address.to_string());
            if index == 2 {
                view.primaries.push((range_slots.clone(), address.clone()));
                view.primary_ids.push(id.clone());
            }
            view.members.insert(id, address);
        }
    }
    Ok(view)
}

fn field<T: redis::FromRedisValue>(fields: &[Value], index: usize) -> RedisResult<T> {
    commands::parse(Ok(fields.get(index).cloned().unwrap_or(Value::Nil)))
}

/// A node that announces no host is on the host that was queried.
fn announced_address(queried: &Connector, host: Option<String>, port: u16) -> ConnectionAddr {
    if port == 0 {
        return no_address();
    }
    let host = host.filter(|host| !matches!(&**host, "" | "0.0.0.0" | "::"));
    match (&host, queried.info().addr()) {
        (Some(host), _)
        | (None, ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. }) => {
            queried.address(host.clone(), port)
        }
        (None, socket) => socket.clone(),
    }
}
