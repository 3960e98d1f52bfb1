//! The schema is brought to what the program needs once, however many services start at the same time.

use crate::support::postgres::{Database, Postgres, ledger_settings};
use claimlock::ledger::{MigrateError, Schema};
use futures_util::future::join_all;

fn schema(url: &str) -> Schema {
    Schema::at(&ledger_settings(url)).expect("a test's own URL")
}

/// The numbers of those that were applied.
async fn history(database: &Database<'_>) -> Vec<i32> {
    let rows = database
        .connect()
        .await
        .query(
            "SELECT version FROM claimlock.schema_history ORDER BY version",
            &[],
        )
        .await
        .expect("it has a history");
    rows.iter().map(|row| row.get(0)).collect()
}

#[tokio::test]
async fn of_many_services_that_start_at_once_one_migrates_and_all_go_on() {
    let database = Database::empty().await;
    let schema = schema(&database.url());
    let each = join_all((0..8).map(|_| schema.migrate())).await;
    let applied: Vec<_> = each
        .into_iter()
        .map(|migrated| migrated.expect("it goes on").applied)
        .filter(|applied| !applied.is_empty())
        .collect();
    assert_eq!(applied.len(), 1, "{applied:?}");
    assert_eq!(applied[0][0], "V1__claims");
    assert_eq!(history(&database).await, [1, 2, 3, 4, 5, 6, 7, 8]);
    assert_eq!(applied[0][8..], ["V9__uncertain"]);
    // Nothing is left to do, and nothing holds the lock.
    let again = schema.migrate().await.expect("it is answered");
    assert_eq!(again.applied, [""; 0]);
}

#[tokio::test]
async fn without_leave_to_migrate_a_schema_that_is_behind_is_refused_and_left_alone() {
    let database = Database::empty().await;
    let error = schema(&database.url()).prepare(false).await;
    let error = error.expect_err("there is no schema").to_string();
    assert!(error.contains("V1__claims"), "{error}");
    assert!(error.contains("claimlock migrate"), "{error}");
    let schemas = "SELECT 1 FROM pg_namespace WHERE nspname = 'claimlock'";
    let found = database.connect().await.query(schemas, &[]).await;
    assert!(found.expect("it is answered").is_empty());
}

#[tokio::test]
async fn a_schema_that_is_newer_than_the_program_is_refused() {
    let database = Database::create().await;
    database
        .connect()
        .await
        .batch_execute(
            "INSERT INTO claimlock.schema_history VALUES (999, 'later', '2100-01-01T00:00:00Z', '1')",
        )
        .await
        .expect("it has a history");
    for may_migrate in [true, false] {
        let error = schema(&database.url()).prepare(may_migrate).await;
        let error = error.expect_err("it is newer");
        assert!(
            matches!(error, MigrateError::Newer { theirs: 999, .. }),
            "{error}"
        );
    }
}

#[cfg(feature = "faults")]
#[tokio::test]
async fn only_an_incompatible_migration_stops_earlier_binaries() {
    let database = Database::create().await;
    let (sql, released) = (database.connect().await, history(&database).await);
    let user = format!("worker_{}", database.name());
    super::world::create_worker(&sql, &user).await;
    let worker = schema(&database.url().replace("postgres@", &format!("{user}@")));
    let addition = "-- compatible\nALTER TABLE claimlock.claims ADD COLUMN later int;";

    let next = schema(&database.url()).with_migration("added", addition);
    let behind = next.prepare(false).await;
    assert!(matches!(behind, Err(MigrateError::Behind(_))), "{behind:?}");
    for applied in [1, 0] {
        assert_eq!(next.migrate().await.unwrap().applied.len(), applied);
    }
    assert_eq!(history(&database).await, released);
    for may_migrate in [true, false] {
        worker.prepare(may_migrate).await.unwrap();
    }
    let edited = schema(&database.url()).with_migration("added", "-- compatible\n");
    let edited = edited.prepare(false).await;
    assert!(matches!(edited, Err(MigrateError::Failed(_))), "{edited:?}");

    let removal = "ALTER TABLE claimlock.claims DROP COLUMN later;";
    let last = next.clone().with_migration("removed", removal);
    last.migrate().await.unwrap();
    last.prepare(false).await.unwrap();
    for earlier in [worker, next] {
        let result = earlier.prepare(false).await;
        assert!(
            matches!(result, Err(MigrateError::Newer { .. })),
            "{result:?}"
        );
    }
}

#[tokio::test]
async fn a_migration_that_was_changed_since_it_was_applied_is_refused() {
    let database = Database::create().await;
    database
        .connect()
        .await
        .batch_execute("UPDATE claimlock.schema_history SET checksum = '1' WHERE version = 1")
        .await
        .expect("it has a history");
    let error = schema(&database.url()).prepare(false).await;
    let error = error.expect_err("it is another one");
    assert!(matches!(error, MigrateError::Failed(_)), "{error}");
}

#[tokio::test]
async fn a_user_without_the_right_is_told_who_has_to_run_what_and_may_start_on_a_schema_that_is_there()
 {
    let database = Database::empty().await;
    let user = format!("weak_{}", database.name());
    let client = database.connect().await;
    client
        .batch_execute(&format!("CREATE ROLE {user} LOGIN"))
        .await
        .expect("a new name");
    let as_user = database.url().replace("postgres@", &format!("{user}@"));
    let error = schema(&as_user).migrate().await.expect_err("it may not");
    assert!(matches!(error, MigrateError::NotAllowed(_)), "{error}");
    assert!(error.to_string().contains("claimlock migrate"), "{error}");

    schema(&database.url()).migrate().await.expect("it may");
    client
        .batch_execute(&format!(
            "GRANT USAGE ON SCHEMA claimlock TO {user}; \
             GRANT SELECT ON claimlock.schema_history TO {user}"
        ))
        .await
        .expect("they are there");
    let nothing = schema(&as_user).migrate().await.expect("nothing is left");
    assert_eq!(nothing.applied, [""; 0]);
    client
        .batch_execute(&format!("DROP OWNED BY {user}; DROP ROLE {user}"))
        .await
        .expect("it is nobody else's");
}

#[tokio::test]
async fn a_server_that_is_away_is_waited_for() {
    let mut server = Postgres::start().await;
    let schema = schema(&server.url("postgres"));
    server.stop();
    let preparing = tokio::spawn(async move { schema.prepare_with_retry(true).await });
    server.start_again().await;
    let prepared = preparing.await.expect("it does not panic");
    prepared.expect("it came back");
}
