//! A failover to an asynchronous standby, which may lack the last commits.

use super::common::*;
use crate::support::logs::Logs;
use crate::support::pgbouncer::Pgbouncer;
use crate::support::postgres::create_worker;
use crate::support::requests::{proto_duration, token};

const LOSSES: &str = "claimlock_ledger_data_losses_total";
const RECOVERED: &str = "ledger recovery from redis complete";

/// A primary, and the settings for its least-privilege user.
async fn primary() -> (Postgres, Config) {
    let pg = Postgres::start().await.migrated().await;
    create_worker(&pg.connect("postgres").await, "worker").await;
    let settings = on_ledger(&as_user(&pg.url("postgres"), "worker"));
    (pg, settings)
}

/// A standby that receives no further commits.
async fn stopped_standby(pg: &Postgres) -> Postgres {
    wait_for_row(&pg.connect("postgres").await, IMPORTED).await;
    let mut standby = pg.standby().await;
    standby.stop();
    standby
}

async fn give_up(f: &Fixture, request: ClaimRequest) {
    let abandon = abandon(&request.key, "a", AbandonEffect::Unknown);
    f.call(request).await.claimed();
    assert_eq!(f.call(abandon).await, Outcome::Abandoned);
}

/// Leaves a claim in each state. Returns a standby that lacks the last change of each.
async fn populate(f: &Fixture, pg: &Postgres) -> Postgres {
    for key in ["forgotten", "erased"] {
        f.charge(key).await;
    }
    for key in ["begun", "taken over", "renewed"] {
        f.call(leased(claim(key, "a"), MILLISECOND)).await.claimed();
    }
    let standby = stopped_standby(pg).await;
    // The standby's sequence is up to 32 ahead of its rows.
    for_keys("other", 20, async |key| f.charge(key).await).await;
    f.charge("completed").await;
    f.complete_done("begun").await;
    f.call(leased(claim("taken over", "b"), HOUR))
        .await
        .claimed();
    for key in ["held", "renewed"] {
        f.call(long_claim(key)).await.claimed();
    }
    give_up(f, strict_claim("uncertain", "a")).await;
    resolve(f, "forgotten", FORGET).await;
    resolve(f, "erased", ERASE).await;
    standby
}

/// Each key's first request is of another kind. They run at once, to race with the scan.
async fn assert_states(f: &Fixture) {
    let (uncertain, renewed, erased, held, stale, stray, forgotten, ()) = tokio::join!(
        f.call(claim("uncertain", "rival")),
        f.call(claim("renewed", "rival")),
        f.call(claim("erased", "rival")),
        f.call(renew_claim("held", "a")),
        f.call(complete("taken over", "a", b"stale")),
        f.call(abandon("completed", "stray", AbandonEffect::None)),
        f.get_claim("forgotten"),
        f.assert_replay("begun"),
    );
    uncertain.uncertain();
    renewed.in_flight();
    assert_eq!(erased.replay().response, None);
    held.renewed();
    assert_eq!(stale, Outcome::Lost(LossReason::TakenOver));
    assert_eq!(stray, Outcome::Lost(LossReason::Completed));
    assert_eq!(forgotten, None);
    f.assert_replay("completed").await;
}

#[derive(Clone, Copy, PartialEq)]
enum Instance {
    Default,
    Strict,
    Pooled,
    Restarted,
}

cases! { lost_commits_are_recovered:
    default(Instance::Default),
    strict(Instance::Strict),
    pooled(Instance::Pooled),
    restarted(Instance::Restarted),
}

async fn lost_commits_are_recovered(instance: Instance) {
    let (logs, (mut pg, mut settings)) = (Logs::capture(), primary().await);
    let pooler = Pgbouncer::start(&pg, 5).await;
    if instance == Instance::Pooled {
        settings = on_ledger(&pooler.url("postgres"));
    }
    settings.strict = (instance != Instance::Default).then_some(true);
    let mut f = start_on(settings.clone()).await;
    let standby = populate(&f, &pg).await;
    if instance == Instance::Restarted {
        f.service.stop().await.unwrap();
        pg.fail_over_to(standby).await;
        f = Fixture::on(f.stores, settings).await;
    } else {
        pg.fail_over_to(standby).await;
    }
    assert_states(&f).await;

    eventually(RECOVERED, async || {
        (logs.count(RECOVERED) > 0).then_some(())
    })
    .await;
    assert_eq!(logs.count("the ledger lost commits"), 1);
    assert_eq!(metric(&f.service, LOSSES).await, 1.0);
    acknowledge_losses(&f).await;
    flush(&f.redis).await;
    assert_states(&f).await;
    for_keys("other", 20, async |key| f.assert_replay(key).await).await;
    f.call(claim("forgotten", "b")).await.expect_grant(FIRST);

    // New cache entries are trusted again.
    truncate(&pg.connect("postgres").await).await;
    f.assert_replay("completed").await;
}

cases! { without_redis:
    lossless_serves(false),
    lossy_waits(true),
}

