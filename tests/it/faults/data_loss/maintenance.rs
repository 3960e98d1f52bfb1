//! An outage of Redis, followed by a failover that an instance survives.

use super::combined::wait_for_marker;
use super::record::{assert_refuses, listed};
use super::*;
use crate::support::client_ext::ClientExt as _;
use crate::support::ledger::wait_for_row;
use crate::support::postgres::Postgres;
use crate::support::program::{FILE, Program};
use crate::support::requests::claim;
use claimlock::testing::HEALTH_CHECK_INTERVAL;
use nix::sys::signal::Signal;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

const UNAVAILABLE: &str = "redis is unavailable";
const RECONNECTED: &str = "redis is available again";

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Step {
    /// Redis restarts with all of its data.
    Restart,
    /// The survivor and the payer cannot use Redis, and the payer completes a claim.
    Outage,
    /// Only the survivor can use it again.
    SurvivorReconnects,
    /// The payer completes a claim.
    Pay,
    /// Both can use it again.
    Reconnect,
    /// Both are stopped gracefully, Redis returns, and they are replaced.
    RestartOnReturn,
    /// One of their successors records the end of the outage.
    OutageIsRecorded,
    /// Both are stopped gracefully and replaced.
    RollingRestart,
    /// The standby receives everything so far, and nothing later.
    Replicate,
    /// The standby is promoted, and the payer is gone.
    Failover,
    /// The same, but an instance that saw no outage settles it while the survivor is paused.
    FailoverSettledElsewhere,
    /// The same, but the survivor is replaced too.
    FailoverWithoutSurvivor,
}
use Step::*;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Loss {
    None,
    Reported,
    Unreported,
}

cases! { schedule:
    restart_first(&[Restart, Replicate, Failover], Loss::None),
    restart_last(&[Replicate, Failover, Restart], Loss::None),
    two_outages(&[Outage, Reconnect, Outage, Reconnect, Replicate, Failover], Loss::None),
    settled_elsewhere(&[Outage, Reconnect, Replicate, FailoverSettledElsewhere], Loss::None),
    lagging(&[Replicate, Outage, Reconnect, Failover], Loss::Reported),
    lagging_in_second_outage(&[Outage, Reconnect, Replicate, Outage, Reconnect, Failover], Loss::Reported),
    lagging_and_settled_elsewhere(&[Replicate, Outage, Reconnect, FailoverSettledElsewhere], Loss::Reported),
    payer_still_cut_off(&[Outage, SurvivorReconnects, Replicate, Pay, Failover], Loss::Reported),
    still_cut_off(&[Replicate, Outage, FailoverSettledElsewhere], Loss::Reported),
    rolling_restart(&[RollingRestart, Replicate, Failover], Loss::None),
    restarted_after_outage(&[Outage, RestartOnReturn, OutageIsRecorded, Replicate, Failover], Loss::None),
    lagging_and_restarted(&[Replicate, Outage, Reconnect, RollingRestart, Failover], Loss::Reported),
    lagging_and_restarted_at_once(&[Replicate, Outage, RestartOnReturn, FailoverWithoutSurvivor], Loss::Reported),
    lagging_without_survivor(&[Replicate, Outage, Reconnect, FailoverWithoutSurvivor], Loss::Reported),
    control(&[Replicate, Outage, FailoverWithoutSurvivor], Loss::Unreported),
}

async fn schedule(steps: &[Step], loss: Loss) {
    run_beside(FILE, steps, loss).await;
}

