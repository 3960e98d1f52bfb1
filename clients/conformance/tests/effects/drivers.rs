//! One table of cases for the transactions of every driver, and one for what `call_once` accepts.

use crate::pools::{bb8, deadpool, sqlx_pool};
use crate::{Fixture, connect, count, find, require_send, take_over};
use axum::BoxError;
use claimlock_client::effects::{
    EffectError, Executor, Recovery, SqlxConnection, SqlxTransaction, Transaction,
};
use claimlock_client::{Effect, Lock, WorkError};
use claimlock_conformance::options::sibling_binary;
use sqlx::{Connection as _, Executor as _, PgConnection};
use std::process::Command;
use tokio_postgres::Client as Database;

const INSERT: &str = "INSERT INTO orders DEFAULT VALUES";

/// How an application uses each driver's transaction in a callback.
trait Driver: Transaction {
    async fn execute(&self, statement: &'static str) -> Result<(), BoxError>;

    /// Ends the transaction as far as the driver's API allows while it is borrowed.
    async fn roll_back(&self) {
        self.execute("SELECT 1 / 0").await.unwrap_err();
    }
}

impl Driver for tokio_postgres::Transaction<'_> {
    async fn execute(&self, statement: &'static str) -> Result<(), BoxError> {
        Ok(self.batch_execute(statement).await?)
    }
}

impl Driver for deadpool_postgres::Transaction<'_> {
    async fn execute(&self, statement: &'static str) -> Result<(), BoxError> {
        Ok(self.batch_execute(statement).await?)
    }
}

impl Driver for SqlxTransaction<'_> {
    async fn execute(&self, statement: &'static str) -> Result<(), BoxError> {
        Ok(self.lock().await?.execute(statement).await.map(drop)?)
    }

    async fn roll_back(&self) {
        self.execute("ROLLBACK").await.unwrap();
    }
}

fn kind(error: Option<&EffectError>) -> &str {
    match error {
        Some(EffectError::Mismatch) => "mismatch",
        Some(EffectError::InFlight { .. }) => "in flight",
        Some(EffectError::Lost(_)) => "lost",
        Some(EffectError::Usage(text)) if text.contains("`claimlock schema`") => "no schema",
        Some(EffectError::Usage(text)) if text.contains("has happened") => "unstorable",
        Some(EffectError::Usage(_)) => "usage",
        Some(EffectError::Database(error)) => {
            let cause = error.get_ref();
            assert!(cause.is::<sqlx::Error>() || cause.is::<tokio_postgres::Error>());
            error.sqlstate().unwrap()
        }
        _ => "other",
    }
}

/// Runs a case in `tx`, and returns its outcome.
async fn transact(f: &Fixture, db: &Database, tx: &impl Driver, case: &str) -> String {
    let claim = f.claim(&take_over("key")).await;
    let other = connect(&f.url).await;
    match case {
        "mismatch" => db
            .batch_execute("UPDATE claimlock_effects SET request = ''")
            .await
            .unwrap(),
        "in flight" => other
            .batch_execute("BEGIN; LOCK claimlock_effects")
            .await
            .unwrap(),
        "no schema" => tx.execute("SET LOCAL search_path = ''").await.unwrap(),
        "read only" => tx.execute("SET TRANSACTION READ ONLY").await.unwrap(),
        "autocommit" => tx.execute("COMMIT").await.unwrap(),
        "repeated name" => claim
            .once(tx, "order", async |tx| tx.execute(INSERT).await)
            .await
            .unwrap(),
        _ => {}
    }
    let result = if case == "stale fence" {
        let fencing = f
            .client
            .with_lock(&Lock::new("lock"), async |lock| {
                lock.fence(tx).await.unwrap();
                let successor = "UPDATE claimlock_fences SET token = token + 1";
                tx.execute(successor).await.unwrap();
                lock.fence(tx).await
            })
            .await;
        fencing.unwrap().map_err(BoxError::from)
    } else {
        let step = claim.once(tx, "order", async |tx| {
            if case == "rollback in callback" {
                tx.roll_back().await;
                tx.execute(INSERT).await.unwrap_err();
                return Ok(());
            }
            tx.execute(INSERT).await
        });
        step.await
    };
    claim.abandon(Effect::Unknown, case).await.unwrap().unwrap();
    match result {
        Ok(()) => "ok".to_owned(),
        Err(_) if case == "rollback in callback" => "error".to_owned(),
        Err(error) => kind(error.downcast_ref()).to_owned(),
    }
}

#[tokio::test]
async fn transactions_behave_alike() {
    let (f, db) = Fixture::start().await;
    let mut plain = connect(&f.url).await;
    let mut pooled = deadpool(&f.url).get().await.unwrap();
    let mut sqlx = PgConnection::connect(&f.url).await.unwrap();
    for driver in ["tokio-postgres", "deadpool", "sqlx"] {
        db.batch_execute("TRUNCATE orders, claimlock_effects")
            .await
            .unwrap();
        for (case, expected, orders) in [
            ("rollback", "ok", 0),
            ("rollback in callback", "error", 0),
            ("in flight", "in flight", 0),
            ("stale fence", "lost", 0),
            ("autocommit", "usage", 0),
            ("repeated name", "usage", 0),
            ("no schema", "no schema", 0),
            ("read only", "25006", 0),
            ("commit", "ok", 1),
            ("replay", "ok", 1),
            ("mismatch", "mismatch", 1),
        ] {
            // The transactions share no trait that commits.
            macro_rules! run {
                ($tx:ident, $lent:expr) => {{
                    let outcome = transact(&f, &db, &$lent, case).await;
                    match case {
                        "rollback" => $tx.rollback().await.unwrap(),
                        _ => $tx.commit().await.unwrap(),
                    }
                    outcome
                }};
            }
            let outcome = match driver {
                "tokio-postgres" => {
                    let tx = plain.transaction().await.unwrap();
                    run!(tx, tx)
                }
                "deadpool" => {
                    let tx = pooled.transaction().await.unwrap();
                    run!(tx, tx)
                }
                _ => {
                    let mut tx = sqlx.begin().await.unwrap();
                    run!(tx, SqlxTransaction::new(&mut tx))
                }
            };
            let seen = (&*outcome, count(&db, "orders").await);
            assert_eq!(seen, (expected, orders), "{driver}: {case}");
        }
    }
}

