//! Runs the server's discovery queries once against every host in the URL, keeping each error.

use super::{Probe, QueryError, Unreachable};
use crate::endpoint::redis::Discovery;
use crate::store::commands::Hello;
use crate::store::connector::Connector;
use crate::store::connector::MultiplexedConnection;
use crate::store::topology::slots::{self, SlotRange, slot_of};
use crate::store::topology::{cluster, sentinel};
use futures_util::future::join_all;
use redis::{ConnectionAddr, RedisResult};
use std::time::Duration;

/// What the hosts in the URL reported.
pub(crate) enum Topology {
    /// No host gave a usable response.
    Unknown,
    Direct,
    Sentinel {
        name: String,
        /// Each responsive Sentinel and the primary that it names.
        reports: Vec<(String, String)>,
    },
    Cluster {
        is_up: bool,
        unassigned_slots: usize,
    },
    /// These two seeds belong to different clusters.
    TwoClusters(String, String),
}

/// Why a host in the URL is of no use for discovery.
pub(crate) enum SeedError {
    Unreachable(Unreachable),
    /// The message names the right scheme.
    WrongScheme(String),
    Forbidden,
    /// Any other error, such as an unknown Sentinel name.
    Rejected(String),
}

/// A primary and its slots.
pub(super) struct Shard {
    pub(super) address: ConnectionAddr,
    /// `None` outside a cluster. Never empty.
    slots: Option<Vec<SlotRange>>,
}

impl Shard {
    pub(super) fn standalone(address: &ConnectionAddr) -> Self {
        Self {
            address: address.clone(),
            slots: None,
        }
    }

    pub(super) fn is_cluster(&self) -> bool {
        self.slots.is_some()
    }

    /// Generates random values until the key of one belongs to this shard.
    pub(super) fn pick<T>(&self, generate: impl Fn() -> T, key: impl Fn(&T) -> String) -> T {
        let ranges = self.slots.as_deref().unwrap_or(&[slots::ALL]);
        loop {
            let value = generate();
            let slot = slot_of(&key(&value));
            if ranges.iter().any(|range| range.contains(&slot)) {
                return value;
            }
        }
    }
}

/// One round of discovery.
pub(super) struct Survey<'a> {
    pub(super) connector: &'a Connector,
    pub(super) timeout: Duration,
    pub(super) errors: Vec<(String, SeedError)>,
}

impl Survey<'_> {
    /// Fails only if the host of a plain URL is unreachable.
    pub(super) async fn run(&mut self) -> Result<(Topology, Vec<Shard>), Unreachable> {
        let found = match &self.connector.endpoint().discovery {
            Discovery::Sentinel(name) => self.sentinel(name).await,
            Discovery::Cluster => self.cluster().await,
            Discovery::Direct => self.direct().await?,
        };
        Ok(found.unwrap_or((Topology::Unknown, Vec::new())))
    }

    async fn direct(&mut self) -> Result<Option<(Topology, Vec<Shard>)>, Unreachable> {
        let address = self.connector.info().addr();
        let (_, hello) = handshake(self.connector, self.timeout).await?;
        if hello.get("mode") == Some("cluster") {
            return Ok(self.cluster().await);
        }
        if let Err(error) = hello.require_mode("standalone") {
            let error = SeedError::WrongScheme(error.to_string());
            self.errors.push((address.to_string(), error));
            return Ok(None);
        }
        Ok(Some((Topology::Direct, vec![Shard::standalone(address)])))
    }

    async fn sentinel(&mut self, name: &str) -> Option<(Topology, Vec<Shard>)> {
        let reports = self
            .query_seeds("sentinel", Connector::sentinel, async |seed, connection| {
                sentinel::query(seed, connection, name).await
            })
            .await;
        let (_, newest) = reports.iter().max_by_key(|(_, report)| report.epoch)?;
        let shard = Shard::standalone(&newest.primary);
        let reports = reports.into_iter();
        let topology = Topology::Sentinel {
            name: name.to_owned(),
            reports: reports
                .map(|(seed, r)| (seed, r.primary.to_string()))
                .collect(),
        };
        Some((topology, vec![shard]))
    }

    async fn cluster(&mut self) -> Option<(Topology, Vec<Shard>)> {
        let views = self.query_seeds("cluster", Connector::at, cluster::query);
        let views = views.await;
        // Like the server, prefer a node that considers the cluster usable and knows every failover.
        let (seed, view) = views.iter().min_by_key(|(_, view)| {
            let is_stale = views.iter().any(|(_, other)| view.undoes_failover(other));
            (view.primaries.is_empty(), !view.is_up, is_stale)
        })?;
        if let Some((other, _)) = views.iter().find(|(_, other)| other.conflicts_with(view)) {
            return Some((
                Topology::TwoClusters(seed.clone(), other.clone()),
                Vec::new(),
            ));
        }
        let assigned = view.primaries.iter().map(|(range, _)| range.len()).sum();
        let topology = Topology::Cluster {
            is_up: view.is_up,
            unassigned_slots: slots::ALL.len().saturating_sub(assigned),
        };
        let mut shards: Vec<Shard> = Vec::new();
        for (range, address) in view.primaries.clone() {
            match shards.iter_mut().find(|shard| shard.address == address) {
                Some(shard) => shard.slots.get_or_insert_default().push(range),
                None => shards.push(Shard {
                    address,
                    slots: Some(vec![range]),
                }),
            }
        }
        Some((topology, shards))
    }

    /// Queries all seeds concurrently. Returns the responses and records the errors.
    async fn query_seeds<T>(
        &mut self,
        mode: &str,
        connector_for: fn(&Connector, &ConnectionAddr) -> Connector,
        query: impl AsyncFn(&Connector, &mut MultiplexedConnection) -> RedisResult<T>,
    ) -> Vec<(String, T)> {
        let seeds = self.connector.seeds();
        let results = join_all(seeds.iter().map(async |address| {
            let seed = connector_for(self.connector, address);
            let connected = handshake(&seed, self.timeout).await;
            let (mut probe, hello) = connected.map_err(SeedError::Unreachable)?;
            let result = probe.with_timeout(async |c| query(&seed, c).await).await;
            result.map_err(|error| match (hello.require_mode(mode), error) {
                (Err(mismatch), _) => SeedError::WrongScheme(mismatch.to_string()),
                (_, QueryError::NoAnswer) => SeedError::Unreachable(Unreachable::NoAnswer),
                (_, QueryError::Error(e)) if e.code() == Some("NOPERM") => SeedError::Forbidden,
                (_, QueryError::Error(e)) => SeedError::Rejected(e.to_string()),
            })
        }))
        .await;
        let mut responses = Vec::new();
        for (address, result) in seeds.iter().zip(results) {
            match result {
                Ok(response) => responses.push((address.to_string(), response)),
                Err(error) => self.errors.push((address.to_string(), error)),
            }
        }
        responses
    }
}

async fn handshake(seed: &Connector, timeout: Duration) -> Result<(Probe, Hello), Unreachable> {
    let mut probe = Probe::connect(seed.clone(), timeout).await?;
    probe.ping().await?;
    let reply = probe.query(&redis::cmd("HELLO")).await;
    let hello = Hello::from_reply(Ok(reply.unwrap_or(redis::Value::Nil)));
    Ok((probe, hello))
}
