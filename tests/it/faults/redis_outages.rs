//! A Redis that is paused, killed, unreachable, slow or not yet started.

use crate::support::cases::cases;
use crate::support::claims::SECOND;
use crate::support::client_ext::ClientExt as _;
use crate::support::outcome::Request as _;
use crate::support::proxy::{LATENESS, Mode, Proxy, Upstream};
use crate::support::redis::{Dump, RedisOptions, RedisServer};
use crate::support::requests::{acquire, claim, complete, release};
use crate::support::responses::assert_store_unavailable;
use crate::support::service::{Coordination, Service, health, http_status, patient, store_timeout};
use crate::support::{Backend, Fixture, Outcome, Stores, eventually};
use futures_util::future::join_all;
use std::time::{Duration, Instant};
use tonic::{Code, Status};
use tonic_health::pb::health_check_response::ServingStatus::{self, NotServing, Serving};
use tonic_types::StatusExt as _;

const CALLS: usize = 50;
const UNAVAILABLE: &str = "STORE_UNAVAILABLE";
/// Allowance for scheduling delay on top of a timeout.
const SLACK: Duration = Duration::from_millis(750);

async fn stores() -> Stores {
    let options = RedisOptions {
        tcp: true,
        ..RedisOptions::default()
    };
    Stores::with(Backend::Redis, options).await
}

/// An instance that receives bursts of concurrent calls.
struct Bursts {
    client: Coordination,
    timeout: Duration,
    _service: Service,
}

impl Bursts {
    async fn at(stores: &Stores, redis_url: &str, timeout: Duration) -> Self {
        let service = stores.serve_at(redis_url, store_timeout(timeout)).await;
        Self {
            client: service.coordination().await,
            timeout,
            _service: service,
        }
    }

    /// Sends claims and acquisitions, each for its own name.
    async fn send(&self, prefix: &str) -> Vec<Result<Outcome, Status>> {
        join_all((0..CALLS).map(async |number| {
            let (name, client) = (format!("{prefix}-{number}"), self.client.clone());
            match number % 2 {
                0 => claim(&name, "a").send(client).await,
                _ => acquire(&name, "a").send(client).await,
            }
        }))
        .await
    }

    async fn assert_fail_in_time(&self) {
        let start = Instant::now();
        for result in self
            .send(&format!("failed-{}", rand::random::<u32>()))
            .await
        {
            assert_store_unavailable(&result.unwrap_err());
        }
        let elapsed = start.elapsed();
        assert!(elapsed < self.timeout + SLACK, "{elapsed:?}");
    }

    async fn assert_recover(&self) {
        let start = Instant::now();
        self.client.retry(claim("recovered", "a")).await.claimed();
        self.client
            .retry(acquire("recovered", "a"))
            .await
            .acquired();
        assert!(start.elapsed() < 10 * SECOND);
    }
}

/// No failed call was granted anything.
async fn assert_no_grants(redis: &RedisServer) {
    assert_eq!(redis.list("KEYS *failed-*").await, [""; 0]);
    assert_eq!(redis.keys_without_expiry().await, [""; 0]);
}

/// Waits until Redis runs another script. It reads all its sockets in one iteration.
async fn wait_for_script(redis: &RedisServer, before: u64) {
    let has_run = async || (redis.calls("evalsha").await > before).then_some(());
    eventually("a script to run", has_run).await;
}

// A connection attempt takes at most 500 ms.
cases! { paused_redis_grants_nothing_late:
    unix_socket(RedisServer::url, SECOND, 1),
    tcp_with_reconnects(RedisServer::tcp_url, SECOND / 2, 5),
}

async fn paused_redis_grants_nothing_late(
    url: fn(&RedisServer) -> String,
    timeout: Duration,
    rounds: usize,
) {
    let stores = stores().await;
    let bursts = Bursts::at(&stores, &url(&stores.redis), timeout).await;
    let before = stores.redis.calls("evalsha").await;
    stores.redis.stop_process();
    for _ in 0..rounds {
        bursts.assert_fail_in_time().await;
    }
    stores.redis.resume_process();
    wait_for_script(&stores.redis, before).await;
    bursts.assert_recover().await;
    assert_no_grants(&stores.redis).await;
}

