//! Tenant quotas refuse new work, but never the calls that finish what was granted.

use crate::support::calls::{Clients, get_claim, get_lock};
use crate::support::claims::HOUR;
use crate::support::credentials::{CredentialsFile, credential, token_of};
use crate::support::failures::{error_details, invalid};
use crate::support::leases::*;
use crate::support::metrics::Scrape;
use crate::support::outcome::Request;
use crate::support::pipeline::{Pipeline, Pipelined};
use crate::support::receipts::with_forged_receipt;
use crate::support::requests::*;
use crate::support::service::patient;
use crate::support::stream::{Expect as _, Stream, claim_ref, detach, keep};
use crate::support::{Backend, Fixture, Outcome, behaviour, eventually};
use claimlock::testing::Config;
use claimlock_client::proto::*;
use claimlock_domain::name::Tenant;
use claimlock_domain::quota::Quota;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

/// Settings with a quota for the default tenant, and none for others.
fn limit(set: impl FnOnce(&mut Quota)) -> Config {
    let mut settings = patient();
    let tenant = Tenant::parse("default".to_owned()).unwrap();
    set(settings.quotas.tenants.entry(tenant).or_default());
    settings
}

fn one_per_second(quota: &mut Quota, burst: u32) {
    (quota.calls_per_second, quota.calls_burst) = (Some(1), Some(burst));
}

/// Makes unary calls, or calls on a Pipeline.
struct Caller<'a>(&'a Fixture, Option<Pipeline>);

impl<'a> Caller<'a> {
    async fn new(f: &'a Fixture, pipelined: bool) -> Self {
        match pipelined {
            true => Self(f, Some(Pipeline::open(&f.client()).await)),
            false => Self(f, None),
        }
    }

    async fn try_call(&self, request: impl Request + Pipelined) -> Result<Outcome, Status> {
        match &self.1 {
            Some(pipe) => pipe.try_call(request).await,
            None => request.send(self.0.client()).await,
        }
    }

    async fn call(&self, request: impl Request + Pipelined) -> Outcome {
        self.try_call(request).await.unwrap()
    }

    /// Claims new keys until one is refused. Returns that key and the retry delay.
    async fn exhaust_rate(&self) -> (String, Duration) {
        for key in (0..1000).map(|n| n.to_string()) {
            if let refused @ Err(_) = self.try_call(claim(&key, "a")).await {
                return (key, assert_exceeded("calls-per-second", refused));
            }
        }
        panic!("no claim was refused");
    }
}

/// Runs a scenario on two fixtures concurrently: with unary calls, and with a Pipeline.
async fn both_ways(backend: Backend, settings: Config, run: impl AsyncFn(&Fixture, &Caller)) {
    let run = async |pipelined| {
        let f = Fixture::with(backend, settings.clone()).await;
        run(&f, &Caller::new(&f, pipelined).await).await;
    };
    tokio::join!(run(false), run(true));
}

/// Returns the retry delay.
#[track_caller]
fn assert_exceeded<T: std::fmt::Debug>(quota: &str, result: Result<T, Status>) -> Duration {
    let status = result.unwrap_err();
    let error = error_details(&status);
    assert_eq!(error.code, Code::ResourceExhausted);
    assert_eq!(error.reason, "QUOTA_EXCEEDED");
    assert!(status.message().contains(quota), "{status:?}");
    error.retry_after.unwrap()
}

async fn refusals(f: &Fixture, quota: &str) -> f64 {
    let series = format!("claimlock_quota_refused_total{{quota=\"{quota}\"}}");
    Scrape::of(&f.service).await.value(&series)
}

fn of_other_tenant(request: ClaimRequest) -> ClaimRequest {
    let tenant = "other".to_owned();
    ClaimRequest { tenant, ..request }
}

#[tokio::test]
async fn rate() {
    let settings = limit(|quota| one_per_second(quota, 3));
    both_ways(Backend::Redis, settings, async |f, caller| {
        let (key, delay) = caller.exhaust_rate().await;
        assert!(delay <= Duration::from_secs(2), "{delay:?}");
        assert_eq!(refusals(f, "calls-per-second").await, 1.0);
        for n in 0..10 {
            let request = of_other_tenant(claim(&n.to_string(), "a"));
            caller.call(request).await.claimed();
        }
        sleep(delay).await;
        let grant = caller.call(claim(&key, "a")).await.claimed();
        assert_eq!((grant.attempt, grant.already_held), (1, false));
    })
    .await;
}

