//! With the default settings, no routine event needs an operator.

use super::common::*;
use crate::support::failures::error_details;
use crate::support::shell::Shell;

#[derive(Clone, Copy)]
enum Step {
    /// Replaces the instance with one that has these flags and the ledger.
    Deploy(&'static [&'static str]),
    DeployWithoutLedger,
    Stop,
    RestartPostgres,
    RestartRedis,
    /// A restart that is slow enough for the instance to notice.
    RedisOutage,
    FlushRedis,
    Switchover,
    /// The next instance gets another, empty ledger.
    ReplaceLedger,
    KillRedis,
}
use Step::*;

const DEFAULT: Step = Deploy(&[]);
/// The default of 0.7.0, with which an instance leaves the marker alone after it has started.
const TOLERANT: Step = Deploy(&["--refuse-claims-after-data-loss=false"]);

cases! { schedule:
    postgres_restart(&[DEFAULT, RestartPostgres], false),
    redis_restart(&[DEFAULT, RestartRedis], false),
    switchover_after_redis_outage(&[DEFAULT, RedisOutage, Switchover], false),
    redis_flush(&[DEFAULT, FlushRedis], false),
    switchovers(&[DEFAULT, Switchover, Switchover], false),
    switchover_while_stopped(&[DEFAULT, Stop, Switchover, DEFAULT], false),
    added_ledger(&[DeployWithoutLedger, DEFAULT, Switchover], false),
    upgrade(&[TOLERANT, RedisOutage, Switchover, DEFAULT, Switchover], false),
    upgrade_with_unsettled_failover(&[TOLERANT, Stop, Switchover, DEFAULT], false),
    empty_ledger(&[DEFAULT, Stop, ReplaceLedger, DEFAULT], true),
    failover_without_redis(&[DEFAULT, Stop, KillRedis, Switchover, DEFAULT], true),
    opted_out(&[DEFAULT, Stop, KillRedis, Switchover, TOLERANT], false),
}

async fn schedule(steps: &[Step], refuses: bool) {
    let (mut redis, mut pg) = (RedisServer::durable().await, Postgres::start().await);
    let (mut server, mut url) = (None::<Program>, pg.url("postgres"));
    let patient = ["--store-timeout=4s", "--ledger-timeout=20s"];
    let (mut has_ledger, mut keeps_marker, mut is_broken) = (false, false, false);
    for (number, &step) in steps.iter().enumerate() {
        if let (Deploy(_) | Stop, Some(server)) = (step, &mut server) {
            server.terminate().await;
        }
        match step {
            Deploy(flags) => {
                keeps_marker = flags.is_empty();
                let flags = [flags, &patient, &["--ledger-url", &url]].concat();
                server = Some(Program::ready(&redis.url(), &flags).await);
                has_ledger = true;
            }
            DeployWithoutLedger => server = Some(Program::ready(&redis.url(), &patient).await),
            Stop => server = None,
            RestartPostgres => pg.restart().await,
            RestartRedis => redis.restart().await,
            RedisOutage => {
                redis.kill();
                server.as_ref().unwrap().redis_outage("").await;
                redis.restart().await;
            }
            FlushRedis => flush(&redis).await,
            Switchover => pg.fail_over_to(pg.standby().await).await,
            ReplaceLedger => (url, is_broken) = (pg.new_url().await, true),
            KillRedis => {
                redis.kill();
                is_broken = true;
            }
        }
        if let (Some(server), false) = (&server, is_broken) {
            let (client, key) = (server.coordination().await, number.to_string());
            client.retry(claim(&key, "a")).await.claimed();
            client.retry(complete(&key, "a", b"done")).await;
            client.assert_replay("0").await;
            if has_ledger {
                wait_until_settled(&pg, &redis, keeps_marker).await;
            }
        }
    }

    let server = server.unwrap();
    let result = claim("last", "a").send(server.coordination().await).await;
    let reason = result.err().map(|status| error_details(&status).reason);
    assert_eq!(
        reason.as_deref(),
        refuses.then_some("DATA_LOSS_UNACKNOWLEDGED")
    );
    let doctor = format!("doctor --redis-url {} --ledger-url {url}", redis.url());
    let report = Shell::new(server.grpc).run(&doctor, &[]).await.stdout;
    assert_eq!(report.contains("FAIL  data loss:"), refuses, "{report}");
}

/// A switchover is routine only once the ledger's marker names the current Redis process, and is newer than any outage.
async fn wait_until_settled(pg: &Postgres, redis: &RedisServer, keeps_marker: bool) {
    let info = redis.list("INFO server").await.concat();
    let run_id = &info.split_once("run_id:").unwrap().1[..40];
    // The row also looks settled before the instance has noticed a switchover, but names the old timeline.
    let query = format!(
        "SELECT substr(sha256('{run_id}'), 1, 4) = substr(int8send(cache_marker), 5), ((cache_marker >> 32) + 1) << 32 \
         FROM claimlock.timeline WHERE failover IS NULL AND cache_marker IS NOT NULL \
         AND timeline_id = ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint"
    );
    let sql = pg.connect("postgres").await;
    eventually("a current marker", async || {
        let row = sql.query_opt(&query, &[]).await.unwrap()?;
        let (names_process, next_base): (bool, i64) = (row.get(0), row.get(1));
        let is_outdated: bool = redis.query(&format!("EXISTS cl:m:{next_base}")).await;
        (!keeps_marker || (names_process && !is_outdated)).then_some(())
    })
    .await;
}
