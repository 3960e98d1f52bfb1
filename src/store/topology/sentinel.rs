//! Finds the primary through Redis Sentinel.
//!
//! Sentinels are polled instead of subscribed to: the one that leads a failover returns the new
//! address at promotion, but publishes `+switch-master` only after it has reconfigured the replicas.

use super::{Topology, slots};
use crate::store::commands::{self, Hello, query_each};
use crate::store::connector::Connector;
use crate::store::pool::{connect_timeout, max_connect_timeout};
use futures_util::{StreamExt as _, stream};
use redis::aio::MultiplexedConnection;
use redis::{ConnectionAddr, RedisResult};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Short, because a deposed primary keeps accepting writes that will be lost.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a majority must contradict the known primary before a lower epoch is accepted, as after
/// the Sentinels were rebuilt. They exchange their configurations every two seconds.
const EPOCH_RESET_DELAY: Duration = Duration::from_secs(5);

/// The primary according to one Sentinel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::store) struct Report {
    pub(in crate::store) primary: ConnectionAddr,
    /// Increases with every failover.
    pub(in crate::store) epoch: u64,
}

/// Queries the Sentinel of `connector`.
pub(in crate::store) async fn query(
    connector: &Connector,
    connection: &mut MultiplexedConnection,
    name: &str,
) -> RedisResult<Report> {
    let mut pipeline = redis::pipe();
    pipeline.cmd("HELLO");
    // During a failover, MASTER pairs the new epoch with the old address.
    for subcommand in ["MASTER", "GET-MASTER-ADDR-BY-NAME"] {
        pipeline.cmd("SENTINEL").arg(subcommand).arg(name);
    }
    let [hello, state, address] = query_each(connection, &pipeline).await?;
    Hello::from_reply(hello).require_mode("sentinel")?;
    let Some((host, port)): Option<(String, u16)> = commands::parse(address)? else {
        return Err(commands::error(format!(
            "no primary named {name} is monitored; check the name in redis-url"
        )));
    };
    let state: HashMap<String, String> = commands::parse(state)?;
    let epoch = state.get("config-epoch").and_then(|e| e.parse().ok());
    Ok(Report {
        primary: connector.address(host, port),
        epoch: epoch.unwrap_or(0),
    })
}

/// Keeps the layout current. Never returns.
pub(super) async fn follow(topology: &Topology, name: &str) {
    let seeds = topology.connector.seeds();
    let timeout = max_connect_timeout(&topology.settings);
    // Each is polled independently, so that a frozen one delays nothing.
    let mut polls = stream::SelectAll::new();
    for (index, address) in seeds.iter().enumerate() {
        let state = (topology.connector.sentinel(address), None, Duration::ZERO);
        let poll = move |(connector, connection, delay): (Connector, _, _)| async move {
            tokio::time::sleep(delay).await;
            let polled = commands::within(timeout, async {
                let mut connection = connector.reuse(connection).await?;
                Ok((query(&connector, &mut connection, name).await?, connection))
            });
            let (result, connection) = match polled.await {
                Ok((report, connection)) => (Ok(report), Some(connection)),
                Err(error) => (Err(describe(&connector, error)), None),
            };
            Some(((index, result), (connector, connection, POLL_INTERVAL)))
        };
        polls.push(stream::unfold(state, poll).boxed());
    }

    let first_choice_at = Instant::now() + connect_timeout(&topology.settings);
    let mut results: Vec<Option<Result<Report, String>>> = vec![None; seeds.len()];
    let mut choice = Choice::default();
    while let Some((index, result)) = polls.next().await {
        results[index] = Some(result);
        // The fastest Sentinel may be out of date.
        if results.contains(&None) && Instant::now() < first_choice_at {
            continue;
        }
        let reports: Vec<_> = results.iter().flatten().flatten().collect();
        topology.set_problem(reports.is_empty().then(|| {
            let errors = results.iter().flatten().filter_map(|r| r.clone().err());
            errors.collect::<Vec<_>>().join("; ")
        }));
        if let Some(primary) = choice.update(&reports, seeds.len(), Instant::now()) {
            topology.update(&[(slots::ALL, primary)], false);
        }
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

/// Decides which Sentinel to believe.
#[derive(Default)]
struct Choice {
    current: Option<Report>,
    contradicted_since: Option<Instant>,
}

impl Choice {
    /// Takes the latest report of each responsive Sentinel. Returns a newly chosen primary.
    fn update(
        &mut self,
        reports: &[&Report],
        sentinels: usize,
        now: Instant,
    ) -> Option<ConnectionAddr> {
        let contradicted_since = self.contradicted_since.take().unwrap_or(now);
        let newest = *reports.iter().max_by_key(|report| report.epoch)?;
        if let Some(current) = self.current.as_ref().filter(|c| c.epoch >= newest.epoch) {
            if reports.len() <= sentinels / 2 || reports.contains(&current) {
                return None;
            }
            if now < contradicted_since + EPOCH_RESET_DELAY {
                self.contradicted_since = Some(contradicted_since);
                return None;
            }
        }
        self.current = Some(newest.clone());
        Some(newest.primary.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn highest_epoch_wins_until_majority_reset() {
        let address = |port| ConnectionAddr::Tcp("redis".to_owned(), port);
        let (mut choice, start) = (Choice::default(), Instant::now());
        // Seconds, (port, epoch) of each responsive Sentinel out of three, and the new choice.
        for (at, reports, chosen) in [
            (0, vec![(1, 0), (2, 1), (1, 0)], Some(2)),
            (1, vec![(1, 0)], None),
            (60, vec![(1, 0)], None),
            (61, vec![(1, 0), (1, 0)], None),
            (62, vec![(1, 0), (1, 0), (2, 1)], None),
            (70, vec![(3, 0), (3, 0)], None),
            (74, vec![(3, 0), (3, 0)], None),
            (75, vec![(3, 0), (3, 0)], Some(3)),
            (76, vec![(4, 1)], Some(4)),
        ] {
            let report = |(port, epoch)| Report {
                primary: address(port),
                epoch,
            };
            let reports: Vec<_> = reports.into_iter().map(report).collect();
            let now = start + Duration::from_secs(at);
            let primary = choice.update(&Vec::from_iter(&reports), 3, now);
            assert_eq!(primary, chosen.map(address), "after {at} s");
        }
    }
}
