//! What is stored about a ledger's failover: the digest of Redis's processes in the cache marker, and data loss records.

use super::Stores;
use crate::support::eventually;
use crate::support::failures::error_details;
use crate::support::postgres::Postgres;
use crate::support::program::Program;
use crate::support::requests::claim;
use crate::support::shell::Shell;

pub const FLAGS: &[&str] = &[
    "--refuse-claims-after-data-loss",
    "--refuse-claims-after-possible-data-loss=false",
    "--ledger-standbys=asynchronous",
];

/// Lets `before` write its marker, promotes a standby, and returns `after` once it has settled that failover.
pub async fn promote_standby(
    stores: &mut Stores,
    postgres: &mut Postgres,
    [before, after]: [&str; 2],
    restarts_redis: bool,
) -> Program {
    let server = stores.serve_with(before, FLAGS).await;
    wait_for_timeline(postgres, 1).await;
    drop(server);
    if restarts_redis {
        stores.redis.run("SAVE").await;
        stores.redis.restart().await;
    }
    postgres.fail_over_to(postgres.standby().await).await;
    let server = stores.serve_with(after, FLAGS).await;
    wait_for_timeline(postgres, 2).await;
    server
}

pub async fn wait_for_timeline(postgres: &Postgres, id: i64) {
    let sql = postgres.connect("postgres").await;
    let query = "SELECT FROM claimlock.timeline
        WHERE timeline_id = $1 AND failover IS NULL AND cache_marker IS NOT NULL";
    eventually("a settled timeline", async || {
        sql.query_one(query, &[&id]).await.ok()
    })
    .await;
}

pub async fn assert_refuses(server: &Program) {
    let result = server.coordination().await.claim(claim("new", "a")).await;
    let error = error_details(&result.unwrap_err());
    assert_eq!(error.reason, "DATA_LOSS_UNACKNOWLEDGED");
}

/// The kind of each unacknowledged loss.
pub async fn losses(server: &Program) -> Vec<String> {
    let shell = Shell::new(server.grpc);
    let listed = shell.exits(0, "data-loss ls -o json").await;
    let kind = |line| {
        let loss: serde_json::Value = serde_json::from_str(line).unwrap();
        loss["store"].as_str().unwrap().to_owned()
    };
    listed.stdout.lines().map(kind).collect()
}
