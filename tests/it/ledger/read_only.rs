//! A ledger that responds but cannot be written.

use super::common::*;
use crate::support::postgres::create_worker;

const RELOAD: &str = "SELECT pg_reload_conf()";
const DISCONNECT: &str =
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'worker'";

/// The statements that forbid writes, and those that allow them again.
#[rustfmt::skip]
const CAUSES: [(&[&str], &[&str]); 3] = [
    (&["ALTER SYSTEM SET default_transaction_read_only = on", RELOAD], &["ALTER SYSTEM RESET ALL", RELOAD]),
    (&["ALTER ROLE worker SET default_transaction_read_only = on", DISCONNECT], &["ALTER ROLE worker RESET ALL"]),
    (&["REVOKE INSERT ON claimlock.claims FROM worker"], &["GRANT INSERT ON claimlock.claims TO worker"]),
];

#[tokio::test]
async fn not_ready_until_writable() {
    let server = Postgres::start().await.migrated().await;
    let sql = server.connect("postgres").await;
    create_worker(&sql, "worker").await;
    execute(&sql, "SET default_transaction_read_only = off").await;
    let f = start_on(with_timeout(
        &as_user(&server.url("postgres"), "worker"),
        SECOND,
    ))
    .await;

    for (number, (forbid, allow)) in CAUSES.into_iter().enumerate() {
        let request = claim(&number.to_string(), "a");
        for statement in forbid {
            execute(&sql, statement).await;
        }
        wait_until_not_ready(&f.service).await;
        f.assert_unavailable(request.clone(), UNAVAILABLE).await;
        for statement in allow {
            execute(&sql, statement).await;
        }
        f.service.wait_until_ready().await;
        f.retry(request).await.expect_grant(FIRST);
    }
}