#[tokio::test]
async fn expired_deadline_grants_nothing_late() {
    let f = Fixture::on(stores().await, patient()).await;
    let before = f.redis.calls("evalsha").await;
    f.redis.stop_process();
    let mut request = tonic::Request::new(claim("k", "a"));
    // Long enough for the call to reach Redis's socket.
    request.set_timeout(Duration::from_millis(1500));
    let status = f.client().claim(request).await.unwrap_err();
    // The server responds just before the deadline, unless load lets the client give up first.
    if status.code() != Code::Cancelled {
        assert_eq!(status.code(), Code::DeadlineExceeded);
        let reason = status.get_details_error_info().unwrap().reason;
        assert_eq!(reason, "DEADLINE_EXCEEDED");
    }

    f.redis.resume_process();
    wait_for_script(&f.redis, before).await;
    assert_eq!(f.redis.dump().await, Dump::default());
    f.call(claim("k", "b")).await.claimed();
    f.finish().await;
}

#[tokio::test]
async fn killed_with_calls_in_flight() {
    let mut stores = stores().await;
    let bursts = Bursts::at(&stores, &stores.redis.url(), SECOND).await;
    stores.redis.run("SAVE").await;
    stores.redis.stop_process();
    tokio::join!(bursts.assert_fail_in_time(), async {
        tokio::time::sleep(SECOND / 10).await;
        stores.redis.kill();
    });
    bursts.assert_fail_in_time().await;
    stores.redis.restart().await;
    bursts.assert_recover().await;
    assert_no_grants(&stores.redis).await;
}

async fn behind_proxy(timeout: Duration) -> (Stores, Proxy, Bursts) {
    let stores = stores().await;
    let proxy = Proxy::start(Upstream::Tcp(stores.redis.tcp_addr()));
    let bursts = Bursts::at(&stores, &proxy.redis_url(), timeout).await;
    (stores, proxy, bursts)
}

#[tokio::test]
async fn black_hole() {
    let (stores, proxy, bursts) = behind_proxy(SECOND).await;
    proxy.set(Mode::BlackHole).await;
    for _ in ["open connections", "new connections"] {
        bursts.assert_fail_in_time().await;
    }
    proxy.set(Mode::Pass).await;
    bursts.assert_recover().await;
    assert_no_grants(&stores.redis).await;
}

#[tokio::test]
async fn stalled_network_grants_nothing_late() {
    let (stores, proxy, bursts) = behind_proxy(SECOND).await;
    let before = stores.redis.calls("evalsha").await;
    proxy.set(Mode::Hold).await;
    bursts.assert_fail_in_time().await;
    proxy.set(Mode::Pass).await;
    wait_for_script(&stores.redis, before).await;
    bursts.assert_recover().await;
    assert_no_grants(&stores.redis).await;
}

#[tokio::test]
async fn half_open_connections_are_replaced() {
    let (stores, proxy, bursts) = behind_proxy(3 * SECOND).await;
    proxy.set(Mode::Strand).await;
    bursts.assert_fail_in_time().await;
    for result in bursts.send("after").await {
        result.unwrap();
    }
    assert_no_grants(&stores.redis).await;
}

/// Reconnecting after every late reply would keep an overloaded Redis from recovering.
#[tokio::test]
#[ignore = "make test-rest"]
async fn realtime_brief_stall_keeps_connections() {
    let stores = stores().await;
    let bursts = Bursts::at(&stores, &stores.redis.url(), SECOND / 5).await;
    // Each new connection loads at least one script.
    let before = stores.redis.calls("script|load").await;
    stores.redis.stop_process();
    bursts.assert_fail_in_time().await;
    stores.redis.resume_process();
    bursts.assert_recover().await;
    assert_eq!(stores.redis.calls("script|load").await, before);
}

