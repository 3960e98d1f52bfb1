//! SCAN across shards, failovers and slot migrations. Keys may be repeated but are never omitted,
//! because the ledger import relies on it.
//!
//! A SCAN cursor is valid on one server only, so a node is rescanned if its server changes. On a
//! cluster, a slot is finished once it has stayed on one node throughout that node's scan.

use super::Layout;
use super::node::Node;
use super::server::ServerId;
use super::slots::{SlotSet, slot_of};
use crate::store::commands;
use crate::store::pool::Connection;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use claimlock_domain::page::Position;
use rand::seq::IteratorRandom as _;
use redis::RedisResult;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

/// Marks the entry of `Position::found` that holds the cursor's context.
const CONTEXT_PREFIX: char = '@';

/// Where a scan of the whole store continues.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(in crate::store) struct Cursor {
    #[serde(skip)]
    scan: u64,
    /// The server that returned `scan`.
    server: Option<ServerId>,
    finished: SlotSet,
    shard: Option<ShardScan>,
}

/// A scan in progress on one cluster node.
#[derive(Clone, Serialize, Deserialize)]
struct ShardScan {
    /// Hashed, because clients see page tokens.
    address: u64,
    /// The unfinished slots that the node had at the start.
    at_start: Ownership,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Ownership {
    /// The node's ID and configuration epoch. The epoch changes if a slot leaves and returns.
    version: String,
    /// Excludes migrating slots, whose keys are spread over two nodes.
    slots: SlotSet,
}

impl Cursor {
    /// Splits a position into its cursor, unless the scan is complete, and its carried-over keys.
    pub(in crate::store) fn split(position: &Position) -> (Option<Self>, Vec<String>) {
        let (context, keys): (Vec<_>, _) =
            (position.found.iter().cloned()).partition(|key| key.starts_with(CONTEXT_PREFIX));
        let decode =
            |text: &String| postcard::from_bytes(&URL_SAFE_NO_PAD.decode(&text[1..]).ok()?).ok();
        let context: Self = context.first().and_then(decode).unwrap_or_default();
        (position.cursor.map(|scan| Self { scan, ..context }), keys)
    }

    /// The inverse of `split`.
    pub(in crate::store) fn join(cursor: Option<&Self>, mut keys: Vec<String>) -> Position {
        keys.extend(cursor.map(|cursor| {
            let bytes = postcard::to_vec(cursor).expect("plain fields always serialize");
            format!("{CONTEXT_PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
        }));
        Position {
            cursor: cursor.map(|cursor| cursor.scan),
            found: keys,
        }
    }

    /// The node for the next step. A new one is chosen at random, so that retries get past a node
    /// whose remaining slots are migrating.
    pub(in crate::store) fn node<'a>(&self, layout: &'a Layout) -> Option<&'a Arc<Node>> {
        let current = layout.nodes.iter().find(|node| self.is_scanning(node));
        current.or_else(|| {
            let ranges = layout.ranges.iter();
            let unfinished =
                ranges.filter(|(range, _)| range.clone().any(|s| !self.finished.contains(s)));
            let (_, node) = unfinished.choose(&mut rand::rng())?;
            Some(&layout.nodes[*node])
        })
    }

    fn is_scanning(&self, node: &Node) -> bool {
        (self.shard.as_ref()).is_some_and(|shard| shard.address == address_hash(node))
    }