#[tokio::test]
async fn sqlx_rollback_inside_a_step_is_noticed() {
    let (f, db) = Fixture::start().await;
    // The control keeps the lock, and so skips its check.
    for (case, error, orders) in [
        ("failed begin", "3B001", 0),
        ("rollback", "usage", 0),
        ("control", "usage", 1),
    ] {
        let claim = f.claim(&take_over(case)).await;
        let mut connection = PgConnection::connect(&f.url).await.unwrap();
        let mut tx = connection.begin().await.unwrap();
        let tx = SqlxTransaction::new(&mut tx);
        let step = claim.once(&tx, "order", async |tx| {
            let mut locked = tx.lock().await?;
            locked.execute("SELECT 1 / 0").await.unwrap_err();
            if case == "failed begin" {
                locked.begin().await.unwrap_err();
            } else {
                // sqlx 0.8 sends this itself after a failed nested `begin`.
                locked.execute("ROLLBACK").await.unwrap();
            }
            if case != "control" {
                drop(locked);
                locked = tx.lock().await?;
            }
            locked.execute(INSERT).await.unwrap();
            Ok(())
        });
        assert_eq!(kind(step.await.err().as_ref()), error, "{case}");
        assert_eq!(count(&db, "orders").await, orders, "{case}");
    }
}

async fn call_cases(f: &Fixture, db: &Database, name: &str, executor: &impl Executor) {
    for (case, setup, expected) in [
        ("no effect", "TRUNCATE claimlock_effects", "other"),
        ("unrestorable", "", "unstorable"),
        ("recover", "", "found"),
        ("replay", "", "found"),
        ("in flight", "BEGIN; LOCK claimlock_effects", "in flight"),
        (
            "mismatch",
            "END; UPDATE claimlock_effects SET request = ''",
            "mismatch",
        ),
        ("oversized", "TRUNCATE claimlock_effects", "unstorable"),
        ("run", "TRUNCATE claimlock_effects", "ran"),
        (
            "driver's error",
            "ALTER TABLE claimlock_effects RENAME id TO x",
            "42703",
        ),
        (
            "no schema",
            "ALTER TABLE claimlock_effects RENAME TO y",
            "no schema",
        ),
    ] {
        db.batch_execute(setup).await.unwrap();
        let claim = f.claim(&take_over("key")).await;
        let run = async |_| match case {
            "no effect" => Err(WorkError::no_effect("refused")),
            "unrestorable" => Ok((String::new(), f64::NAN)),
            "oversized" => Ok(("x".repeat(70_000), 0.0)),
            _ => Ok(("ran".to_owned(), 0.0)),
        };
        let recover = async |_| Ok(Recovery::Found(("found".to_owned(), 0.0)));
        let result = require_send(claim.call_once(executor, "charge", run, recover)).await;
        let outcome = (result.as_ref()).map_or_else(|error| kind(Some(error)), |it| &it.0);
        assert_eq!(outcome, expected, "{name}: {case}: {result:?}");
        claim.abandon(Effect::Unknown, case).await.unwrap().unwrap();
    }
    let restore = "ALTER TABLE y RENAME x TO id; ALTER TABLE y RENAME TO claimlock_effects";
    db.batch_execute(restore).await.unwrap();
}

#[tokio::test]
async fn calls_behave_alike() {
    let (f, db) = Fixture::start().await;
    let mut sqlx = PgConnection::connect(&f.url).await.unwrap();
    let pooled = deadpool(&f.url).get().await.unwrap();
    call_cases(&f, &db, "tokio-postgres", &connect(&f.url).await).await;
    call_cases(&f, &db, "deadpool connection", &pooled).await;
    call_cases(&f, &db, "sqlx connection", &SqlxConnection::new(&mut sqlx)).await;
    call_cases(&f, &db, "deadpool", &deadpool(&f.url)).await;
    call_cases(&f, &db, "sqlx", &sqlx_pool(&f.url)).await;
    call_cases(&f, &db, "bb8", &bb8(&f.url)).await;
}

#[tokio::test]
async fn sqlx_migrate_applies_the_schema() {
    let (f, db) = Fixture::start().await;
    db.batch_execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        .await
        .unwrap();
    let (directory, pool) = (tempfile::tempdir().unwrap(), sqlx_pool(&f.url));
    let mut claimlock = Command::new(sibling_binary("claimlock").unwrap());
    let schema = claimlock.arg("schema").output().unwrap().stdout;
    // An upgrade is a second migration with the whole schema.
    for name in ["1_claimlock.sql", "2_claimlock.sql"] {
        std::fs::write(directory.path().join(name), &schema).unwrap();
        let migrator = sqlx::migrate::Migrator::new(directory.path());
        migrator.await.unwrap().run(&pool).await.unwrap();
    }
    let claim = f.claim(&take_over("key")).await;
    let run = async |reference| Ok(reference);
    claim.call_once(&pool, "charge", run, find).await.unwrap();
    assert_eq!(count(&db, "claimlock_effects").await, 1);
}
