//! The server's commits are durable, whatever `synchronous_commit` the database has.

use super::common::*;
use crate::support::pgbouncer::Pgbouncer;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const KEYS: usize = 50;

#[tokio::test]
async fn crash_loses_no_completion() {
    let mut pg = Postgres::start().await.migrated().await;
    let sql = pg.connect("postgres").await;
    execute(&sql, "CREATE TABLE control (); CHECKPOINT").await;
    // Only this process writes an asynchronous commit to the WAL.
    let writer = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'";
    let writer = sql.query_one(writer, &[]).await.unwrap().get(0);
    kill(Pid::from_raw(writer), Signal::SIGSTOP).unwrap();
    let f = start_on(on_ledger(&pg.url("postgres"))).await;
    for_keys("k", KEYS, async |key| f.charge(key).await).await;
    f.service.stop().await.unwrap();
    execute(&sql, "INSERT INTO control DEFAULT VALUES").await;

    pg.kill();
    pg.start_again().await;
    let sql = pg.connect("postgres").await;
    let completed = "SELECT FROM claimlock.claims WHERE state = 'completed'";
    assert_eq!(count_rows(&sql, completed).await, KEYS);
    assert_eq!(count_rows(&sql, "TABLE control").await, 0);
}

cases! { setting_at_commit:
    off("off", "local", ""),
    off_without_fast_paths("off", "local", "DROP FUNCTION claimlock.claim_batch"),
    on("on", "on", ""),
    remote_apply("remote_apply", "remote_apply", ""),
}

/// Behind a pooler in transaction mode, both for single requests and in group commits.
async fn setting_at_commit(configured: &str, expected: &str, setup: &str) {
    let database = Database::create().await;
    let (name, sql) = (database.name(), database.connect().await);
    let trigger = format!(
        "ALTER DATABASE {name} SET synchronous_commit = {configured};
        CREATE TABLE public.commits (setting text, id xid8);
        CREATE FUNCTION public.log() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO public.commits SELECT current_setting('synchronous_commit'), pg_current_xact_id();
            RETURN NULL;
        END $$;
        CREATE CONSTRAINT TRIGGER log AFTER INSERT OR UPDATE ON claimlock.claims
            DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION public.log();
        {setup}"
    );
    execute(&sql, &trigger).await;
    let pooler = Pgbouncer::start(Postgres::shared().await, 3).await;
    let f = start_on(on_ledger(&pooler.url(name))).await;
    f.call(claim("single", "a")).await.claimed();
    f.call(renew_claim("single", "a")).await;
    f.call(abandon("single", "a", AbandonEffect::None)).await;
    eventually("a group commit", async || {
        let prefix = claimlock_client::new_token();
        for_keys(&prefix, KEYS, async |key| f.charge(key).await).await;
        let groups = "SELECT FROM public.commits GROUP BY id HAVING count(*) > 2";
        (count_rows(&sql, groups).await > 0).then_some(())
    })
    .await;

    let others = format!("SELECT FROM public.commits WHERE setting <> '{expected}'");
    assert_eq!(count_rows(&sql, &others).await, 0);
    let neighbour = crate::support::postgres::connect(&pooler.url(name)).await;
    let show = "SELECT current_setting('synchronous_commit')";
    let rows = neighbour.unwrap().query_typed(show, &[]).await.unwrap();
    assert_eq!(rows[0].get::<_, &str>(0), configured);
}
