//! Finds the primaries of a Redis Cluster.
//!
//! Nodes learn of a change at different times, and a partitioned one may never learn of it. So the
//! polled node changes regularly, and configuration epochs keep a stale one from undoing a failover.

mod peers;
mod view;

use super::node::State;
use super::{REPLACEMENT_DELAY, Topology};
use crate::store::commands;
use crate::store::connector::MultiplexedConnection;
use crate::store::pool::{connect_timeout, max_connect_timeout};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use redis::ConnectionAddr;
use std::collections::HashSet;
use std::time::{Duration, Instant};
pub(crate) use view::{View, no_address, query};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Limits the polls that redirects trigger.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Each seed is polled on a fresh connection this often, in case it now leads to another node.
const SEED_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for a node before also trying the next.
const HEDGE_DELAY: Duration = Duration::from_millis(150);

/// Keeps the layout current. Never returns.
pub(super) async fn follow(topology: &Topology) {
    let mut redirects = topology.signals.redirected_by.subscribe();
    let mut poller = Poller {
        topology,
        known: View::default(),
        candidates: topology.connector.seeds(),
        connection: None,
        last_contact: Instant::now(),
        former_primaries: HashSet::new(),
        foreign_seed: None,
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
            poller.foreign_seed.take_if(|(foreign, _)| foreign == seed);
            (poller.connection, seed_checked) = (None, Instant::now());
        }
        let problem = poller.refresh().await.err();
        // The polled node may be on the wrong side of a partition.
        if problem.is_some() || topology.layout().nodes.iter().any(|n| n.is_unreachable()) {
            poller.candidates.rotate_left(1);
        }
        topology.set_problem(problem.or_else(|| Some(poller.foreign_seed.clone()?.1)));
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
    /// When a node of the known cluster last responded.
    last_contact: Instant,
    /// The ID of every node that has been a primary.
    former_primaries: HashSet<String>,
    /// With the problem, which is reported until the seed is next checked.
    foreign_seed: Option<(ConnectionAddr, String)>,
}

impl Poller<'_> {
    fn prefer(&mut self, address: &ConnectionAddr) {
        let index = self.candidates.iter().position(|c| c == address);
        self.candidates.rotate_left(index.unwrap_or(0));
    }

    async fn refresh(&mut self) -> Result<(), String> {
        let response = self.first_response().await;
        self.connection = None;
        let (address, connection, mut view) = response?;
        self.connection = Some((address.clone(), connection));
        self.prefer(&address);
        if view.is_same_cluster(&self.known) {
            self.last_contact = Instant::now();
        }
        if !view.is_up || view.primaries.is_empty() {
            return Err(format!(
                "{address} reports that the cluster is down: slots are not served, or most \
                 primaries are unreachable"
            ));
        }
        if !view.is_same_cluster(&self.known) {
            let agreement = self.require_agreement(&address, &view).await;
            self.foreign_seed = agreement.clone().err().map(|e| (address.clone(), e));
            agreement?;
        }
        let own_address = self.known.address_of(&view);
        if let Some(own) = own_address.filter(|own| self.state(own) < State::Unreachable) {
            view.set_own_address(own);
        } else {
            let connector = self.topology.connector.at(&address);
            view.correct_own_address(&connector, self.peer_timeout())
                .await;
        }
        if view.reports_cluster_mode {
            self.topology.signals.found_cluster.cancel();
            let ids = view.epochs.keys().cloned().collect();
            self.topology.signals.cluster_nodes.send_replace(ids);
        }
        if view.primaries != self.known.primaries {
            self.topology.update(&view.primaries, true);
        }
        self.candidates = self.topology.connector.seeds();
        for member in view.members.values() {
            if !self.candidates.contains(member) {
                self.candidates.push(member.clone());
            }
        }
        self.prefer(&address);
        let members = view.members.values().cloned().collect();
        self.topology.signals.members.send_replace(members);
        self.former_primaries.extend(view.primary_ids.clone());
        self.known = view;
        match self.known.unassigned_slots() {
            0 => Ok(()),
            count => Err(format!("{count} slots have no primary")),
        }
    }

    fn peer_timeout(&self) -> Duration {
        (connect_timeout(&self.topology.settings) / 2).min(POLL_INTERVAL)
    }

    /// Only primaries are checked, so a replica counts as healthy.
    fn state(&self, address: &ConnectionAddr) -> State {
        let layout = self.topology.layout();
        layout
            .node_at(address)
            .map_or(State::Healthy, |n| n.state())
    }

    /// Fails unless the cluster of the seed `address` may be used instead of the known one. The
    /// address may have been reassigned, and another cluster would grant every lock again.
    async fn require_agreement(&self, address: &ConnectionAddr, view: &View) -> Result<(), String> {
        let timeout = connect_timeout(&self.topology.settings);
        let others = self.candidates.iter().filter(|other| *other != address);
        let polls = others.map(|other| tokio::time::timeout(timeout, self.poll(other)));
        let responses = Vec::from_iter(join_all(polls).await.into_iter().flatten().flatten());
        let seeds = self.topology.connector.seeds();
        let agreeing = responses.iter().filter(|(.., v)| v.is_same_cluster(view));
        let agreeing = 1 + agreeing.count();
        // Several addresses that all move to one cluster do so on purpose.
        if agreeing > 1 && agreeing >= seeds.len() {
            return Ok(());
        }
        let objects =
            |other: &View| other.conflicts_with(view) || other.is_same_cluster(&self.known);
        if let Some((other, ..)) = responses.iter().find(|(.., other)| objects(other)) {
            return Err(format!(
                "{address} and {other} belong to different clusters; check redis-url"
            ));
        }
        let is_replaced =
            agreeing > seeds.len() / 2 && self.last_contact.elapsed() >= REPLACEMENT_DELAY;
        if view.is_other_cluster(&self.known) && !is_replaced {
            return Err(format!(
                "{address} and the unreachable known nodes belong to different clusters; check \
                 redis-url, and restart this instance if the cluster was replaced"
            ));
        }
        Ok(())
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
            let mut view = query(&connector, &mut connection).await?;
            let is_new = |id: &String| !self.known.epochs.contains_key(id);
            let is_comparable = !view.epochs.is_empty() && !view.is_other_cluster(&self.known);
            if is_comparable && view.primary_ids.iter().any(is_new) {
                view.drop_forgotten_shards(&connector, self.peer_timeout())
                    .await;
            }
            if view.is_same_cluster(&self.known) {
                // The same, if no other primary has responded.
                let has_returned = |id| is_new(id) && self.former_primaries.contains(id);
                let is_forgotten =
                    view.own_id.iter().any(is_new) && view.primary_ids.iter().any(has_returned);
                let is_dead = |primary: &ConnectionAddr| self.state(primary) >= State::Failing;
                if is_forgotten || view.undoes_failover(&self.known, is_dead) {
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
