//! By default, a Redis that evicts keys gets no new grant that depends on it.

use crate::support::cases::cases;
use crate::support::client_ext::ClientExt as _;
use crate::support::failures::error_details;
use crate::support::metrics::Scrape;
use crate::support::outcome::Request as _;
use crate::support::redis::{RedisServer, claim_redis_key};
use crate::support::requests::*;
use crate::support::service::{Service, http_status, patient};
use crate::support::{Backend, Fixture, Outcome};
use claimlock::testing::Config;
use std::time::Duration;

const EVICT: &str = "CONFIG SET maxmemory 1gb maxmemory-policy volatile-lru";

/// No released client retries this error or fails open on it.
#[track_caller]
fn is_refused(result: Result<Outcome, tonic::Status>) -> bool {
    let Err(status) = result else { return false };
    let error = error_details(&status);
    let expected = (tonic::Code::ResourceExhausted, "STORE_MAY_EVICT", None);
    assert_eq!((error.code, &*error.reason, error.retry_after), expected);
    true
}

cases! { policy_changes:
    redis(Backend::Redis, None, [true, true]),
    ledger(Backend::Ledger, None, [false, true]),
    quorum(Backend::Quorum, None, [true, false]),
    control(Backend::Redis, Some(false), [false, false]),
}

async fn policy_changes(backend: Backend, strict: Option<bool>, [claims, locks]: [bool; 2]) {
    let mut f = Fixture::with(
        backend,
        Config {
            strict,
            ..patient()
        },
    )
    .await;
    f.charge("paid").await;
    f.call(claim("begun", "a")).await.claimed();
    let mut brief = claim("expired", "a");
    brief.lease = millis(1);
    f.call(brief).await.claimed();
    f.call(acquire("held", "a")).await.acquired();
    f.elapse(Duration::from_millis(10)).await;
    f.redis.run(EVICT).await;
    Scrape::wait_for(&f.service, "claimlock_store_may_evict", 1).await;

    for key in ["new", "expired"] {
        assert_eq!(is_refused(claim(key, "b").send(f.client()).await), claims);
    }
    assert_eq!(
        is_refused(acquire("new", "b").send(f.client()).await),
        locks
    );
    f.assert_replay("paid").await;
    f.call(claim("begun", "b")).await.in_flight();
    assert!(f.call(claim("begun", "a")).await.claimed().already_held);
    f.call(renew_claim("begun", "a")).await.renewed();
    f.call(renew_lock("held", "a")).await.renewed();
    f.complete_done("begun").await;
    assert_eq!(http_status(f.service.http, "/readyz").await, Some(200));

    f.redis.run("CONFIG SET maxmemory-policy noeviction").await;
    Scrape::wait_for(&f.service, "claimlock_store_may_evict", 0).await;
    f.charge("later").await;
    f.call(acquire("later", "b")).await.acquired();
}

cases! { first_request:
    evicting("PING", true),
    hidden_policy("ACL SETUSER claimlock -info", false),
    no_limit("CONFIG SET maxmemory 0", false),
}

/// It does not wait for the instance to be ready.
async fn first_request(command: &str, refuses: bool) {
    let redis = RedisServer::start().await;
    redis.run(EVICT).await;
    redis.run(command).await;
    let service = Service::at(&redis.url(), patient()).await;
    let client = service.coordination().await;
    let (claimed, acquired) = tokio::join!(
        claim("k", "a").send(client.clone()),
        acquire("r", "a").send(client)
    );
    assert_eq!([claimed, acquired].map(is_refused), [refuses; 2]);
    let exists = format!("EXISTS {}", claim_redis_key("k"));
    assert_eq!(redis.query::<bool>(&exists).await, !refuses);
}
