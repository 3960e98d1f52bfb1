//! Connections and Pipeline streams.

use super::stub::Stub;
use super::{HOUR, Proxied, acquire, begin, take_over};
use crate::support::certificates::{certificates, tls_settings};
use crate::support::credentials::{CredentialsFile, credential, token_of};
use crate::support::eventually;
use crate::support::metrics::Scrape;
use crate::support::proxy::Mode;
use crate::support::redis::RedisServer;
use crate::support::service::Service;
use bytes::Bytes;
use claimlock_client::proto::*;
use claimlock_client::{Client, FailureKind, Lock, Response, Settings, new_token, wire};
use futures_util::future::join_all;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinHandle;

fn pipelined(address: SocketAddr, timeout_seconds: u64) -> Client {
    let settings = Settings {
        endpoint: format!("http://{address}"),
        pipeline: true,
        call_timeout: Duration::from_secs(timeout_seconds),
        ..Settings::default()
    };
    Client::new(settings).unwrap()
}

fn spawn_waiter(client: Client) -> JoinHandle<AcquireLockResponse> {
    let request = AcquireLockRequest {
        resource: "disk".to_owned(),
        lock_token: new_token(),
        wait: Some(wire(HOUR)),
        ..Default::default()
    };
    tokio::spawn(async move { client.acquire_lock(request).await.unwrap() })
}

#[tokio::test]
async fn health() {
    let mut t = Proxied::start().await;
    assert!(t.client.health().await.unwrap().serving);
    t.fixture.redis.kill();
    let not_serving = async || t.client.health().await.ok().filter(|h| !h.serving);
    eventually("NOT_SERVING", not_serving).await;
}

#[tokio::test]
async fn oversized_message_is_not_sent() {
    let t = Proxied::start().await;
    let request = CompleteRequest {
        response: Some(Response::new(200, vec![0; 90 << 20]).into()),
        ..Default::default()
    };
    let failure = t.direct.complete(request).await.unwrap_err();
    assert_eq!(
        (failure.kind, &*failure.reason),
        (FailureKind::Invalid, "TOO_LARGE")
    );
    assert!(failure.nothing_happened());
    drop(begin(&t.direct, &take_over("k")).await);
}

/// The server allows 1,000 streams per connection. On a busy machine, so many calls would delay a
/// keep-alive ping past its timeout.
#[tokio::test]
#[ignore = "make test-rest"]
async fn realtime_waiters_do_not_block_other_calls() {
    let t = Proxied::start().await;
    let _disk = acquire(&t.client, &Lock::new("disk").lease(HOUR)).await;
    let other = acquire(&t.direct, &Lock::new("other").lease(HOUR)).await;
    let mut claim = begin(&t.direct, &take_over("k").lease(HOUR)).await;
    let _waiters: Vec<_> = (0..1100).map(|_| spawn_waiter(t.direct.clone())).collect();
    Scrape::wait_for(&t.fixture.service, "claimlock_waiters", 1100).await;
    claim.complete(None, None).await.unwrap().unwrap();
    other.release().await.unwrap().unwrap();
}

#[tokio::test]
async fn waiters_use_tls_and_the_credential() {
    let certificates = certificates();
    let file = CredentialsFile::new(&[credential("shop", &["default"], &["lock"])]);
    let redis = RedisServer::start().await;
    let settings = claimlock::testing::Config {
        credentials_file: Some(file.path()),
        ..tls_settings(certificates.path(), None)
    };
    let service = Service::with(&redis, settings).await;
    let settings = Settings {
        endpoint: format!("https://{}", service.grpc),
        credential: Some(token_of("shop")),
        ca_pem: Some(std::fs::read(certificates.path().join("ca.pem")).unwrap()),
        ..Settings::default()
    };
    let client = Client::new(settings).unwrap();
    let first = acquire(&client, &Lock::new("disk")).await;
    let lock = Lock::new("disk").wait(HOUR);
    let (_second, ()) = tokio::join!(acquire(&client, &lock), async {
        Scrape::wait_for(&service, "claimlock_waiters", 1).await;
        first.release().await.unwrap().unwrap();
    });
}

#[tokio::test]
async fn blocked_pipeline_does_not_block_release() {
    let (address, stub) = Stub::default().listen().await;
    let client = pipelined(address, 15);
    let waiter = spawn_waiter(client.clone());
    eventually("the wait", async || {
        (stub.streams.load(Relaxed) == 1).then_some(())
    })
    .await;
    client.release_lock(Default::default()).await.unwrap();
    assert!(!waiter.is_finished());
}

#[tokio::test]
async fn expired_pipeline_calls_are_not_sent() {
    let t = Proxied::start().await;
    let client = pipelined(t.proxy.addr(), 3);
    let claim = |key: String, body: Bytes| {
        client.claim(ClaimRequest {
            key,
            claim_token: new_token(),
            request: Some(claim_request::Request::Body(body)),
            ..Default::default()
        })
    };
    claim("first".to_owned(), Bytes::new()).await.unwrap();
    t.proxy.set(Mode::Hold).await;
    // Far more than the flow control window.
    let body = Bytes::from(vec![7; 1 << 20]);
    for result in join_all((0..100).map(|key: i32| claim(key.to_string(), body.clone()))).await {
        // A ping may find the connection dead before the deadline.
        let kind = result.unwrap_err().kind;
        assert!(
            matches!(
                kind,
                FailureKind::DeadlineExceeded | FailureKind::Unavailable
            ),
            "{kind:?}"
        );
    }
    t.proxy.set(Mode::Pass).await;
    let last = async || claim("last".to_owned(), Bytes::new()).await.ok();
    eventually("a response", last).await;
    let series = "claimlock_store_duration_seconds_count{script=\"claim\"}";
    let claims = Scrape::of(&t.fixture.service).await.value(series);
    assert!(claims < 50.0, "{claims}");
}
