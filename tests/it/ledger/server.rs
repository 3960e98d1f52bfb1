//! The servers that the tests of the ledger start: that they are real, their own, and leave nothing behind.

use crate::support::postgres::{Database, Postgres, PostgresOptions};

#[tokio::test]
async fn each_test_has_a_database_of_its_own() {
    let one = Database::empty().await;
    let other = Database::empty().await;
    one.connect()
        .await
        .batch_execute("CREATE TABLE t (a int)")
        .await
        .expect("it is empty");
    other
        .connect()
        .await
        .batch_execute("CREATE TABLE t (a int)")
        .await
        .expect("it is empty too");
}

#[tokio::test]
async fn a_server_of_ones_own_can_be_stopped_killed_and_started_again_and_keeps_its_data() {
    let mut server = Postgres::with(PostgresOptions {
        fsync: true,
        ..PostgresOptions::default()
    })
    .await;
    server
        .connect("postgres")
        .await
        .batch_execute("CREATE TABLE t AS SELECT 1 AS a")
        .await
        .expect("it is empty");
    server.restart().await;
    server.kill();
    server.start_again().await;
    let client = server.connect("postgres").await;
    let rows = client.query("SELECT a FROM t", &[]).await;
    assert_eq!(rows.expect("the table is there").len(), 1);
    let folder = server.folder().to_owned();
    drop(server);
    assert!(!folder.exists());
}

#[tokio::test]
async fn the_clock_of_a_server_can_be_set_an_hour_off() {
    let server = Postgres::with(PostgresOptions {
        movable_clock: true,
        ..PostgresOptions::default()
    })
    .await;
    let client = server.connect("postgres").await;
    let now = async || -> f64 {
        let rows = client.query_one("SELECT extract(epoch FROM clock_timestamp())::float8", &[]);
        rows.await.expect("it is answered").get(0)
    };
    let before = now().await;
    server.set_clock_offset(3600.0);
    let ahead = now().await - before;
    assert!((3600.0..3660.0).contains(&ahead), "{ahead}");
}
