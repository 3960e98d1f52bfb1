//! Forms a Redis Cluster and migrates its slots.

use crate::support::eventually;
use crate::support::redis::{ADMIN, PASSWORD, RedisServer};

const SLOTS: usize = 16384;

/// 300 years, so that neither a stall nor a clock jump marks a node as failed.
pub const NODE_TIMEOUT_MS: &str = "10000000000000";

/// Joins empty nodes. The first `shards` share the slots evenly, and the rest replicate them.
pub async fn form(nodes: &[RedisServer], shards: usize) {
    let (primaries, replicas) = nodes.split_at(shards);
    for (number, node) in nodes.iter().enumerate() {
        let epoch = format!("CLUSTER SET-CONFIG-EPOCH {}", number + 1);
        node.run(&epoch).await;
        // Crossing handshakes drop bus links, which Valkey reconnects after a fraction of this timeout.
        node.run("CONFIG SET cluster-node-timeout 5000").await;
    }
    for (shard, primary) in primaries.iter().enumerate() {
        let first = |shard: usize| (shard * SLOTS).div_ceil(shards);
        let range = format!("{} {}", first(shard), first(shard + 1) - 1);
        primary.run(&format!("CLUSTER ADDSLOTSRANGE {range}")).await;
    }
    gossip(nodes, 0).await;
    for (replica, primary) in replicas.iter().zip(primaries.iter().cycle()) {
        let command = format!("CLUSTER REPLICATE {}", id(primary).await);
        replica.run(&command).await;
    }
    gossip(nodes, replicas.len()).await;
    for node in nodes {
        let timeout = format!("CONFIG SET cluster-node-timeout {NODE_TIMEOUT_MS}");
        node.run(&timeout).await;
        node.skip_startup_delay();
    }
    for node in nodes {
        wait_until_up(node).await;
    }
    for primary in primaries {
        primary.list_no_instances().await;
        primary.run("CONFIG RESETSTAT").await;
    }
}

/// A primary rejects commands for 2 s after it starts.
pub async fn wait_until_up(node: &RedisServer) {
    eventually("the cluster to be up", async || {
        let info: String = node.query("CLUSTER INFO").await;
        let expected = ["cluster_state:ok", "cluster_slots_ok:16384"];
        let is_up = expected.iter().all(|line| info.contains(line));
        is_up.then_some(())
    })
    .await;
}

/// Waits until each node is connected to the others and knows their roles.
/// MEET saves waiting for the periodic pings.
async fn gossip(nodes: &[RedisServer], replicas: usize) {
    for node in nodes {
        for other in nodes.iter().filter(|other| other.port() != node.port()) {
            let ports = format!("{} {}", other.port(), other.bus_port());
            node.run(&format!("CLUSTER MEET 127.0.0.1 {ports}")).await;
        }
    }
    // Twice, because a handshake on one node can drop a link of another that was already checked.
    for node in nodes.iter().chain(nodes) {
        eventually("the nodes to know each other", async || {
            let table: String = node.query("CLUSTER NODES").await;
            let unsettled = ["handshake", "disconnected", "fail"];
            let is_settled = !unsettled.iter().any(|flag| table.contains(flag));
            let counts = ["master", "slave"].map(|flag| table.matches(flag).count());
            (is_settled && counts == [nodes.len() - replicas, replicas]).then_some(())
        })
        .await;
    }
}

async fn epoch(node: &RedisServer, kind: &str) -> u64 {
    let info: String = node.query("CLUSTER INFO").await;
    let field = format!("cluster_{kind}_epoch:");
    let value = info.lines().find_map(|line| line.strip_prefix(&field));
    value.expect("an epoch").parse().expect("a number")
}

pub async fn id(node: &RedisServer) -> String {
    node.query("CLUSTER MYID").await
}

pub async fn slot(node: &RedisServer, key: &str) -> usize {
    let mut connection = node.connect().await;
    let mut command = redis::cmd("CLUSTER");
    let slot = command.arg("KEYSLOT").arg(key).query_async(&mut connection);
    slot.await.expect("a slot")
}

/// The shard to which [`form`] assigned a key.
pub async fn shard(node: &RedisServer, key: &str, shards: usize) -> usize {
    slot(node, key).await * shards / SLOTS
}

/// A key-by-key migration of one slot.
#[derive(Debug)]
pub struct Migration<'a> {
    slot: usize,
    source: &'a RedisServer,
    target: &'a RedisServer,
}

impl<'a> Migration<'a> {
    /// Marks the slot of `key` as migrating, and moves nothing yet.
    pub async fn begin(key: &str, source: &'a RedisServer, target: &'a RedisServer) -> Self {
        let this = Self {
            slot: slot(source, key).await,
            source,
            target,
        };
        this.set_slot(target, "IMPORTING", source).await;
        this.set_slot(source, "MIGRATING", target).await;
        this
    }

    /// The keys that are still on the source.
    pub async fn remaining(&self) -> Vec<String> {
        let command = format!("CLUSTER GETKEYSINSLOT {} 1000", self.slot);
        self.source.query(&command).await
    }

    pub async fn move_key(&self, key: &str) {
        let port = self.target.port();
        let command = format!("MIGRATE 127.0.0.1 {port} {key} 0 30000 AUTH2 {ADMIN} {PASSWORD}");
        self.source.run(&command).await;
    }

    /// Moves the remaining keys and reassigns the slot.
    pub async fn finish(self) {
        for key in self.remaining().await {
            self.move_key(&key).await;
        }
        // The target must claim the slot with a higher epoch than the source's. Otherwise gossip can
        // take the slot back, and each node then redirects to the other.
        eventually("the target to know the source's epoch", async || {
            let source = epoch(self.source, "my").await;
            let is_known = epoch(self.target, "current").await >= source;
            (is_known && epoch(self.target, "my").await != source).then_some(())
        })
        .await;
        self.set_slot(self.target, "NODE", self.target).await;
        self.set_slot(self.source, "NODE", self.target).await;
    }

    async fn set_slot(&self, node: &RedisServer, state: &str, peer: &RedisServer) {
        let command = format!("CLUSTER SETSLOT {} {state} {}", self.slot, id(peer).await);
        node.run(&command).await;
    }
}
