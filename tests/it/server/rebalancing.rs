//! How the server moves clients to other instances: at `--max-stream-duration`, and when it loses a store.

use crate::support::calls::watch_lock;
use crate::support::failures::error_details;
use crate::support::leases::{hold_claim, hold_lock, wait_for_queue, waiting_claim, waiting_lock};
use crate::support::metrics::{Scrape, handled};
use crate::support::outcome::Request as _;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::requests::{release, renew_lock, to_millis};
use crate::support::service::{Coordination, Service, counting_client, http_status, patient};
use crate::support::stream::{Stream, assert_draining};
use crate::support::{Backend, Fixture, Outcome, behaviour, eventually};
use claimlock::testing::Config;
use claimlock_client::proto::keep_alive_response::Outcome as StreamOutcome;
use hyper_util::rt::TokioIo;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tonic::transport::Endpoint;
use tonic::{Request, Status};

fn resumable<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let value = "true".parse().unwrap();
    request.metadata_mut().insert("claimlock-resumable", value);
    request
}

async fn wait_resumably(mut client: Coordination) -> Result<Outcome, Status> {
    let response = client.acquire_lock(resumable(waiting_lock("r", "b"))).await;
    Ok(response?.into_inner().into())
}

async fn renew(client: &Coordination) -> Result<Outcome, Status> {
    renew_lock("r", "a").send(client.clone()).await
}

/// A healthy instance, and a second one that reaches Redis through the proxy.
async fn two_instances() -> (Fixture, Service, Proxy) {
    let f = Fixture::start(Backend::Redis).await;
    let link = Proxy::start(Upstream::Unix(f.redis.socket_path()));
    let failing = f.serve_at(&link.redis_url(), Config::default()).await;
    (f, failing, link)
}

#[tokio::test]
async fn only_resumable_calls_are_rotated() {
    let mut settings = patient();
    settings.max_stream_duration = Some(Duration::from_secs(1));
    let f = Fixture::with(Backend::Redis, settings).await;
    let (mut client, lease) = (f.client(), hold_lock(&f, "r").await);
    let pipeline = client.pipeline(resumable(tokio_stream::pending())).await;
    let mut stream = Stream::with_metadata(&client, resumable(())).await.unwrap();
    stream.renew_until_close(&lease).await;
    let first = tokio::spawn(async move {
        loop {
            match wait_resumably(client.clone()).await {
                Ok(outcome) => return outcome,
                drained => assert_draining(drained),
            }
        }
    });
    wait_for_queue(&f, "r", 1).await;
    let second = tokio::spawn(waiting_lock("r", "c").send(f.client()));
    wait_for_queue(&f, "r", 2).await;

    assert_draining(pipeline.unwrap().into_inner().message().await);
    assert_eq!(stream.drained().await, []);
    let acquisitions = async |code| {
        let series = handled("CoordinationService", "AcquireLock", code);
        Scrape::of(&f.service).await.value(&series)
    };
    let rotated = async || (acquisitions("OK").await >= 4.0).then_some(());
    eventually("several rotations", rotated).await;

    // The lease and the queue positions have survived.
    assert_eq!(f.holders("r").await, ["holder a"]);
    f.call(release("r", "a")).await.released();
    first.await.unwrap().acquired();
    f.call(release("r", "b")).await.released();
    second.await.unwrap().unwrap().acquired();
    assert_eq!(acquisitions("Unavailable").await, 0.0);
}

#[tokio::test]
async fn rotation_ends_with_ok_on_request() {
    fn drain_ok<T>(message: T) -> Request<T> {
        let (mut request, value) = (resumable(message), "true".parse().unwrap());
        request.metadata_mut().insert("claimlock-drain-ok", value);
        request
    }
    let mut settings = patient();
    settings.max_stream_duration = Some(Duration::from_secs(1));
    let f = Fixture::with(Backend::Redis, settings).await;
    let (lease, _) = (hold_lock(&f, "r").await, hold_claim(&f, "k").await);
    let token = f.get_lock("r").await.unwrap().fencing_token;
    let mut stream = Stream::with_metadata(&f.client(), drain_ok(()))
        .await
        .unwrap();
    stream.renew_until_close(&lease).await;
    let [mut a, mut b, mut c, mut d] = [(); 4].map(|()| f.client());
    let (lock, claim, watch, pipeline) = tokio::try_join!(
        a.acquire_lock(drain_ok(waiting_lock("r", "b"))),
        b.claim(drain_ok(waiting_claim("k", "b"))),
        c.watch_lock(drain_ok(watch_lock("r", token, Duration::from_secs(60)))),
        d.pipeline(drain_ok(tokio_stream::pending())),
    )
    .unwrap();
    assert_eq!(
        (lock.into_inner().outcome, claim.into_inner().outcome),
        (None, None)
    );
    assert_eq!(watch.into_inner().holder.unwrap().fencing_token, token);
    assert_eq!(pipeline.into_inner().message().await.unwrap(), None);
    assert!(matches!(
        stream.next().await.outcome,
        Some(StreamOutcome::Draining(_))
    ));
    assert_eq!(stream.try_next().await.unwrap(), None);
    // The lease and the queue position have survived.
    assert_eq!(f.holders("r").await, ["holder a"]);
    wait_for_queue(&f, "r", 1).await;
}

