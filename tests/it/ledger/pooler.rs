//! The ledger behind PgBouncer.

use super::common::*;
use crate::support::pgbouncer::Pgbouncer;

const CALLS: usize = 40;

async fn claim_concurrently(f: &Fixture, prefix: &str) {
    for_keys(prefix, CALLS, async |key| {
        f.call(claim(key, "a")).await.expect_grant(FIRST)
    })
    .await;
}

#[tokio::test]
async fn transaction_mode_and_restart() {
    let mut pooler = Pgbouncer::start(Postgres::shared().await, 3).await;
    let f = start_on(on_ledger(&pooler.url(Database::create().await.name()))).await;
    let load = async |prefix| {
        for_keys(prefix, CALLS, async |key| f.charge(key).await).await;
        flush(&f.redis).await;
        for_keys(prefix, CALLS, async |key| f.assert_replay(key).await).await;
    };
    load("before").await;

    pooler.kill();
    let during = claim("during", "a").send(f.client());
    let during = tokio::time::timeout(300 * MILLISECOND, during).await;
    assert!(!matches!(during, Ok(Ok(_))), "{during:?}");
    pooler.start_again().await;
    f.retry(claim("after", "a")).await.claimed();
    load("after").await;
}

/// This mode rejects the transactions of group commit.
#[tokio::test]
async fn statement_mode() {
    let pooler = Pgbouncer::with_mode(Postgres::shared().await, "statement", 3).await;
    let f = start_on(on_ledger(&pooler.url(Database::create().await.name()))).await;
    claim_concurrently(&f, "first").await;
    claim_concurrently(&f, "second").await;
}

#[tokio::test]
async fn prepares_statements_unless_pooled() {
    let server = Postgres::pooled(false).await;
    let pooler = Pgbouncer::start(&server, 3).await;
    let database = logged_database(&server).await;
    for (url, is_pooled) in [(database.url(), false), (pooler.url(database.name()), true)] {
        let f = start_on(on_ledger(&url)).await;
        let before = server.log().len();
        // A pooler is detected only once a statement reaches another backend.
        eventually("a batch of the expected kind", async || {
            claim_concurrently(&f, &claimlock_client::new_token()).await;
            let log = server.log().split_off(before);
            let is_unnamed = |function: &str| {
                let mut calls = log.lines().filter(|line| line.contains(function));
                calls.any(|line| line.contains("execute <unnamed>"))
            };
            assert!(is_pooled || !is_unnamed("claimlock.claim("), "{log}");
            (log.contains("claim_batch(") && is_unnamed("claim_batch(") == is_pooled).then_some(())
        })
        .await;
    }
}