#[tokio::test]
async fn granted_work_can_always_finish() {
    let settings = limit(|quota| {
        one_per_second(quota, 6);
        (quota.calls_in_flight, quota.waiters) = (Some(1), Some(1));
        quota.keep_alive_leases = Some(1);
    });
    both_ways(Backend::Redis, settings, async |f, caller| {
        let leases = [hold_claim(f, "done").await, hold_claim(f, "failed").await];
        hold_lock(f, "r").await;
        caller.exhaust_rate().await;
        let mut stream = Stream::open(&f.client()).await;
        for lease in leases.iter().cycle().take(10) {
            caller.call(renew_claim("done", "a")).await.renewed();
            caller.call(renew_lock("r", "a")).await.renewed();
            stream.renew(lease).await;
        }
        let completed = caller.call(complete("done", "a", b"x")).await;
        completed.expect_completed(24 * HOUR);
        let abandoned = caller.call(abandon("failed", "a", AbandonEffect::None));
        assert_eq!(abandoned.await, Outcome::Abandoned);
        caller.call(release("r", "a")).await.released();
    })
    .await;
}

#[tokio::test]
async fn completions_by_receipt_count() {
    let settings = limit(|quota| one_per_second(quota, 3));
    both_ways(Backend::Redis, settings, async |_, caller| {
        let grant = caller.call(claim("k", "a")).await.claimed();
        for n in 0..30 {
            let request = complete(&format!("unknown-{n}"), "a", b"x");
            let request = with_forged_receipt(request, grant.fencing_token);
            assert!(matches!(caller.call(request).await, Outcome::Completed(_)));
        }
        assert_exceeded("calls-per-second", caller.try_call(claim("new", "a")).await);
        let completed = caller.call(complete("k", "a", b"x")).await;
        completed.expect_completed(24 * HOUR);
    })
    .await;
}

#[tokio::test]
async fn max_lease_and_response_body() {
    let settings = limit(|quota| {
        (quota.max_lease, quota.max_response_body) = (Duration::from_secs(30), Some(3));
    });
    both_ways(Backend::Redis, settings, async |f, caller| {
        let (mut key, mut lock) = (claim("k", "a"), acquire("r", "a"));
        (key.lease, lock.lease) = (millis(30_001), millis(30_001));
        for result in [
            caller.try_call(key.clone()).await,
            caller.try_call(lock).await,
        ] {
            assert_eq!(
                error_details(&result.unwrap_err()).code,
                Code::InvalidArgument
            );
        }
        caller.call(of_other_tenant(key)).await.claimed();

        // Renewals are exempt.
        let grant = caller.call(claim("k", "a")).await.claimed();
        let mut renewal = renew_claim("k", "a");
        renewal.lease = proto_duration(HOUR);
        caller
            .call(renewal)
            .await
            .expect_renewed(grant.fencing_token, HOUR);

        let error = f.error(complete("k", "a", b"four")).await;
        assert_eq!(error, invalid("TOO_LARGE", &["response.body"]));
        let completed = caller.call(complete("k", "a", b"xyz")).await;
        completed.expect_completed(24 * HOUR);
    })
    .await;
}

#[behaviour(claims, locks)]
async fn max_wait_shortens_waits(backend: Backend) {
    let f = Fixture::with(
        backend,
        limit(|quota| quota.max_wait = Duration::from_millis(50)),
    )
    .await;
    hold_claim(&f, "k").await;
    hold_lock(&f, "r").await;
    for pipelined in [false, true] {
        let caller = Caller::new(&f, pipelined).await;
        let key = timeout(LONG / 8, caller.call(waiting_claim("k", "b")));
        key.await.unwrap().in_flight();
        caller.call(waiting_lock("r", "b")).await.held();
    }
}

#[tokio::test]
async fn cross_tenant_listing_has_a_rate_per_credential() {
    let file = CredentialsFile::new(&[
        credential("teams", &["team-*"], &["read"]),
        credential("shops", &["shop-*"], &["read"]),
    ]);
    let mut settings = file.settings();
    one_per_second(&mut settings.quotas.for_all, 3);
    let f = Fixture::with(Backend::Redis, settings).await;
    let clients = Clients::of(&f.service).await;
    let request = ListLocksRequest {
        all_tenants: true,
        ..Default::default()
    };
    let list = async |name| {
        clients
            .with_token(token_of(name))
            .call(request.clone())
            .await
    };
    let refused = eventually("a refusal", async || list("teams").await.err()).await;
    assert_exceeded::<()>("calls-per-second", Err(refused));
    list("shops").await.unwrap();
}

