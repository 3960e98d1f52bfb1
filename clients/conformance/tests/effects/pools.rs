//! Starvation and late writes, on each pool and on a single connection.

use crate::provider::closed_port;
use crate::recipes::bb8::Calls;
use crate::{Fixture, connect, count, find, take_over};
use bb8_postgres::PostgresConnectionManager;
use claimlock_client::effects::{DatabaseError, EffectError, Executor, Pool, Resumable, Step};
use claimlock_client::{Claim, Effect};
use futures_util::future::{join, join_all};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::Read as _;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_postgres::{Client as Database, NoTls};

/// Each pool's own time limit, and so the default starvation timeout.
const LIMIT: Duration = Duration::from_secs(2);
/// Makes the confirmation wait while the test holds an advisory lock, and otherwise for 0.3 s.
const SLOW_CONFIRM: &str = "
    ALTER FUNCTION claimlock_confirm RENAME TO real_confirm;
    CREATE FUNCTION claimlock_confirm(step text, try text) RETURNS text LANGUAGE sql AS $$
      SELECT pg_advisory_xact_lock_shared(1), pg_sleep(0.3); SELECT real_confirm(step, try);
    $$";

pub fn deadpool(url: &str) -> deadpool_postgres::Pool {
    let manager = deadpool_postgres::Manager::new(url.parse().unwrap(), NoTls);
    let pool = deadpool_postgres::Pool::builder(manager).max_size(1);
    let pool = pool.runtime(deadpool_postgres::Runtime::Tokio1);
    pool.wait_timeout(Some(LIMIT)).build().unwrap()
}

pub fn sqlx_pool(url: &str) -> sqlx::PgPool {
    let options = sqlx::postgres::PgPoolOptions::new().max_connections(1);
    options.acquire_timeout(LIMIT).connect_lazy(url).unwrap()
}

pub fn bb8(url: &str) -> Calls {
    let manager = PostgresConnectionManager::new(url.parse().unwrap(), NoTls);
    let pool = bb8_postgres::bb8::Pool::builder().max_size(1);
    Calls(pool.connection_timeout(LIMIT).build_unchecked(manager))
}

/// Returns "ran" only if `run` did.
async fn call(
    claim: &Claim,
    db: &impl Executor,
    step: impl Into<Step>,
) -> Result<String, EffectError> {
    let run = async |_| Ok("ran".to_owned());
    claim.call_once(db, step, run, find).await
}

fn is_starved(result: &Result<String, EffectError>) -> bool {
    matches!(result, Err(EffectError::Database(error))
        if error.is_pool_starvation() && error.to_string().contains("pool starvation"))
}

async fn starvation_cases<P: Pool>(f: &Fixture, open: fn(&str) -> P) {
    let (name, pool) = (std::any::type_name::<P>(), open(&f.url));
    let claim = f.claim(&take_over(name)).await;
    let impatient = |name| Step::new(name).starvation_timeout(LIMIT / 10);

    let held = pool.acquire().await.unwrap();
    for (step, is_default) in [(Step::new("a"), true), (impatient("a"), false)] {
        let started = tokio::time::Instant::now();
        let result = call(&claim, &pool, step).await;
        assert!(is_starved(&result), "{name}: {result:?}");
        assert_eq!(started.elapsed() >= LIMIT, is_default, "{name}");
    }
    drop(held);
    // The only connection is free, and neither waiter used it for an intent.
    assert_eq!(call(&claim, &pool, "a").await.unwrap(), "ran", "{name}");

    let queue = (0..10).map(|number| call(&claim, &pool, format!("queued {number}")));
    for result in join_all(queue).await {
        assert_eq!(result.unwrap(), "ran", "{name}");
    }

    let exhaust = async |_| {
        let held = pool.acquire().await.unwrap();
        tokio::spawn(async move {
            sleep(LIMIT + LIMIT / 4).await;
            drop(held);
        });
        Ok("ran".to_owned())
    };
    let result = claim.call_once(&pool, "b", exhaust, find).await;
    assert_eq!(result.unwrap(), "ran", "{name}: recording waits");

    let (_closed, url) = closed_port();
    let refusing = open(&url.replace("http://", "postgresql://postgres@"));
    let result = call(&claim, &refusing, impatient("c")).await;
    assert!(
        result.is_err() && !is_starved(&result),
        "{name}: {result:?}"
    );
}

#[tokio::test]
async fn only_a_stalled_pool_is_starved() {
    let (f, db) = Fixture::start().await;
    db.batch_execute(SLOW_CONFIRM).await.unwrap();
    let behind_the_application = async {
        let (claim, pool) = (f.claim(&take_over("key")).await, deadpool(&f.url));
        let queue = (0..10).map(async |_| {
            let _held = pool.acquire().await.unwrap();
            sleep(Duration::from_millis(300)).await;
        });
        let (_, result) = join(join_all(queue), call(&claim, &pool, "a")).await;
        assert_eq!(result.unwrap(), "ran");
    };
    tokio::join!(
        starvation_cases(&f, deadpool),
        starvation_cases(&f, sqlx_pool),
        starvation_cases(&f, bb8),
        behind_the_application,
    );
}

