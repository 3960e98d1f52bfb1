//! Concurrent requests share a transaction.

use super::common::*;

#[tokio::test]
async fn locked_row_does_not_fail_its_batch() {
    const CLAIMS: usize = 100;
    let server = Postgres::pooled(false).await;
    let database = logged_database(&server).await;
    let f = start_on(on_ledger(&database.url())).await;
    f.call(claim("locked", "a")).await.expect_grant(FIRST);
    f.call(abandon("locked", "a", AbandonEffect::None)).await;
    let sql = database.connect().await;
    execute(&sql, "BEGIN; SELECT FROM claimlock.claims FOR UPDATE").await;

    let before = server.log().len();
    let blocked = async {
        for_keys("b", 20, async |name| {
            f.retry(claim("locked", name)).await.in_flight()
        })
        .await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        _ = for_keys("k", CLAIMS, async |key| f.charge(key).await) => {}
        () = blocked => {}
    }
    let completed = "SELECT FROM claimlock.claims WHERE state = 'completed' AND attempt = 1";
    assert_eq!(count_rows(&sql, completed).await, CLAIMS);
    let log = server.log().split_off(before);
    assert!(log.contains("claim_batch("), "nothing was batched");
}

/// Every statement of the batch has returned its grant when the connection is lost.
#[tokio::test]
async fn failed_commit_is_retried() {
    fail_a_commit("").await;
    fail_a_commit("DROP FUNCTION claimlock.claim_batch, claimlock.complete_batch").await;
}

async fn fail_a_commit(setup: &str) {
    const CLAIMS: usize = 50;
    let f = start().await;
    let sql = connect(&f).await;
    execute(&sql, setup).await;
    // Only a batch matches the pattern. The sequence survives the rollback.
    let trigger = "CREATE SEQUENCE public.commits;
        CREATE FUNCTION public.crash() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF query ~ '^COMMIT|claim_batch' FROM pg_stat_get_activity(pg_backend_pid()) THEN
                IF nextval('public.commits') = 1 THEN
                    PERFORM pg_terminate_backend(pg_backend_pid());
                    PERFORM pg_sleep(10);
                END IF;
            END IF;
            RETURN NULL;
        END $$;
        CREATE CONSTRAINT TRIGGER crash AFTER INSERT ON claimlock.claims
            DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION public.crash()";
    execute(&sql, trigger).await;

    let mut rounds = 0_usize;
    eventually("a batch to fail", async || {
        rounds += 1;
        for_keys(&rounds.to_string(), CLAIMS, async |key| {
            f.call(claim(key, "a")).await.expect_grant(FIRST)
        })
        .await;
        let failed = "SELECT FROM public.commits WHERE is_called";
        (count_rows(&sql, failed).await == 1).then_some(())
    })
    .await;
    let granted = "SELECT FROM claimlock.claims WHERE state = 'in_flight'";
    assert_eq!(count_rows(&sql, granted).await, rounds * CLAIMS);
}
