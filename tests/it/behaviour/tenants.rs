//! Per-tenant limits on the retention of keys and responses.

use crate::support::builders::*;
use crate::support::claim_states::{complete_manually, resolve};
use crate::support::claims::*;
use crate::support::expect::*;
use crate::support::failures::invalid;
use crate::support::postgres::connect;
use crate::support::requests::{claim, complete, token};
use crate::support::service::patient;
use crate::support::{Backend, Fixture, behaviour, eventually};
use claimlock::testing::Config;
use claimlock_domain::duration::{Millis, Retention};
use claimlock_domain::limits::TenantRetention;
use claimlock_domain::name::Tenant;

/// The default tenant may retain keys for an hour and responses for a minute.
async fn start(backend: Backend) -> Fixture {
    let tenant = Tenant::parse("default".to_owned()).unwrap();
    let limit = |time| Some(Retention::largest(Millis::rounded_up(time)));
    let (key, response) = (limit(HOUR), limit(MINUTE));
    let settings = Config {
        tenants: [(tenant, TenantRetention { key, response })].into(),
        ..patient()
    };
    Fixture::with(backend, settings).await
}

#[behaviour(claims)]
async fn limits_cap_requests_and_defaults(backend: Backend) {
    let mut f = start(backend).await;
    let too_long = claim("k", "a").retention(HOUR + SECOND);
    let error = f.error(too_long.clone()).await;
    assert_eq!(error, invalid("INVALID_FIELD", &["retention"]));
    grant(&f, too_long.tenant("other")).await;

    grant(&f, claim("k", "a")).await;
    let too_long = complete("k", "a", b"x").response_retention(MINUTE + SECOND);
    let error = f.error(too_long).await;
    assert_eq!(error, invalid("INVALID_FIELD", &["response_retention"]));
    check(&f, complete("k", "a", b"x"), completed(HOUR)).await;
    check(&f, claim("k", "b"), replay(b"x", 1, HOUR)).await;
    f.advance(MINUTE);
    check(&f, claim("k", "b"), bare_replay(1, HOUR - MINUTE)).await;
    f.advance(HOUR - MINUTE);
    grant(&f, claim("k", "c")).await;
    f.finish().await;
}

#[behaviour(claims)]
async fn limits_cap_uncertain_claims(backend: Backend) {
    let mut f = start(backend).await;
    grant(&f, strict_claim("ignored", "a")).await;
    let first = grant(&f, strict_claim("resolved", "a")).await;
    f.advance(LEASE);
    resolve(&f, "resolved", &first, complete_manually()).await;
    check(&f, claim("resolved", "b"), replay(b"manual", 1, HOUR)).await;
    f.advance(MINUTE);
    check(&f, claim("resolved", "b"), bare_replay(1, HOUR - MINUTE)).await;
    check(&f, claim("ignored", "b"), uncertain(1, "a", b"")).await;
    f.advance(HOUR - MINUTE);
    grant(&f, claim("ignored", "b")).await;
    f.finish().await;
}

#[tokio::test]
async fn limits_cap_sql_functions() {
    let f = start(Backend::Ledger).await;
    let ledger = connect(f.ledger_url.as_ref().unwrap()).await.unwrap();
    let number = async |query: &str| ledger.query_one(query, &[]).await.unwrap().get::<_, f64>(0);
    eventually("the ledger to store the limits", async || {
        let stored = "SELECT count(*)::float8 FROM claimlock.service WHERE tenants <> '{}'";
        (number(stored).await == 1.0).then_some(())
    })
    .await;

    grant(&f, strict_claim("completed", "a")).await;
    grant(&f, strict_claim("failed", "a")).await;
    let token = token("a");
    let calls = format!(
        "SELECT claimlock.complete('default', '', 'completed', '{token}', 201, '{{}}', 'x'); \
         SELECT claimlock.abandon('default', '', 'failed', '{token}');"
    );
    ledger.batch_execute(&calls).await.unwrap();
    for (key, interval, limit) in [
        ("completed", "response_until - ended", MINUTE),
        ("failed", "expires - lease_end", HOUR),
    ] {
        let query = format!(
            "SELECT date_part('epoch', {interval}) FROM claimlock.claims WHERE key = '{key}'"
        );
        assert_eq!(number(&query).await, limit.as_secs_f64());
    }
}
