//! Behaviour of the Rust client that `clients/conformance` does not cover: dropped futures and guards, and blocked runtimes.

mod claims;
mod leases;
mod locks;
mod stub;
mod traces;
mod transport;
mod unusual_servers;

use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::service::{Service, patient};
use crate::support::{BOUND, Backend, Fixture};
use claimlock_client::{Acquisition, Attempt, Claim, Client, HeldLock, Lock, Policy, Request};
use std::net::SocketAddr;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

struct Proxied {
    fixture: Fixture,
    proxy: Proxy,
    /// Connects through the proxy.
    client: Client,
    direct: Client,
}

impl Proxied {
    async fn start() -> Self {
        Self::on(Fixture::start(Backend::Redis).await)
    }

    fn on(fixture: Fixture) -> Self {
        let proxy = Proxy::start(Upstream::Tcp(fixture.service.grpc));
        Self {
            client: connect(proxy.addr()),
            direct: connect(fixture.service.grpc),
            fixture,
            proxy,
        }
    }

    /// Ends the network fault, and waits for the client's background calls.
    async fn recover(&self) {
        self.proxy.set(Mode::Pass).await;
        self.client.finish(BOUND).await;
    }

    /// Drains the server and starts another at its address.
    async fn restart(mut self) -> Self {
        let address = self.fixture.service.grpc;
        self.fixture.service.stop().await.unwrap();
        self.fixture.service = Service::on(address, &self.fixture.stores.redis, patient()).await;
        self
    }
}

fn connect(address: SocketAddr) -> Client {
    Client::connect_lazily(format!("http://{address}")).unwrap()
}

fn take_over(key: impl Into<String>) -> Request {
    Request::new(key).on_lease_over(Policy::TakeOver)
}

async fn acquire(client: &Client, lock: &Lock) -> HeldLock {
    match client.acquire(lock).await {
        Ok(Acquisition::Acquired(held)) => held,
        other => panic!("{other:?}"),
    }
}

async fn begin(client: &Client, request: &Request) -> Claim {
    match client.begin(request).await {
        Ok(Attempt::Claimed(claim)) => claim,
        other => panic!("{other:?}"),
    }
}

async fn bounded<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(BOUND, future).await.unwrap()
}