    /// Runs one SCAN on `node`. Returns the next cursor, or `None` at the end, and the keys.
    pub(in crate::store) async fn step(
        mut self,
        node: &Node,
        conn: &Connection,
        pattern: &str,
        count: usize,
    ) -> RedisResult<(Option<Self>, Vec<String>)> {
        let id = &conn.server().id;
        let previous = self.server.replace(id.clone());
        if previous.is_some_and(|previous| previous.differs_from(id))
            || (self.shard.is_some() && !node.dialer.is_cluster)
        {
            (self.scan, self.shard) = (0, None);
        }
        if node.dialer.is_cluster && !self.is_scanning(node) {
            self.start_shard(node, conn).await?;
        }

        let mut scan = redis::cmd("SCAN");
        scan.arg(self.scan)
            .arg(&["MATCH", pattern, "COUNT"])
            .arg(count);
        let (next, keys): (u64, Vec<Vec<u8>>) = conn.query(&scan).await?;
        self.scan = next;
        // Our keys are ASCII, but unrelated keys that match the pattern may not be.
        let mut keys: Vec<_> = keys.into_iter().flat_map(String::from_utf8).collect();
        if let Some(shard) = &self.shard {
            keys.retain(|key| shard.at_start.slots.contains(slot_of(key)));
        }
        if next != 0 {
            return Ok((Some(self), keys));
        }

        // A demoted primary may have dropped its data to resynchronize.
        conn.require_primary().await?;
        let Some(ShardScan { at_start, .. }) = self.shard.take() else {
            return Ok((None, keys));
        };
        let at_end = Ownership::query(conn).await?;
        if at_end.version == at_start.version {
            self.finished = SlotSet::matching(|slot| {
                self.finished.contains(slot)
                    || (at_start.slots.contains(slot) && at_end.slots.contains(slot))
            });
        }
        Ok(((!self.finished.is_full()).then_some(self), keys))
    }

    async fn start_shard(&mut self, node: &Node, conn: &Connection) -> RedisResult<()> {
        let Ownership { version, slots } = Ownership::query(conn).await?;
        let slots = SlotSet::matching(|slot| slots.contains(slot) && !self.finished.contains(slot));
        if slots.is_empty() {
            return Err(commands::server_error(
                "TRYAGAIN the remaining slots are migrating",
            ));
        }
        self.scan = 0;
        self.shard = Some(ShardScan {
            address: address_hash(node),
            at_start: Ownership { version, slots },
        });
        Ok(())
    }
}

fn address_hash(node: &Node) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(node.address().to_string())
}

impl Ownership {
    async fn query(conn: &Connection) -> RedisResult<Self> {
        let nodes: String = conn.query(redis::cmd("CLUSTER").arg("NODES")).await?;
        Self::parse(&nodes).ok_or_else(|| commands::server_error("ERR invalid CLUSTER NODES reply"))
    }

    /// Parses the node's own line, the only one that shows migrations.
    fn parse(nodes: &str) -> Option<Self> {
        let mut lines = nodes.lines().map(|l| Vec::from_iter(l.split_whitespace()));
        let own = lines.find(|fields| fields.get(2).is_some_and(|f| f.contains("myself")))?;
        let [id, _, _, _, _, _, epoch, _, entries @ ..] = &own[..] else {
            return None;
        };
        let (mut owned, mut migrating) = (HashSet::<u16>::new(), HashSet::<u16>::new());
        for entry in entries {
            let (first, last) = entry.split_once('-').unwrap_or((entry, entry));
            match first.strip_prefix('[') {
                Some(slot) => migrating.extend([slot.parse::<u16>().ok()?]),
                None => owned.extend(first.parse::<u16>().ok()?..=last.parse().ok()?),
            }
        }
        Some(Self {
            version: format!("{id}:{epoch}"),
            slots: SlotSet::matching(|slot| owned.contains(&slot) && !migrating.contains(&slot)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migrating_slots_do_not_count_as_owned() {
        let nodes = "b myself:1@2 master - 0 0 1 connected 8-9\n\
                     a h:1@2 myself,master - 0 0 3 connected 0-2 7 [1->-b] [8-<-b]\n";
        let expected = Ownership {
            version: "a:3".to_owned(),
            slots: SlotSet::matching(|slot| [0, 2, 7].contains(&slot)),
        };
        assert_eq!(Ownership::parse(nodes), Some(expected));
    }
}
