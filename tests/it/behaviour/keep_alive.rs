//! The KeepAlive stream: renewals, loss notifications and `end_on_close`.

mod backpressure;
mod closing;
mod drain;
mod messages;
mod observability;
mod ownership;
mod pushes;
mod renewals;
mod shutdown;

use crate::support::leases::*;
use crate::support::metrics::{Scrape, on_streams};
use crate::support::outcome::Request as _;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::raw::{Raw, Sent, framed, framed_message};
use crate::support::requests::*;
use crate::support::service::{Coordination, Service, coordination, patient, store_timeout};
use crate::support::stream::*;
use crate::support::{BOUND, Backend, Fixture, Outcome, behaviour, eventually};
use claimlock_client::proto::keep_alive_response::Outcome as StreamOutcome;
use claimlock_client::proto::*;
use futures_util::future::join_all;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// Fails if `future` takes long enough to have depended on a ping or on periodic polling.
async fn promptly<T>(future: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(3), future).await.unwrap()
}

async fn open(service: &Service) -> Stream {
    Stream::open(&service.coordination().await).await
}

async fn open_via_proxy(service: &Service) -> (Stream, Proxy) {
    let proxy = Proxy::start(Upstream::Tcp(service.grpc));
    (Stream::open(&coordination(proxy.addr()).await).await, proxy)
}

fn with_lease(lease: Duration, request: KeepAliveRequest) -> KeepAliveRequest {
    let lease = proto_duration(lease);
    KeepAliveRequest { lease, ..request }
}

/// For servers with a short store timeout.
async fn renew_with_retry(stream: &mut Stream, request: KeepAliveRequest) -> Renewed {
    eventually("a renewal", async || {
        match stream.call(request.clone()).await {
            StreamOutcome::Unavailable(_) => None,
            outcome => Some(outcome.renewed()),
        }
    })
    .await
}

/// Asserts that these locks are still held after any background cleanup has had time to run.
async fn assert_still_held(f: &Fixture, resources: &[&str]) {
    sleep(Duration::from_millis(200)).await;
    for resource in resources {
        assert_eq!(f.holders(resource).await, ["holder a"], "{resource}");
    }
}

/// Floods a stream with renewals, and reads no response.
async fn never_read(mut client: Coordination, lease: &LeaseRef) -> impl Sized + use<> {
    let requests = std::iter::repeat_n(keep_until_close(lease), 50_000);
    client
        .keep_alive(tokio_stream::iter(requests))
        .await
        .unwrap()
}