/// `binary` runs every instance but the survivor. That one is not the payer, because it would find
/// the loss of its own last write.
pub(crate) async fn run_beside(binary: &str, steps: &[Step], loss: Loss) {
    let (mut redis, mut pg) = (RedisServer::durable().await, Postgres::start().await);
    let is_cut = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
    let proxy = |index: usize| {
        let flag = is_cut[index].clone();
        redis.behind(move |_| flag.load(SeqCst).then_some("LOADING the dataset"))
    };
    let proxies = [proxy(0).await, proxy(1).await];
    let cut = |value| is_cut.iter().for_each(|flag| flag.store(value, SeqCst));
    let url = pg.url("postgres");
    let serve = async |binary, redis_url: &str| {
        let stores = ["--redis-url", redis_url, "--ledger-url", &url];
        let timeouts = ["--store-timeout=10s", "--ledger-timeout=20s"];
        let refusal = (binary != FILE).then_some("--refuse-claims-after-possible-data-loss");
        Program::serve_binary(
            binary,
            &[&stores[..], &timeouts, refusal.as_slice()].concat(),
        )
        .await
    };
    let mut survivor = serve(FILE, &proxies[0]).await;
    let mut payer = Some(serve(binary, &proxies[1]).await);
    survivor.coordination().await.charge("first").await;
    wait_for_marker(&pg, &redis, "cache_marker").await;
    let (mut standby, mut paid, mut outages) = (None, "first".to_owned(), 0);

    for &step in steps {
        let cut_off = Vec::from_iter([&survivor].into_iter().chain(&payer));
        // 0.6.0 logs no reconnection.
        let current = &cut_off[..if binary == FILE { cut_off.len() } else { 1 }];
        match step {
            Restart | Outage => {
                match step {
                    Restart => redis.kill(),
                    _ => cut(true),
                }
                outages += 1;
                wait_for_logs(current, UNAVAILABLE).await;
                let is_cleared = "SELECT FROM claimlock.timeline WHERE cache_marker << 32 = 0";
                wait_for_row(&pg.connect("postgres").await, is_cleared).await;
                if step == Restart {
                    redis.restart().await;
                    wait_for_reconnection(current).await;
                } else {
                    paid = format!("paid-{outages}");
                    cut_off[1].coordination().await.charge(&paid).await;
                    // Two reads, so that the survivor has reached the ledger during its outage.
                    tokio::time::sleep(3 * HEALTH_CHECK_INTERVAL).await;
                }
            }
            SurvivorReconnects => {
                is_cut[0].store(false, SeqCst);
                // Longer than it would take to end the outage. The two instances keep changing the digest.
                tokio::time::sleep(7 * HEALTH_CHECK_INTERVAL).await;
                assert!(!survivor.log().contains(RECONNECTED));
            }
            Pay => {
                paid = "last".to_owned();
                cut_off[1].coordination().await.charge(&paid).await;
            }
            Reconnect => {
                cut(false);
                wait_for_reconnection(current).await;
            }
            OutageIsRecorded => {
                let has_logged = || current.iter().any(|it| it.log().contains(RECONNECTED));
                eventually(RECONNECTED, async || has_logged().then_some(())).await;
                wait_for_reconnection(&[]).await;
            }
            RestartOnReturn | RollingRestart => {
                survivor.terminate().await;
                payer.take().unwrap().terminate().await;
                cut(false);
                survivor = serve(FILE, &proxies[0]).await;
                payer = Some(serve(binary, &proxies[1]).await);
                survivor.wait_until_ready().await;
                wait_for_marker(
                    &pg,
                    &redis,
                    "nullif(cache_marker, cache_marker >> 32 << 32)",
                )
                .await;
            }
            Replicate => standby.insert(pg.standby().await).stop(),
            Failover | FailoverSettledElsewhere | FailoverWithoutSurvivor => {
                payer = None;
                if step != Failover {
                    survivor.signal(Signal::SIGSTOP);
                }
                pg.fail_over_to(standby.take().unwrap()).await;
                if step == Failover {
                    survivor.wait_for_log("failover is settled").await;
                    continue;
                }
                let other = serve(binary, &redis.url()).await;
                let is_settled =
                    "SELECT FROM claimlock.timeline WHERE timeline_id = 2 AND failover IS NULL";
                wait_for_row(&pg.connect("postgres").await, is_settled).await;
                match step {
                    FailoverWithoutSurvivor => survivor = other,
                    _ => survivor.signal(Signal::SIGCONT),
                }
            }
        }
    }

    let client = survivor.coordination().await;
    if loss == Loss::Reported {
        survivor.wait_for_log("a data loss is unacknowledged").await;
        assert_eq!(listed(&survivor, "store").await, ["ledger"]);
        return assert_refuses(&survivor, &paid).await;
    }
    client.retry(claim("new", "a")).await.claimed();
    assert_eq!(listed(&survivor, "store").await, [""; 0]);
    if loss == Loss::None {
        client.assert_replay(&paid).await;
    } else {
        client.call(claim(&paid, "b")).await.claimed();
    }
}

/// Waits until `text` is each server's latest message about an outage.
async fn wait_for_logs(servers: &[&Program], text: &str) {
    let is_latest = |server: &&Program| {
        let log = server.log();
        let latest = log.rfind(UNAVAILABLE).max(log.rfind(RECONNECTED));
        latest.is_some_and(|at| log[at..].starts_with(text))
    };
    eventually(text, async || servers.iter().all(is_latest).then_some(())).await;
}

/// Step 2 of the order of maintenance in docs/ledger.md, with a shorter wait.
async fn wait_for_reconnection(servers: &[&Program]) {
    wait_for_logs(servers, RECONNECTED).await;
    tokio::time::sleep(2 * HEALTH_CHECK_INTERVAL).await;
}