#[tokio::test]
async fn calls_in_flight() {
    let settings = limit(|quota| quota.calls_in_flight = Some(2));
    both_ways(Backend::Redis, settings, async |f, caller| {
        let mut clients = Clients::of(&f.service).await;
        clients.tenant = Some("default");
        let reads = async || {
            [
                clients.call(get_claim("k")).await,
                clients.call(get_lock("r")).await,
                clients.call(ListClaimsRequest::default()).await,
                clients.call(ListLocksRequest::default()).await,
            ]
        };
        hold_claim(f, "k").await;
        f.redis.stop_process();
        let calls = ["1", "2", "3", "4"].map(|key| caller.try_call(claim(key, "a")));
        let mut calls = FuturesUnordered::from_iter(calls);
        for _ in 0..2 {
            assert_exceeded("calls-in-flight", calls.next().await.unwrap());
        }
        for result in reads().await {
            assert_exceeded("calls-in-flight", result);
        }
        let (renewal, ()) = tokio::join!(caller.call(renew_claim("k", "a")), async {
            sleep(Duration::from_millis(100)).await;
            f.redis.resume_process();
        });
        renewal.renewed();
        while let Some(result) = calls.next().await {
            result.unwrap().claimed();
        }
        reads().await.into_iter().for_each(Result::unwrap);
    })
    .await;
}

#[behaviour(locks)]
async fn cancelled_waiters_stop_counting(backend: Backend) {
    const LIMIT: usize = 6;
    let f = Fixture::with(backend, limit(|quota| quota.waiters = Some(LIMIT as u32))).await;
    hold_lock(&f, "r").await;
    let pipe = Pipeline::open(&f.client()).await;
    for round in 0..2 {
        let wait = |way: &str, n| waiting_lock("r", &format!("{way}-{round}-{n}"));
        let before = refusals(&f, "waiters").await;
        let aborted = Pipeline::open(&f.service.coordination().await).await;
        let sent: Vec<_> = (0..LIMIT).map(|n| aborted.send(wait("piped", n))).collect();
        sent.iter()
            .step_by(2)
            .for_each(|sent| aborted.cancel(sent.request_id));
        let mut unary = tokio::task::JoinSet::new();
        for n in 0..LIMIT {
            unary.spawn(wait("unary", n).send(f.client()));
        }
        let refused = async || (refusals(&f, "waiters").await > before).then_some(());
        eventually("a refusal", refused).await;
        unary.shutdown().await;
        aborted.abort();
        wait_for_waiters(f.service.http, 0).await;

        let waiters: Vec<_> = (0..LIMIT).map(|n| pipe.send(wait("last", n))).collect();
        assert_exceeded("waiters", pipe.try_call(wait("last", LIMIT)).await);
        for waiter in waiters {
            pipe.cancel(waiter.request_id);
            assert_eq!(waiter.result().await.unwrap_err().code(), Code::Cancelled);
        }
    }
}

#[tokio::test]
async fn keep_alive_leases() {
    const QUOTA: &str = "keep-alive-leases";
    let settings = limit(|quota| quota.keep_alive_leases = Some(2));
    both_ways(Backend::Redis, settings, async |f, caller| {
        let mut stream = Stream::open(&f.client()).await;
        for key in ["1", "2", "3"] {
            hold_claim(f, key).await;
        }
        // Existing grants are renewed even beyond the quota.
        for key in ["1", "2", "3"] {
            stream.call(keep(&claim_ref(key, "a"))).await.renewed();
        }
        assert_exceeded(QUOTA, caller.try_call(claim("4", "a")).await);
        assert_exceeded(QUOTA, caller.try_call(acquire("4", "a")).await);
        for key in ["1", "2"] {
            stream.call(detach(&claim_ref(key, "a"))).await.renewed();
        }
        stream.renew(&hold_claim(f, "4").await).await;
        assert_exceeded(QUOTA, caller.try_call(claim("5", "a")).await);
        drop(stream);
        eventually("a grant", async || {
            caller.try_call(claim("5", "a")).await.ok()
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn streams_per_connection() {
    const QUOTA: &str = "streams-per-connection";
    let settings = limit(|quota| quota.streams_per_connection = Some(2));
    let f = Fixture::with(Backend::Redis, settings).await;
    let client = f.client();
    let (_pipe, stream) = (Pipeline::open(&client).await, Stream::open(&client).await);
    assert_exceeded(QUOTA, Stream::open_with(&client, None).await);
    assert_exceeded(QUOTA, Pipeline::open_with(&client, None).await);
    Stream::open(&f.service.coordination().await).await;
    drop(stream);
    eventually("a stream", async || {
        Pipeline::open_with(&client, None).await.ok()
    })
    .await;
}
