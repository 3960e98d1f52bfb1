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
    assert!(log.contains("statement: COMMIT"), "nothing was batched");
}
