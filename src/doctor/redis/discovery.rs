//! Runs the server's discovery queries once against every host in the URL, keeping each error.

use super::{Probe, QueryError, Unreachable};
use crate::redis_endpoint::Discovery;
use crate::store::commands::{self, Hello};
use crate::store::connector::{Connector, MultiplexedConnection};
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
        /// Each responsive Sentinel, the primary that it names, and whether it is of the chosen
        /// deployment. After a tie, none is.
        reports: Vec<(String, String, bool)>,
        may_list_peers: bool,
    },
    Cluster {
        is_up: bool,
        unassigned_slots: usize,
        /// By the address of the primary.
        problems: Vec<(String, ShardProblem)>,
    },
    /// These two seeds belong to different clusters.
    TwoClusters(String, String),
}

/// Why requests fail on a primary, other than that it is unreachable.
pub(crate) enum ShardProblem {
    OtherCluster,
    /// Its peers found another process at its address. With its first slot.
    NoAddress(u16),
    ClusterDown,
    /// It does not consider itself the primary of these slots.
    Disowns(SlotRange),
    Migrating(Vec<u16>),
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
        let query = async |seed: &Connector, connection: &mut MultiplexedConnection| {
            sentinel::query(seed, connection, name, true).await?
        };
        let mut reports = self
            .query_seeds("sentinel", Connector::sentinel, query)
            .await;
        let reports_mut = reports.iter_mut().map(|(_, report)| report);
        join_all(reports_mut.map(|r| r.inspect_primary(self.connector, self.timeout))).await;
        let chosen = sentinel::first_choice(&Vec::from_iter(reports.iter().map(|(_, r)| r)));
        let summary = |(seed, report): &(String, sentinel::Report)| {
            let is_known = chosen.is_some_and(|chosen| chosen.is_same_deployment(report));
            (seed.clone(), report.primary.to_string(), is_known)
        };
        let topology = Topology::Sentinel {
            name: name.to_owned(),
            reports: reports.iter().map(summary).collect(),
            may_list_peers: reports.iter().all(|(_, report)| report.peers.is_some()),
        };
        let shard = chosen.map(|report| Shard::standalone(&report.primary));
        (!reports.is_empty()).then(|| (topology, Vec::from_iter(shard)))
    }

    async fn cluster(&mut self) -> Option<(Topology, Vec<Shard>)> {
        let peer_timeout = self.timeout / 4;
        let views = self.query_seeds("cluster", Connector::at, async |seed, connection| {
            let mut view = cluster::query(seed, connection).await?;
            view.drop_forgotten_shards(seed, peer_timeout).await;
            view.correct_own_address(seed, peer_timeout).await;
            Ok(view)
        });
        let views = views.await;
        // Like the server, prefer a node that considers the cluster usable and knows every failover.
        let (seed, view) = views.iter().min_by_key(|(_, view)| {
            let is_stale = views
                .iter()
                .any(|(_, other)| view.undoes_failover(other, |_| false));
            (view.primaries.is_empty(), !view.is_up, is_stale)
        })?;
        if let Some((other, _)) = views.iter().find(|(_, other)| other.conflicts_with(view)) {
            return Some((
                Topology::TwoClusters(seed.clone(), other.clone()),
                Vec::new(),
            ));
        }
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
        let mut problems = Vec::new();
        let found = join_all(shards.iter().map(|shard| self.shard_problem(shard, view))).await;
        let mut found = found.into_iter();
        shards.retain(|shard| {
            let problem = found.next().flatten();
            // The later checks write, which they must not do in another cluster.
            let is_own = !matches!(
                problem,
                Some(ShardProblem::OtherCluster | ShardProblem::NoAddress(_))
            );
            problems.extend(problem.map(|problem| (shard.address.to_string(), problem)));
            is_own
        });
        let topology = Topology::Cluster {
            is_up: view.is_up,
            unassigned_slots: view.unassigned_slots(),
            problems,
        };
        Some((topology, shards))
    }

    /// A failed query is left to the checks of that primary.
    async fn shard_problem(&self, shard: &Shard, view: &cluster::View) -> Option<ShardProblem> {
        if shard.address == cluster::no_address() {
            return Some(ShardProblem::NoAddress(*shard.slots.as_ref()?[0].start()));
        }
        let node = self.connector.at(&shard.address);
        let own = async { cluster::query(&node, &mut node.connect().await?).await };
        let own = commands::within(self.timeout, own).await.ok()?;
        if own.is_other_cluster(view) {
            Some(ShardProblem::OtherCluster)
        } else if !own.is_up {
            view.is_up.then_some(ShardProblem::ClusterDown)
        } else if let Some(slots) = shard.slots.iter().flatten().find(|s| !own.serves(s)) {
            Some(ShardProblem::Disowns(slots.clone()))
        } else {
            (!own.migrating.is_empty()).then_some(ShardProblem::Migrating(own.migrating))
        }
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