/// The pool's only connection stops answering. The first `resume` is the control.
async fn replaces_a_dead_connection<P: Pool>(pool: P) {
    let name = std::any::type_name::<P>();
    let function = Resumable::<(), ()>::new("unused", async |_, ()| Ok(()));
    let resume = || timeout(LIMIT * 15, function.resume(&pool));
    resume().await.expect(name).expect(name);
    let pid = pool.query_text("SELECT pg_backend_pid()::text", &[]).await;
    let pid = Pid::from_raw(pid.unwrap().unwrap().parse().unwrap());
    // sqlx takes a connection back in a task of its own.
    sleep(LIMIT / 2).await;
    kill(pid, Signal::SIGSTOP).unwrap();
    let (_, second) = (resume().await, resume().await);
    kill(pid, Signal::SIGCONT).unwrap();
    second.expect(name).expect(name);
}

#[tokio::test]
async fn resumer_replaces_a_dead_connection() {
    let (f, _db) = Fixture::start().await;
    tokio::join!(
        replaces_a_dead_connection(deadpool(&f.url)),
        replaces_a_dead_connection(sqlx_pool(&f.url)),
    );
}

/// Drops a `call_once` whose intent is committed, and runs `meanwhile` before any late write can.
async fn cancel(claim: &Claim, db: &Database, executor: &impl Executor, meanwhile: impl FnOnce()) {
    db.batch_execute("SELECT pg_advisory_lock(1)")
        .await
        .unwrap();
    let confirming = async {
        while count(db, "pg_locks WHERE locktype = 'advisory' AND NOT granted").await == 0 {
            sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(count(db, "claimlock_pending").await, 1);
    };
    tokio::select! {
        result = call(claim, executor, "charge") => panic!("{result:?}"),
        waited = timeout(LIMIT * 15, confirming) => waited.expect("a confirmation is blocked"),
    }
    meanwhile();
    db.batch_execute("SELECT pg_advisory_unlock(1)")
        .await
        .unwrap();
}

async fn withdraws_in_background<P: Pool>(f: &Fixture, db: &Database, pool: P) {
    let name = std::any::type_name::<P>();
    let claim = f.claim(&take_over(name)).await;
    cancel(&claim, db, &pool, || {}).await;
    drop(pool);
    f.client.finish(LIMIT * 15).await;
    assert_eq!(count(db, "claimlock_pending").await, 0, "{name}");
}

#[tokio::test]
async fn cancelled_call_is_withdrawn_or_logged() {
    let mut log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(log.reopen().unwrap());
    let _logging = tracing::subscriber::set_default(subscriber.finish());
    let mut statements = || {
        let mut text = String::new();
        log.read_to_string(&mut text).unwrap();
        let found = text.lines().filter_map(|line| {
            let statement = &line[line.find("SELECT claimlock_resolve_unsent")?..];
            Some(statement.split_once(';')?.0.to_owned())
        });
        Vec::from_iter(found)
    };
    let (f, db) = Fixture::start().await;
    db.batch_execute(SLOW_CONFIRM).await.unwrap();

    withdraws_in_background(&f, &db, deadpool(&f.url)).await;
    withdraws_in_background(&f, &db, sqlx_pool(&f.url)).await;
    withdraws_in_background(&f, &db, bb8(&f.url)).await;
    assert_eq!(statements(), [""; 0]);

    for case in ["operator", "retry", "shutdown"] {
        let claim = f.claim(&take_over(case)).await;
        if case == "shutdown" {
            let pool = deadpool(&f.url);
            cancel(&claim, &db, &pool, || pool.close()).await;
            f.client.finish(LIMIT / 10).await;
        } else {
            cancel(&claim, &db, &connect(&f.url).await, || {}).await;
        }
        assert_eq!(count(&db, "claimlock_pending").await, 1, "{case}");
        let logged = statements();
        assert_eq!(logged.len(), 1, "{case}: {logged:?}");
        if case == "retry" {
            assert_eq!(call(&claim, &db, "charge").await.unwrap(), "ran");
        } else {
            db.batch_execute(&logged[0]).await.unwrap();
        }
        assert_eq!(count(&db, "claimlock_pending").await, 0, "{case}");
    }
}

/// An application's own executor, on which one statement always fails.
struct Failing<'a> {
    db: &'a Database,
    statement: &'a str,
    /// Whether the statement runs, and only its reply is lost.
    arrives: bool,
}

impl Executor for Failing<'_> {
    async fn query_text(
        &self,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Option<String>, DatabaseError> {
        if !statement.contains(self.statement) {
            return self.db.query_text(statement, parameters).await;
        }
        if self.arrives {
            self.db.query_text(statement, parameters).await?;
        }
        Err(DatabaseError::new("connection reset"))
    }
}

#[tokio::test]
async fn borrowed_executor_does_not_strand_a_call() {
    let (f, db) = Fixture::start().await;
    // The withdrawal gets a try at once. The result waits for the step's next use.
    for (statement, arrives, pending) in [("_intend", true, 0), ("_record", false, 1)] {
        let (request, db) = (take_over(statement), &db);
        let claim = f.claim(&request).await;
        let failing = Failing {
            db,
            statement,
            arrives,
        };
        call(&claim, &failing, "charge").await.unwrap_err();
        assert_eq!(count(db, "claimlock_pending").await, pending, "{statement}");
        claim.abandon(Effect::Unknown, "").await.unwrap().unwrap();
        let retry = call(&f.claim(&request).await, db, "charge").await;
        assert_eq!(retry.unwrap(), "ran", "{statement}");
    }
}
