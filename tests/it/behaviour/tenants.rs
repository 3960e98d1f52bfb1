//! What is set for single tenants: how long their keys and responses are kept at most.

use crate::support::claims::{
    Answer, FIRST, HOUR, LEASE, MINUTE, SECOND, World, lasting, strict_claim,
};
use crate::support::eventually;
use crate::support::failures::invalid;
use crate::support::ledger::access;
use crate::support::postgres::{Postgres, connect};
use crate::support::redis::RedisServer;
use crate::support::requests::{claim, complete, response, token};
use crate::support::service::Service;
use claimlock::config::Settings;
use claimlock::domain::duration::{Millis, Retention};
use claimlock::domain::limits::TenantRetention;
use claimlock::domain::name::Tenant;
use claimlock::rpc::proto::resolve_claim_request::Resolution;
use claimlock::rpc::proto::{ClaimRequest, CompleteRequest};
use std::collections::HashMap;
use std::time::Duration;

/// Those who name no tenant have their keys remembered for an hour, and their responses for a minute.
fn settings() -> Settings {
    let tenant = Tenant::parse("default".to_owned()).expect("a tenant");
    let most = |time: Duration| Some(Retention::largest(Millis::rounded_up(time)));
    let retention = TenantRetention {
        key: most(HOUR),
        response: most(MINUTE),
    };
    Settings {
        tenants: HashMap::from([(tenant, retention)]),
        ..Settings::default()
    }
}

#[tokio::test]
async fn a_tenant_cannot_have_anything_kept_for_longer_than_is_set_for_it() {
    let mut world = World::with(settings()).await;
    let for_long = ClaimRequest {
        retention: lasting(HOUR + SECOND),
        ..claim("k", "a")
    };
    let of_another = ClaimRequest {
        tenant: "another".to_owned(),
        ..for_long.clone()
    };
    let refused = invalid("INVALID_FIELD", &["retention"]);
    assert_eq!(world.failure(for_long).await, refused);
    world.ask(of_another).await.expect_grant(FIRST);

    world.ask(claim("k", "a")).await.expect_grant(FIRST);
    let for_long = CompleteRequest {
        response_retention: lasting(MINUTE + SECOND),
        ..complete("k", "a", b"x")
    };
    let refused = invalid("INVALID_FIELD", &["response_retention"]);
    assert_eq!(world.failure(for_long).await, refused);
    let completed = world.ask(complete("k", "a", b"x")).await;
    completed.expect_completed(HOUR);
    let replay = world.ask(claim("k", "b")).await;
    replay.expect_replay(Some(&response(b"x")), 1, HOUR);
    world.advance(MINUTE);
    let replay = world.ask(claim("k", "b")).await;
    replay.expect_replay(None, 1, HOUR - MINUTE);
    world.advance(HOUR - MINUTE);
    world.ask(claim("k", "c")).await.expect_grant(FIRST);
    world.end().await;
}

#[tokio::test]
async fn an_uncertain_claim_is_remembered_for_the_longest_that_its_tenant_may() {
    let mut world = World::with(settings()).await;
    let uncertain = async |world: &mut World, key: &str| {
        let claimed = world.ask(strict_claim(key, "a")).await.expect_grant(FIRST);
        world.advance(LEASE);
        let found = world.ask(claim(key, "b")).await;
        found.expect_uncertain(1, "holder a", b"");
        claimed.fencing_token
    };
    uncertain(&mut world, "left").await;
    world.advance(HOUR);
    world.ask(claim("left", "b")).await.expect_grant(FIRST);

    let fence = uncertain(&mut world, "resolved").await;
    let resolution = Resolution::Complete(response(b"mended"));
    assert!(world.resolve("resolved", fence, resolution).await.resolved);
    let replay = world.ask(claim("resolved", "b")).await;
    replay.expect_replay(Some(&response(b"mended")), 1, HOUR);
    world.advance(MINUTE);
    let replay = world.ask(claim("resolved", "b")).await;
    replay.expect_replay(None, 1, HOUR - MINUTE);
    world.end().await;
}

#[tokio::test]
async fn an_applications_own_transaction_keeps_nothing_for_longer_either() {
    let redis = RedisServer::start().await;
    let url = Postgres::shared().await.new_url().await;
    let settings = Settings {
        ledger: access(&url),
        ..settings()
    };
    let service = Service::with(&redis, settings).await;
    let mut coordination = service.coordination().await;
    let client = connect(&url).await.expect("the server answers");
    let number = async |query: &str| {
        let row = client.query_one(query, &[]).await;
        row.expect("it is answered").get::<_, Option<f64>>(0)
    };
    eventually("the ledger to know of the tenant", async || {
        let known = "SELECT count(*)::float8 FROM claimlock.service WHERE tenants <> '{}'";
        (number(known).await == Some(1.0)).then_some(())
    })
    .await;

    for key in ["completed", "given up"] {
        let claimed = coordination.claim(strict_claim(key, "a")).await;
        let claimed: Answer = claimed.expect("it is answered").into_inner().into();
        claimed.expect_grant(FIRST);
    }
    let token = token("a");
    let calls = format!(
        "SELECT claimlock.complete('default', '', 'completed', '{token}', 201, '{{}}', 'x'); \
         SELECT claimlock.abandon('default', '', 'given up', '{token}');"
    );
    client
        .batch_execute(&calls)
        .await
        .expect("the token holds both");
    let kept = "SELECT date_part('epoch', response_until - ended) FROM claimlock.claims WHERE key = 'completed'";
    assert_eq!(number(kept).await, Some(MINUTE.as_secs_f64()));
    let kept = "SELECT date_part('epoch', expires - lease_end) FROM claimlock.claims WHERE key = 'given up'";
    assert_eq!(number(kept).await, Some(HOUR.as_secs_f64()));
}
