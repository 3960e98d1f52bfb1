//! Schema migrations.

use super::common::*;
use crate::support::logs::Logs;
use crate::support::pgbouncer::Pgbouncer;
use crate::support::postgres::{UNDO_V14, create_worker, ledger_settings};
use claimlock::testing::{MigrateError, Schema};

fn schema(url: &str) -> Schema {
    Schema::at(&ledger_settings(url)).unwrap()
}

async fn history(database: &Database<'_>) -> Vec<i32> {
    let query = "SELECT version FROM claimlock.schema_history ORDER BY version";
    let rows = database.connect().await.query(query, &[]).await;
    rows.unwrap().iter().map(|row| row.get(0)).collect()
}

#[tokio::test]
async fn concurrent_instances_migrate_once() {
    let pooler = Pgbouncer::start(Postgres::shared().await, 1).await;
    let (direct, pooled) = (Database::empty().await, Database::empty().await);
    for (database, url) in [
        (&direct, direct.url()),
        (&pooled, pooler.url(pooled.name())),
    ] {
        let schema = schema(&url);
        let migrate = async || schema.migrate().await.unwrap().applied;
        let mut applied = join_all((0..8).map(|_| migrate())).await;
        applied.retain(|names| !names.is_empty());
        assert_eq!(applied.len(), 1, "{applied:?}");
        assert_eq!(applied[0][0], "V1__claims");
        assert_eq!(history(database).await, [1, 2, 3, 4, 5, 6, 7, 8]);
        assert_eq!(
            applied[0][8..],
            [
                "V9__uncertain",
                "V10__fast_paths",
                "V11__recovery",
                "V12__complete_response",
                "V13__data_losses",
                "V14__timeline",
                "V15__unset_policy",
                "V16__end_claim"
            ]
        );
        // The migration lock was released.
        assert_eq!(migrate().await, [""; 0]);
    }
}

#[tokio::test]
async fn no_migrate_leaves_the_database_alone() {
    let database = Database::empty().await;
    let error = schema(&database.url()).prepare(false).await.unwrap_err();
    for part in ["V1__claims", "claimlock migrate"] {
        assert!(error.to_string().contains(part), "{error}");
    }
    let schemas = "SELECT FROM pg_namespace WHERE nspname = 'claimlock'";
    assert_eq!(count_rows(&database.connect().await, schemas).await, 0);
}

#[tokio::test]
async fn older_schema_is_refused_unless_it_can_be_migrated() {
    let pooler = Pgbouncer::with_mode(Postgres::shared().await, "statement", 1).await;
    let database = Database::create().await;
    let (sql, owner) = (database.connect().await, database.url());
    create_worker(&sql, database.name()).await;
    execute(&sql, UNDO_V14).await;
    for (url, may_migrate) in [
        (owner.clone(), false),
        (as_user(&owner, database.name()), true),
        (pooler.url(database.name()), true),
    ] {
        let error = schema(&url).prepare(may_migrate).await.unwrap_err();
        assert!(!matches!(error, MigrateError::Away(_)), "{url}: {error}");
        assert!(error.to_string().contains("claimlock migrate"), "{error}");
    }
    schema(&owner).prepare(true).await.unwrap();
    schema(&owner).prepare(false).await.unwrap();
}

/// As after a restore from an older backup, which the check at startup cannot see.
#[tokio::test]
async fn running_server_waits_for_a_missing_migration() {
    let (logs, database) = (Logs::capture(), Database::create().await);
    let f = start_on(on_ledger(&database.url())).await;
    let sql = database.connect().await;
    wait_for_row(&sql, IMPORTED).await;
    execute(&sql, &format!("{UNDO_V14}; SELECT claimlock.restored()")).await;
    f.assert_unavailable(claim("k", "a"), UNAVAILABLE).await;
    assert_eq!(count_rows(&sql, "SELECT FROM claimlock.claims").await, 0);
    eventually("the advice to be logged", async || {
        (logs.count("run claimlock migrate") > 0).then_some(())
    })
    .await;

    schema(&database.url()).migrate().await.unwrap();
    acknowledge_losses(&f).await;
    f.retry(claim("k", "a")).await.claimed();
}

#[tokio::test]
async fn newer_schema_is_refused() {
    let database = Database::create().await;
    let newer =
        "INSERT INTO claimlock.schema_history VALUES (999, 'later', '2100-01-01T00:00:00Z', '1')";
    execute(&database.connect().await, newer).await;
    for may_migrate in [true, false] {
        let result = schema(&database.url()).prepare(may_migrate).await;
        let is_newer = matches!(result, Err(MigrateError::Newer { theirs: 999, .. }));
        assert!(is_newer, "{result:?}");
    }
}

#[tokio::test]
async fn edited_migration_is_refused() {
    let database = Database::create().await;
    let edit = "UPDATE claimlock.schema_history SET checksum = '1' WHERE version = 1";
    execute(&database.connect().await, edit).await;
    let result = schema(&database.url()).prepare(false).await;
    assert!(matches!(result, Err(MigrateError::Failed(_))), "{result:?}");
}

#[cfg(feature = "faults")]
#[tokio::test]
async fn only_incompatible_change_stops_old_binary() {
    let database = Database::create().await;
    let (sql, released) = (database.connect().await, history(&database).await);
    create_worker(&sql, database.name()).await;
    let worker = schema(&as_user(&database.url(), database.name()));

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
        let error = earlier.prepare(false).await.unwrap_err();
        assert!(matches!(error, MigrateError::Newer { .. }), "{error}");
    }
}

#[tokio::test]
async fn unprivileged_user_needs_migrated_schema() {
    let database = Database::empty().await;
    let (sql, user) = (database.connect().await, database.name());
    execute(&sql, &format!("CREATE ROLE {user} LOGIN")).await;
    let unprivileged = schema(&as_user(&database.url(), user));
    let error = unprivileged.migrate().await.unwrap_err();
    assert!(matches!(error, MigrateError::NotAllowed(_)), "{error}");
    assert!(error.to_string().contains("claimlock migrate"), "{error}");

    schema(&database.url()).migrate().await.unwrap();
    let grants = format!(
        "GRANT USAGE ON SCHEMA claimlock TO {user};
        GRANT SELECT ON claimlock.schema_history TO {user}"
    );
    execute(&sql, &grants).await;
    assert_eq!(unprivileged.migrate().await.unwrap().applied, [""; 0]);
}