/// With a fixed connect timeout, every attempt would fail.
#[tokio::test]
async fn slow_handshake_eventually_succeeds() {
    let stores = stores().await;
    let proxy = Proxy::start(Upstream::Unix(stores.redis.socket_path()));
    proxy.set(Mode::LateReplies).await;
    // The handshake needs three replies, and at first gets half of this timeout.
    let bursts = Bursts::at(&stores, &proxy.redis_url(), 4 * LATENESS).await;
    bursts.client.retry(claim("k", "a")).await;
}

#[tokio::test]
async fn retry_after_lost_reply_is_idempotent() {
    let (stores, proxy, bursts) = behind_proxy(3 * SECOND).await;
    let (client, direct) = (&bursts.client, Fixture::on(stores, patient()).await);
    client.call(claim("done", "a")).await.claimed();
    client.call(acquire("free", "a")).await.acquired();

    proxy.set(Mode::SwallowReplies).await;
    tokio::join!(
        client.assert_unavailable(claim("k", "a"), UNAVAILABLE),
        client.assert_unavailable(acquire("lock", "a"), UNAVAILABLE),
        client.assert_unavailable(complete("done", "a", b"done"), UNAVAILABLE),
        client.assert_unavailable(release("free", "a"), UNAVAILABLE),
    );
    // All four took effect.
    let claim_token = direct.get_claim("k").await.unwrap().fencing_token;
    let lock_token = direct.get_lock("lock").await.unwrap().fencing_token;
    direct.assert_replay("done").await;
    direct.call(acquire("free", "b")).await.acquired();

    proxy.set(Mode::Pass).await;
    bursts.assert_recover().await;
    let retry = client.call(claim("k", "a")).await.claimed();
    assert!(retry.already_held);
    assert_eq!((retry.fencing_token, retry.attempt), (claim_token, 1));
    let retry = client.call(acquire("lock", "a")).await.acquired();
    assert_eq!(
        (retry.fencing_token, retry.already_held),
        (lock_token, true)
    );
    let retry = client.call(complete("done", "a", b"done")).await;
    assert!(matches!(retry, Outcome::Completed(_)), "{retry:?}");
    client.call(release("free", "a")).await.released();

    direct.call(claim("k", "b")).await.in_flight();
    direct.call(acquire("lock", "b")).await.held();
    assert_eq!(direct.holders("free").await, ["holder b"]);
    direct.finish().await;
}

async fn assert_health(service: &Service, expected: ServingStatus) {
    let channel = service.channel().await;
    for name in [
        "",
        "claimlock.v1.CoordinationService",
        "claimlock.v1.AdminService",
    ] {
        assert_eq!(health(&channel, name).await, expected, "{name:?}");
    }
    let readiness = if expected == Serving { 200 } else { 503 };
    assert_eq!(http_status(service.http, "/readyz").await, Some(readiness));
    assert_eq!(health(&channel, "liveness").await, Serving);
    assert_eq!(http_status(service.http, "/healthz").await, Some(200));
}

#[tokio::test]
async fn health_follows_redis_from_startup() {
    let mut redis = RedisServer::durable().await;
    let first = Service::with(&redis, patient()).await;
    let grant = first
        .coordination()
        .await
        .call(claim("k", "a"))
        .await
        .claimed();
    first.stop().await.unwrap();
    redis.kill();

    let service = Service::at(&redis.url(), store_timeout(SECOND * 3 / 2)).await;
    let (client, channel) = tokio::join!(service.coordination(), service.channel());
    assert_health(&service, NotServing).await;
    client
        .assert_unavailable(claim("k", "b"), UNAVAILABLE)
        .await;
    assert_health(&service, NotServing).await;

    redis.restart().await;
    service.wait_until_ready().await;
    assert_health(&service, Serving).await;
    client.call(claim("k", "b")).await.in_flight();
    let retry = client.call(claim("k", "a")).await.claimed();
    assert!(retry.already_held);
    assert_eq!(retry.fencing_token, grant.fencing_token);

    redis.stop_process();
    let has_failed = async || (health(&channel, "").await == NotServing).then_some(());
    eventually("the health check to fail", has_failed).await;
    assert_health(&service, NotServing).await;
    redis.resume_process();
    service.wait_until_ready().await;
    client.complete_done("k").await;
}