async fn without_redis(is_lossy: bool) {
    let (mut pg, mut settings) = primary().await;
    (settings.strict, settings.store_timeout) = (Some(true), 3 * SECOND);
    // `faults/data_loss/combined.rs` tests this with the refusal.
    settings.refuse_claims_after_data_loss = false;
    settings.ledger.timeout = 5 * SECOND;
    let mut f = start_on(settings.clone()).await;
    let idle = f.serve(settings).await;
    let mut standby = populate(&f, &pg).await;
    if !is_lossy {
        standby = stopped_standby(&pg).await;
    }
    f.redis.kill();
    pg.fail_over_to(standby).await;
    if is_lossy {
        f.assert_unavailable(claim("completed", "rival"), "STORE_UNAVAILABLE")
            .await;
        // The loss stays known after a restart, and to an instance that saw no lost commit.
        pg.restart().await;
        for client in [f.client(), idle.coordination().await] {
            client
                .assert_unavailable(claim("completed", "rival"), "STORE_UNAVAILABLE")
                .await;
        }
        f.redis.restart().await;
    }
    f.retry(claim("new", "a")).await.claimed();
    assert_states(&f).await;
    assert_eq!(metric(&f.service, LOSSES).await, f64::from(is_lossy));
}

#[tokio::test]
async fn stale_cache_revives_nothing() {
    let (mut pg, settings) = primary().await;
    let mut f = start_on(settings.clone()).await;
    for key in ["forgotten", "erased"] {
        f.charge(key).await;
    }
    let snapshot = f.redis.snapshot();
    resolve(&f, "forgotten", FORGET).await;
    resolve(&f, "erased", ERASE).await;
    let standby = stopped_standby(&pg).await;
    f.charge("lost by both").await;
    f.redis.restore(&snapshot).await;
    pg.fail_over_to(standby).await;

    assert_eq!(f.retry(claim("erased", "b")).await.replay().response, None);
    let settled = "SELECT FROM claimlock.timeline WHERE timeline_id = 2 AND failover IS NULL";
    wait_for_row(&pg.connect("postgres").await, settled).await;
    acknowledge_losses(&f).await;
    f.call(claim("forgotten", "b")).await.expect_grant(FIRST);
    assert_eq!(metric(&f.service, LOSSES).await, 1.0);
}

/// Both keys have an old cache entry and no row.
#[tokio::test]
async fn swept_row_is_not_a_lost_row() {
    let (mut pg, mut settings) = primary().await;
    settings.memory = SECOND;
    let f = start_on(settings).await;
    let brief = |key| ClaimRequest {
        retention: proto_duration(SECOND),
        ..leased(strict_claim(key, "a"), MILLISECOND)
    };
    f.call(brief("swept")).await.claimed();
    let sql = pg.connect("postgres").await;
    execute(
        &sql,
        "SELECT claimlock.complete(tenant, scope, key, token) FROM claimlock.claims",
    )
    .await;
    wait_for_row(
        &sql,
        "SELECT WHERE NOT EXISTS (SELECT FROM claimlock.claims)",
    )
    .await;
    pg.restart().await;
    assert_eq!(f.get_claim("swept").await, None);
    assert_eq!(metric(&f.service, LOSSES).await, 0.0);

    let standby = stopped_standby(&pg).await;
    f.call(brief("lost")).await.claimed();
    let is_old = "SELECT FROM claimlock.claims WHERE renewed < now() - interval '1 s'";
    wait_for_row(&pg.connect("postgres").await, is_old).await;
    pg.fail_over_to(standby).await;
    f.call(claim("lost", "b")).await.uncertain();
    acknowledge_losses(&f).await;
    f.call(claim("swept", "b")).await.expect_grant(FIRST);
}

/// An application's transaction reaches the new primary before any instance does.
#[tokio::test]
async fn sql_completion_outranks_lost_changes() {
    let (mut pg, settings) = primary().await;
    let f = start_on(settings.clone()).await;
    let standby = populate(&f, &pg).await;
    f.service.stop().await.unwrap();
    pg.fail_over_to(standby).await;
    let sql = pg.connect("postgres").await;
    let complete = "SELECT claimlock.complete(tenant, scope, key, $1, 201, '{}', 'done')
        FROM claimlock.claims WHERE key IN ('renewed', 'taken over')";
    sql.execute(complete, &[&token("a")]).await.unwrap();

    let f = Fixture::on(f.stores, settings).await;
    for key in ["renewed", "taken over"] {
        assert_eq!(
            f.get_claim(key).await.unwrap().state(),
            ClaimState::Completed
        );
        f.assert_replay(key).await;
    }
}

#[tokio::test]
async fn missing_grant_refuses_only_lost_keys() {
    let (mut pg, mut settings) = primary().await;
    // Otherwise the loss would stop all new keys.
    settings.refuse_claims_after_data_loss = false;
    let functions = "FUNCTION claimlock.skip_versions, claimlock.recovery_state";
    let revoke = format!("REVOKE ALL ON {functions} FROM worker");
    execute(&pg.connect("postgres").await, &revoke).await;
    let f = start_on(settings).await;
    let standby = populate(&f, &pg).await;
    pg.fail_over_to(standby).await;
    f.assert_unavailable(claim("uncertain", "rival"), UNAVAILABLE)
        .await;
    f.charge("new").await;

    let grant = format!("GRANT EXECUTE ON {functions} TO worker");
    execute(&pg.connect("postgres").await, &grant).await;
    assert_states(&f).await;
}
