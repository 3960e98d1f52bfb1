//! A primary with a synchronous standby: no client may see a commit that the standby lacks.

use super::common::*;
use crate::support::pgbouncer::Pgbouncer;
use crate::support::postgres::create_worker;

struct Replicated {
    standby: Postgres,
    primary: Postgres,
    /// The superuser's connection to the primary.
    sql: Client,
    /// For the least-privilege user.
    settings: Config,
}

async fn start(timeout: Duration) -> (Replicated, Fixture) {
    let primary = Postgres::start().await.migrated().await;
    let sql = primary.connect("postgres").await;
    create_worker(&sql, "worker").await;
    let standby = primary.synchronous_standby().await;
    let settings = with_timeout(&as_user(&primary.url("postgres"), "worker"), timeout);
    let f = start_on(settings.clone()).await;
    wait_for_row(&sql, IMPORTED).await;
    (
        Replicated {
            standby,
            primary,
            sql,
            settings,
        },
        f,
    )
}

#[tokio::test]
async fn not_ready_without_the_standby() {
    let (mut pg, f) = start(2 * SECOND).await;
    let pooler = Pgbouncer::start(&pg.primary, 20).await;
    let pooled = f
        .serve(with_timeout(&pooler.url("postgres"), 2 * SECOND))
        .await;
    let services = [&f.service, &pooled];
    for is_paused in [true, false] {
        match is_paused {
            true => pg.standby.stop_processes(),
            false => pg.standby.stop(),
        }
        join_all(services.map(async |service| {
            wait_until_not_ready(service).await;
            let client = service.coordination().await;
            client
                .assert_unavailable(claim("refused", "a"), UNAVAILABLE)
                .await;
        }))
        .await;
        match is_paused {
            true => pg.standby.resume_processes(),
            false => pg.standby.start_again().await,
        }
        for (number, service) in services.into_iter().enumerate() {
            service.wait_until_ready().await;
            let request = long_claim(&format!("{is_paused}-{number}"));
            service.coordination().await.retry(request).await.claimed();
        }
    }
    let refused = "SELECT FROM claimlock.claims WHERE key = 'refused'";
    assert_eq!(count_rows(&pg.sql, refused).await, 0);
}

/// Cancelling the wait for the standby makes a commit visible on the primary.
#[tokio::test]
async fn cancelled_wait_is_not_reported() {
    // Long enough for the requests to reach the ledger before the health check fails.
    let (mut pg, f) = start(5 * SECOND).await;
    let other = f.serve(pg.settings.clone()).await;
    f.call(long_claim("k")).await.claimed();
    flush(&f.redis).await;
    pg.standby.stop();

    let duplicate = async {
        let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity
            WHERE wait_event = 'SyncRep' AND query LIKE '%claimlock.complete_claim%'";
        wait_for_row(&pg.sql, cancel).await;
        let visible = "SELECT FROM claimlock.claims WHERE state = 'completed'";
        wait_for_row(&pg.sql, visible).await;
        let client = other.coordination().await;
        client
            .assert_unavailable(claim("k", "b"), UNAVAILABLE)
            .await;
    };
    let completion = f.assert_unavailable(complete("k", "a", b"done"), UNAVAILABLE);
    tokio::join!(completion, duplicate);
    assert!(f.redis.list("KEYS cl:c:*").await.is_empty());

    pg.standby.start_again().await;
    f.service.wait_until_ready().await;
    let retry = f.call(complete("k", "a", b"done")).await;
    assert!(matches!(retry, Outcome::Completed(_)), "{retry:?}");
    f.assert_replay("k").await;
}

#[tokio::test]
async fn timed_out_claim_leaves_its_key_free() {
    let (mut pg, f) = start(3 * SECOND).await;
    let strict = |name| leased(strict_claim("k", name), 500 * MILLISECOND);
    pg.standby.stop_processes();
    for _attempt in 0..2 {
        f.assert_unavailable(strict("a"), UNAVAILABLE).await;
    }
    let rolled_back = "SELECT FROM claimlock.claims WHERE state = 'none'";
    wait_for_row(&pg.sql, rolled_back).await;

    pg.standby.kill();
    pg.standby.start_again().await;
    f.service.wait_until_ready().await;
    let granted = f.call(strict("b")).await.claimed();
    assert_eq!((granted.attempt, granted.taken_over), (1, false));
}

#[tokio::test]
async fn promoted_standby_keeps_the_cache() {
    let (mut pg, f) = start(BOUND / 2).await;
    f.charge("k").await;
    drop(f.service);
    pg.primary.kill();

    let sql = pg.standby.connect("postgres").await;
    execute(&sql, "SELECT pg_promote()").await;
    truncate(&sql).await;
    let f = Fixture::on(f.stores, on_ledger(&pg.standby.url("postgres"))).await;
    f.assert_replay("k").await;
}
