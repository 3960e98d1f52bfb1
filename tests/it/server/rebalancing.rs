//! How the server moves clients on: at `--max-stream-duration`, and when it loses a store.

use crate::behaviour::drain::counted;
use crate::support::answers::{acquired, released};
use crate::support::blackhole::{Mode, Proxy, Upstream};
use crate::support::failures::told;
use crate::support::metrics::{Scrape, handled};
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, proto_duration, release, renew_lock};
use crate::support::service::{
    Admin, Coordination, Service, channel, health, http_status, patient,
};
use crate::support::stream::{keep_until_close, lock_ref};
use crate::support::{BOUND, eventually};
use claimlock::config::Settings;
use claimlock::rpc::proto::keep_alive_response::Outcome;
use claimlock::rpc::proto::{AcquireLockRequest, GetLockRequest};
use futures_util::StreamExt as _;
use hyper_util::rt::TokioIo;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;
use tonic::{Request, Status};
use tonic_health::pb::health_check_response::ServingStatus;

fn resumable<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let value = "true".parse().unwrap();
    request.metadata_mut().insert("claimlock-resumable", value);
    request
}

fn wait(name: &str) -> AcquireLockRequest {
    AcquireLockRequest {
        wait: proto_duration(10 * BOUND),
        ..acquire("lock", name)
    }
}

fn assert_drained<T: std::fmt::Debug>(result: Result<T, Status>) {
    assert_eq!(told(&result.unwrap_err()).reason, "DRAINING");
}

async fn await_waiters(admin: &mut Admin, count: i32) {
    let request = GetLockRequest {
        resource: "lock".to_owned(),
        ..GetLockRequest::default()
    };
    eventually("the waiters", async || {
        let lock = admin.get_lock(request.clone()).await.ok()?.into_inner();
        (lock.lock?.queue_length == count).then_some(())
    })
    .await;
}

#[tokio::test]
async fn only_resumable_calls_are_drained_and_they_keep_their_position_and_leases() {
    let redis = RedisServer::start().await;
    let settings = Settings {
        max_stream_duration: Some(Duration::from_secs(1)),
        ..patient()
    };
    let service = Service::with(&redis, settings).await;
    let (mut client, mut admin) = (service.coordination().await, service.admin().await);
    acquired(client.acquire_lock(acquire("lock", "holder")).await);

    let pipeline = client.pipeline(resumable(tokio_stream::pending())).await;
    let renewal = tokio_stream::once(keep_until_close(&lock_ref("lock", "holder")));
    let renewals = resumable(renewal.chain(tokio_stream::pending()));
    let keep_alive = client.keep_alive(renewals).await.unwrap().into_inner();
    let mut waiter = client.clone();
    let first = tokio::spawn(async move {
        loop {
            match waiter.acquire_lock(resumable(wait("first"))).await {
                Ok(response) => return Ok(response),
                drained => assert_drained(drained),
            }
        }
    });
    await_waiters(&mut admin, 1).await;
    let mut waiter = client.clone();
    let second = tokio::spawn(async move { waiter.acquire_lock(wait("second")).await });
    await_waiters(&mut admin, 2).await;

    assert_drained(pipeline.unwrap().into_inner().message().await);
    let mut messages: Vec<_> = keep_alive.collect().await;
    assert_drained(messages.pop().unwrap());
    let last = messages.pop().unwrap().unwrap().outcome;
    assert!(matches!(last, Some(Outcome::Draining(_))), "{last:?}");
    let acquisitions = |code| handled("CoordinationService", "AcquireLock", code);
    eventually("several rotations", async || {
        (Scrape::of(&service).await.value(&acquisitions("OK")) >= 4.0).then_some(())
    })
    .await;

    released(client.release_lock(release("lock", "holder")).await);
    acquired(first.await.unwrap());
    released(client.release_lock(release("lock", "first")).await);
    acquired(second.await.unwrap());
    let metrics = Scrape::of(&service).await;
    assert!(metrics.value(&acquisitions("Unavailable")) < 1.0);
}

#[tokio::test]
async fn a_generated_stub_leaves_an_instance_that_has_lost_redis() {
    let redis = RedisServer::start().await;
    let link = Proxy::start(Upstream::Unix(redis.socket_path()));
    let failing = Service::at(&link.redis_url(), Settings::default()).await;
    failing.is_ready().await;
    let healthy = Service::start(&redis).await;
    // Like a connection-level load balancer that has noticed the failure by the second connection.
    let mut next = failing.grpc;
    let connector = tower::service_fn(move |_| {
        let address = std::mem::replace(&mut next, healthy.grpc);
        async move { TcpStream::connect(address).await.map(TokioIo::new) }
    });
    let endpoint = Endpoint::from_static("http://balancer");
    let mut client = Coordination::new(endpoint.connect_with_connector_lazy(connector));
    let long = AcquireLockRequest {
        lease: proto_duration(10 * BOUND),
        ..acquire("lock", "holder")
    };
    acquired(healthy.coordination().await.acquire_lock(long).await);
    let mut other = failing.coordination().await;
    let waiter = tokio::spawn(async move { other.acquire_lock(resumable(wait("waiter"))).await });
    await_waiters(&mut healthy.admin().await, 1).await;

    link.set(Mode::Cut).await;
    let renewal = renew_lock("lock", "holder");
    let failed = client.renew_lock(renewal.clone()).await.unwrap_err();
    assert_eq!(told(&failed).reason, "STORE_UNAVAILABLE");
    eventually("a renewal on the other instance", async || {
        client.renew_lock(renewal.clone()).await.ok()
    })
    .await;
    assert_drained(waiter.await.unwrap());
}

#[tokio::test]
async fn a_stream_that_cannot_resume_keeps_its_connection_through_an_outage() {
    let redis = RedisServer::start().await;
    let link = Proxy::start(Upstream::Unix(redis.socket_path()));
    let service = Service::at(&link.redis_url(), Settings::default()).await;
    service.is_ready().await;
    let connections = Arc::new(AtomicUsize::new(0));
    let mut client = counted(service.grpc, &connections).await.unwrap();
    // Dropping the responses alone would leave the request side open.
    let (requests, receiver) = tokio::sync::mpsc::channel(1);
    let _responses = client
        .keep_alive(ReceiverStream::new(receiver))
        .await
        .unwrap();
    link.set(Mode::Cut).await;
    let unready = async || (http_status(service.http, "/readyz").await? == 503).then_some(());
    eventually("the outage", unready).await;

    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(2) {
        let failed = client.renew_lock(renew_lock("lock", "holder")).await;
        assert_eq!(told(&failed.unwrap_err()).reason, "STORE_UNAVAILABLE");
    }
    assert_eq!(connections.load(Ordering::Relaxed), 1);
    drop(requests);
    eventually("a new connection", async || {
        let _ = client.renew_lock(renew_lock("lock", "holder")).await;
        (connections.load(Ordering::Relaxed) > 1).then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_http_port_serves_grpc_health() {
    let redis = RedisServer::start().await;
    let service = Service::start(&redis).await;
    let probe = channel(service.http).await;
    assert_eq!(health(&probe, "").await, ServingStatus::Serving);
    drop(redis);
    eventually("a failed probe", async || {
        (health(&probe, "").await == ServingStatus::NotServing).then_some(())
    })
    .await;
    assert_eq!(health(&probe, "liveness").await, ServingStatus::Serving);
}
