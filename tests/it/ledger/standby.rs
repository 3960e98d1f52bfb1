//! A primary with a synchronous standby: no client may see a commit that the standby lacks.

use super::world::{ask, create_worker, flush, not_ready, on_ledger, wait_for_row};
use crate::support::answers::{assert_unavailable, claimed, completed, replay};
use crate::support::claims::{Answer, HOUR, lasting};
use crate::support::pgbouncer::Pgbouncer;
use crate::support::postgres::Postgres;
use crate::support::redis::RedisServer;
use crate::support::requests::{claim, complete, millis, response};
use crate::support::service::{Coordination, Service};
use claimlock::config::Settings;
use claimlock::rpc::proto::{ClaimRequest, LeaseOverPolicy};
use std::time::Duration;
use tokio_postgres::Client;

const UNAVAILABLE: &str = "LEDGER_UNAVAILABLE";
/// For tests in which a commit must time out.
const SHORT_TIMEOUT: Duration = Duration::from_secs(4);

struct Replicated {
    redis: RedisServer,
    standby: Postgres,
    primary: Postgres,
    database: String,
    /// The superuser's connection to the primary.
    sql: Client,
}

impl Replicated {
    async fn start() -> Self {
        let primary = Postgres::start().await;
        let database = primary.database().await.name().to_owned();
        let sql = primary.connect(&database).await;
        create_worker(&sql, "worker").await;
        Self {
            redis: RedisServer::start().await,
            standby: primary.synchronous_standby().await,
            primary,
            database,
            sql,
        }
    }

    /// Settings for the least-privilege user.
    fn settings(&self) -> Settings {
        let url = self.primary.url(&self.database);
        on_ledger(&url.replace("postgres@", "worker@"))
    }

    async fn serve(&self, settings: Settings) -> (Service, Coordination) {
        let service = Service::with(&self.redis, settings).await;
        let imported = "SELECT FROM claimlock.service WHERE imported_at IS NOT NULL";
        wait_for_row(&self.sql, imported).await;
        let client = service.coordination().await;
        (service, client)
    }
}

fn with_short_timeout(mut settings: Settings) -> Settings {
    settings.ledger.timeout = SHORT_TIMEOUT;
    settings.store_timeout = SHORT_TIMEOUT;
    settings
}

fn held(key: &str) -> ClaimRequest {
    ClaimRequest {
        lease: lasting(HOUR),
        ..claim(key, "a")
    }
}

#[tokio::test]
async fn without_the_standby_the_server_is_not_ready_and_writes_nothing() {
    let mut world = Replicated::start().await;
    let pooler = Pgbouncer::start(&world.primary, 20).await;
    let pooled = on_ledger(&pooler.url(&world.database));
    let servers = [
        world.serve(with_short_timeout(world.settings())).await,
        world.serve(with_short_timeout(pooled)).await,
    ];
    for is_frozen in [true, false] {
        match is_frozen {
            true => world.standby.stop_processes(),
            false => world.standby.stop(),
        }
        for (service, client) in &servers {
            not_ready(service).await;
            let refused = client.clone().claim(claim("refused", "a")).await;
            assert_unavailable(&refused.unwrap_err(), UNAVAILABLE);
        }
        match is_frozen {
            true => world.standby.resume_processes(),
            false => world.standby.start_again().await,
        }
        for (number, (service, client)) in servers.iter().enumerate() {
            service.is_ready().await;
            let key = format!("{is_frozen}-{number}");
            let outcome = ask(client, held(&key)).await;
            assert!(matches!(outcome, Answer::Claimed(_)), "{outcome:?}");
        }
    }
    let refused = "SELECT FROM claimlock.claims WHERE key = 'refused'";
    assert!(world.sql.query(refused, &[]).await.unwrap().is_empty());
}

#[tokio::test]
async fn a_completion_whose_wait_was_cancelled_is_not_reported_until_the_standby_has_it() {
    let mut world = Replicated::start().await;
    // The health check notices the outage only after all requests below have reached the ledger.
    let (service, mut client) = world.serve(world.settings()).await;
    let (_other, mut other) = world.serve(world.settings()).await;
    claimed(client.claim(held("k")).await);
    flush(&world.redis).await;
    world.standby.stop();

    let mut holder = client.clone();
    let completion = holder.complete(complete("k", "a", b"first"));
    let duplicates = async {
        let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity \
                      WHERE wait_event = 'SyncRep' AND query LIKE '%claimlock.complete_claim%'";
        wait_for_row(&world.sql, cancel).await;
        let visible = "SELECT FROM claimlock.claims WHERE state = 'completed'";
        wait_for_row(&world.sql, visible).await;
        other.claim(claim("k", "b")).await
    };
    let (completion, duplicate) = tokio::join!(completion, duplicates);
    assert_unavailable(&completion.unwrap_err(), UNAVAILABLE);
    assert_unavailable(&duplicate.unwrap_err(), UNAVAILABLE);
    assert!(world.redis.list("KEYS cl:c:*").await.is_empty());

    world.standby.start_again().await;
    service.is_ready().await;
    completed(client.complete(complete("k", "a", b"first")).await);
    let replayed = replay(client.claim(claim("k", "b")).await);
    assert_eq!(replayed.response, Some(response(b"first")));
}

#[tokio::test]
async fn a_claim_that_timed_out_waiting_for_the_standby_leaves_its_key_free() {
    let mut world = Replicated::start().await;
    let (service, mut client) = world.serve(with_short_timeout(world.settings())).await;
    let strict = |name| ClaimRequest {
        lease: millis(500),
        on_lease_over: LeaseOverPolicy::MarkUncertain.into(),
        ..claim("k", name)
    };
    world.standby.stop_processes();
    for _attempt in 0..2 {
        assert_unavailable(&client.claim(strict("a")).await.unwrap_err(), UNAVAILABLE);
    }
    let rolled_back = "SELECT FROM claimlock.claims WHERE state = 'none'";
    wait_for_row(&world.sql, rolled_back).await;

    world.standby.kill();
    world.standby.start_again().await;
    service.is_ready().await;
    let granted = claimed(client.claim(strict("b")).await);
    assert_eq!((granted.attempt, granted.taken_over), (1, false));
}

#[tokio::test]
async fn a_promoted_standby_keeps_using_the_cache() {
    let mut world = Replicated::start().await;
    let (service, mut client) = world.serve(world.settings()).await;
    claimed(client.claim(held("k")).await);
    completed(client.complete(complete("k", "a", b"first")).await);
    drop(service);
    world.primary.kill();

    world.sql = world.standby.connect(&world.database).await;
    // Without the row, only the cache can replay.
    for statement in ["SELECT pg_promote()", "TRUNCATE claimlock.claims"] {
        world.sql.batch_execute(statement).await.unwrap();
    }
    let promoted = on_ledger(&world.standby.url(&world.database));
    let (_service, mut client) = world.serve(promoted).await;
    let replayed = replay(client.claim(claim("k", "b")).await);
    assert_eq!(replayed.response, Some(response(b"first")));
}
