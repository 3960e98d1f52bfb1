//! A ledger that responds but cannot be written.

use super::world::{ask, create_worker, not_ready, on_ledger};
use crate::support::answers::assert_unavailable;
use crate::support::claims::FIRST;
use crate::support::postgres::Postgres;
use crate::support::redis::RedisServer;
use crate::support::requests::claim;
use crate::support::service::Service;
use std::time::Duration;

#[tokio::test]
async fn the_server_is_not_ready_until_the_ledger_is_writable_again() {
    const RELOAD: &str = "SELECT pg_reload_conf()";
    const DISCONNECT: &str =
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'worker'";
    let (redis, postgres) = (RedisServer::start().await, Postgres::start().await);
    let database = postgres.database().await;
    let sql = database.connect().await;
    create_worker(&sql, "worker").await;
    let mut settings = on_ledger(&database.url().replace("postgres@", "worker@"));
    settings.ledger.timeout = Duration::from_secs(2);
    settings.store_timeout = Duration::from_secs(2);
    let service = Service::with(&redis, settings).await;
    let mut client = service.coordination().await;
    let run = async |statements: &[&str]| {
        for statement in statements {
            sql.batch_execute(statement).await.unwrap();
        }
    };
    run(&["SET default_transaction_read_only = off"]).await;

    let cases: [(&[&str], &[&str]); 3] = [
        (
            &[
                "ALTER SYSTEM SET default_transaction_read_only = on",
                RELOAD,
            ],
            &["ALTER SYSTEM RESET default_transaction_read_only", RELOAD],
        ),
        (
            &[
                "ALTER ROLE worker SET default_transaction_read_only = on",
                DISCONNECT,
            ],
            &["ALTER ROLE worker RESET default_transaction_read_only"],
        ),
        (
            &["REVOKE INSERT ON claimlock.claims FROM worker"],
            &["GRANT INSERT ON claimlock.claims TO worker"],
        ),
    ];
    for (number, (forbid, allow)) in cases.into_iter().enumerate() {
        let request = claim(&number.to_string(), "a");
        run(forbid).await;
        not_ready(&service).await;
        let refused = client.claim(request.clone()).await.unwrap_err();
        assert_unavailable(&refused, "LEDGER_UNAVAILABLE");
        run(allow).await;
        service.is_ready().await;
        ask(&client, request).await.expect_grant(FIRST);
    }
}
