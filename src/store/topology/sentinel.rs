//! Finds the primary through Redis Sentinel.
//!
//! Sentinels are polled instead of subscribed to: the one that leads a failover returns the new
//! address at promotion, but publishes `+switch-master` only after it has reconfigured the replicas.

mod choice;
mod report;

use super::{Topology, slots};
use crate::store::connector::{Connector, MultiplexedConnection};
use crate::store::pool::{connect_timeout, max_connect_timeout};
use crate::store::{commands, keys};
use choice::Choice;
pub(crate) use choice::first_choice;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use redis::{ConnectionAddr, RedisResult};
pub(super) use report::confirm;
pub(crate) use report::{Report, query};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Short, because a deposed primary keeps accepting writes that will be lost.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// For a Sentinel of another deployment, and a learned one that is unreachable.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The latest result from each address.
type Results = HashMap<String, Result<Report, String>>;

/// Keeps the layout current. Never returns.
pub(super) async fn follow(topology: &Topology, name: &str) {
    let mut choice = Choice::default();
    let seeds = topology.connector.seeds();
    choice.listed.extend(seeds.iter().map(ToString::to_string));
    let start = |address: &ConnectionAddr| {
        let poller = Poller {
            topology,
            name,
            connector: topology.connector.sentinel(address),
            session: None,
        };
        poller.poll(Duration::ZERO, None)
    };
    // Each is polled independently, so that a frozen one delays nothing.
    let mut polls: FuturesUnordered<_> = seeds.iter().map(start).collect();
    let (mut polled, mut results) = (choice.listed.clone(), Results::new());
    let mut addresses = HashMap::new();
    let first_choice_at = Instant::now() + connect_timeout(&topology.settings);
    while let Some((poller, result)) = polls.next().await {
        let address = poller.connector.info().addr().to_string();
        let previous = choice.current.as_ref().map(|r| r.primary.clone());
        choice.marker = topology.markers.value(&keys::data_marker(0));
        if matches!(&result, Ok(report) if report.role.is_none() && !choice.knows(report)) {
            let timeout = match Instant::now() < first_choice_at {
                true => connect_timeout(&topology.settings) / 2,
                false => max_connect_timeout(&topology.settings),
            };
            polls.push(poller.poll(Duration::ZERO, Some(timeout)));
            continue;
        }
        results.insert(address.clone(), result);
        addresses.insert(address.clone(), poller.connector.info().addr().clone());
        // The fastest Sentinel may be out of date.
        if results.len() < choice.listed.len() && Instant::now() < first_choice_at {
            polls.push(poller.poll(POLL_INTERVAL, None));
            continue;
        }
        let mut reports = Vec::from_iter(results.values().flatten());
        let is_down = topology.layout().nodes.iter().any(|n| n.is_unreachable());
        choice.update(&reports, is_down, Instant::now());
        let primary = choice.current.as_ref().map(|r| r.primary.clone());
        if let Some(primary) = primary.filter(|new| Some(new) != previous.as_ref()) {
            topology.update(&[(slots::ALL, primary)], false);
        }
        topology.set_problem(problem(&choice, &results));

        reports.retain(|report| choice.knows(report));
        let members = (reports.iter()).filter_map(|it| addresses.get(&it.sentinel).cloned());
        topology.signals.members.send_replace(members.collect());
        let peers = reports.iter().flat_map(|r| r.peers.iter().flatten());
        let peers: Vec<_> = peers.filter_map(|(_, peer)| peer.clone()).collect();
        let is_new = |peer: &&ConnectionAddr| polled.insert(peer.to_string());
        polls.extend(peers.iter().filter(is_new).map(start));
        let is_listed = choice.listed.contains(&address);
        if (results[&address].as_ref()).map_or(is_listed, |report| choice.knows(report)) {
            polls.push(poller.poll(POLL_INTERVAL, None));
        } else if is_listed || peers.is_empty() || peers.contains(poller.connector.info().addr()) {
            polls.push(poller.poll(SLOW_POLL_INTERVAL, None));
        } else {
            polled.remove(&address);
            results.remove(&address);
            addresses.remove(&address);
        }
    }
}

/// What is wrong with the listed Sentinels, which are all that a starting instance has.
fn problem(choice: &Choice, results: &Results) -> Option<String> {
    let listed = choice.listed.iter().filter_map(|s| results.get(s));
    let have_all_failed = listed.clone().all(Result::is_err);
    let verdict = match choice.current {
        Some(_) => {
            "is ignored because it seems to belong to another deployment (if that has \
             replaced this one, restart this instance)"
        }
        None => "has no majority",
    };
    let mut causes = Vec::from_iter(listed.filter_map(|result| match result {
        Err(cause) => have_all_failed.then(|| cause.clone()),
        Ok(report) if choice.knows(report) => None,
        Ok(report) => Some(format!(
            "sentinel {} names the primary {}, but {verdict}",
            report.sentinel, report.primary
        )),
    }));
    causes.sort();
    (!causes.is_empty()).then(|| causes.join("; "))
}

/// Polls one address.
struct Poller<'a> {
    topology: &'a Topology,
    name: &'a str,
    connector: Connector,
    session: Option<Session>,
}

struct Session {
    connection: MultiplexedConnection,
    id: u64,
    /// Remembered, because Redis logs and counts every denial.
    may_list_peers: bool,
}

impl Poller<'_> {
    /// With the timeout `inspect`, also inspects the primary.
    async fn poll(
        mut self,
        delay: Duration,
        inspect: Option<Duration>,
    ) -> (Self, Result<Report, String>) {
        tokio::time::sleep(delay).await;
        let topology = self.topology;
        let result = commands::within(max_connect_timeout(&topology.settings), self.query()).await;
        let mut result = result.map_err(|error| describe(&self.connector, error));
        if let (Ok(report), Some(timeout)) = (&mut result, inspect) {
            report.inspect_primary(&topology.connector, timeout).await;
        }
        (self, result)
    }

    async fn query(&mut self) -> RedisResult<Report> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => Session {
                connection: self.connector.connect().await?,
                id: rand::random(),
                may_list_peers: true,
            },
        };
        let (connection, with_peers) = (&mut session.connection, session.may_list_peers);
        let report = query(&self.connector, connection, self.name, with_peers).await?;
        let session = self.session.insert(session);
        let mut report = report?;
        session.may_list_peers = report.peers.is_some();
        report.connection_id = session.id;
        Ok(report)
    }
}

fn describe(connector: &Connector, error: redis::RedisError) -> String {
    let is_denied = error.kind() == redis::ErrorKind::AuthenticationFailed
        || matches!(error.code(), Some("NOAUTH" | "WRONGPASS"));
    let hint = if is_denied {
        " (set redis-sentinel-user and redis-sentinel-password-file, or use redis:// if this is \
         not a Sentinel)"
    } else {
        ""
    };
    let error = connector.explain_tls_error(error);
    format!("sentinel {}: {error}{hint}", connector.info().addr())
}