#[behaviour(locks)]
async fn wait_metric_spans_rotations(backend: Backend) {
    let mut settings = patient();
    settings.max_stream_duration = Some(Duration::from_secs(1));
    // A quorum forgets the ticket of a waiter to which it hands the lock between two requests.
    let between_requests = (backend != Backend::Quorum).then_some(true);
    for releases_first in between_requests.into_iter().chain([false]) {
        let f = Fixture::with(backend, settings.clone()).await;
        let other = f.serve(patient()).await;
        let client = other.coordination().await;
        hold_lock(&f, "r").await;
        let started = Instant::now();
        assert_draining(wait_resumably(f.client()).await);
        let queued = Instant::now();
        assert_draining(wait_resumably(f.client()).await);
        if releases_first {
            f.call(release("r", "a")).await.released();
        }
        let resumed = Instant::now();
        let waiter = tokio::spawn(wait_resumably(client));
        if !releases_first {
            let script = if backend == Backend::Quorum {
                "quorum_wait"
            } else {
                "keep_waiting"
            };
            let series = format!("claimlock_store_duration_seconds_count{{script=\"{script}\"}}");
            let is_queued = async || (Scrape::of(&other).await.value(&series) > 0.0).then_some(());
            eventually("a heartbeat", is_queued).await;
            f.call(release("r", "a")).await.released();
        }
        let until_release = if releases_first {
            resumed - queued
        } else {
            queued.elapsed()
        };
        let grant = waiter.await.unwrap().unwrap().acquired();
        // The client would otherwise overestimate its lease.
        assert!(Duration::from_millis(to_millis(grant.waited)) <= resumed.elapsed());
        let recorded = Scrape::of(&other)
            .await
            .value("claimlock_lock_wait_seconds_sum");
        let expected = until_release.as_secs_f64()..started.elapsed().as_secs_f64() + 1.0;
        assert!(expected.contains(&recorded), "{recorded} {expected:?}");
    }
}

#[tokio::test]
async fn stub_leaves_an_instance_without_redis() {
    let (f, failing, link) = two_instances().await;
    // Like a connection-level load balancer that has noticed the failure by the second connection.
    let (mut next, healthy) = (failing.grpc, f.service.grpc);
    let connector = tower::service_fn(move |_| {
        let address = std::mem::replace(&mut next, healthy);
        async move { TcpStream::connect(address).await.map(TokioIo::new) }
    });
    let endpoint = Endpoint::from_static("http://balancer");
    let client = Coordination::new(endpoint.connect_with_connector_lazy(connector));
    hold_lock(&f, "r").await;
    let waiter = tokio::spawn(wait_resumably(failing.coordination().await));
    wait_for_queue(&f, "r", 1).await;

    link.set(Mode::Cut).await;
    assert_eq!(
        error_details(&renew(&client).await.unwrap_err()).reason,
        "STORE_UNAVAILABLE"
    );
    eventually("a renewal", async || renew(&client).await.ok()).await;
    assert_draining(waiter.await.unwrap());
}

#[tokio::test]
async fn non_resumable_stream_keeps_its_connection() {
    let (_f, failing, link) = two_instances().await;
    let connections = Arc::new(AtomicUsize::new(0));
    let client = counting_client(failing.grpc, &connections).await.unwrap();
    let stream = Stream::open(&client).await;
    link.set(Mode::Cut).await;
    let unready = async || (http_status(failing.http, "/readyz").await? == 503).then_some(());
    eventually("the outage", unready).await;

    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(2) {
        assert_eq!(
            error_details(&renew(&client).await.unwrap_err()).reason,
            "STORE_UNAVAILABLE"
        );
    }
    assert_eq!(connections.load(Ordering::Relaxed), 1);
    drop(stream);
    eventually("a new connection", async || {
        let _ = renew(&client).await;
        (connections.load(Ordering::Relaxed) > 1).then_some(())
    })
    .await;
}
