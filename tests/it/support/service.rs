//! A server instance in the test's process, reached over TCP.

use super::calls::{get_claim, get_lock};
use super::redis::RedisServer;
use super::{eventually, free_address, logs, saw};
use claimlock::testing::{Config, RedisUrl};
use claimlock::testing::{Listeners, ServeError, serve};
use claimlock_client::proto::admin_service_client::AdminServiceClient;
use claimlock_client::proto::coordination_service_client::CoordinationServiceClient;
use hyper_util::rt::TokioIo;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

pub type Coordination = CoordinationServiceClient<Channel>;
pub type Admin = AdminServiceClient<Channel>;

/// The default store timeout is too short for a loaded machine, and most tests do not retry.
pub const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Settings with a store timeout that never expires in a passing test.
///
/// Not for a test that waits for an outage to be noticed, which can take a whole store timeout: longer than `eventually` waits.
pub fn patient() -> Config {
    Config {
        store_timeout: super::BOUND,
        ..Config::default()
    }
}

/// A running instance; aborted on drop.
#[derive(Debug)]
pub struct Service {
    pub grpc: SocketAddr,
    pub http: SocketAddr,
    shutdown: CancellationToken,
    running: JoinHandle<Result<(), ServeError>>,
}

impl Service {
    /// Starts an instance, and waits until it is ready.
    pub async fn start(redis: &RedisServer) -> Self {
        Self::with(redis, store_timeout(STORE_TIMEOUT)).await
    }

    pub async fn with(redis: &RedisServer, settings: Config) -> Self {
        let service = Self::at(&redis.url(), settings).await;
        service.wait_until_ready().await;
        service
    }

    /// Reuses the gRPC address of a stopped instance.
    pub async fn on(grpc: SocketAddr, redis: &RedisServer, settings: Config) -> Self {
        let service = Self::listening(grpc, &redis.url(), settings).await;
        service.wait_until_ready().await;
        service
    }

    /// Does not wait for readiness, so Redis may be unreachable.
    pub async fn at(redis_url: &str, settings: Config) -> Self {
        Self::listening(free_address(), redis_url, settings).await
    }

    async fn listening(grpc: SocketAddr, redis_url: &str, settings: Config) -> Self {
        logs::show_on_failure();
        let settings = Config {
            grpc_addr: grpc,
            http_addr: free_address(),
            redis_url: Some(RedisUrl::parse(redis_url).unwrap()),
            ..settings
        };
        let listeners = Listeners::bind(&settings).await.unwrap();
        let address = |listener: &tokio::net::TcpListener| listener.local_addr().unwrap();
        let (grpc, http) = (address(&listeners.grpc), address(&listeners.http));
        let shutdown = CancellationToken::new();
        let running = tokio::spawn(serve(settings, listeners, shutdown.clone(), |_| ()));
        Self {
            grpc,
            http,
            shutdown,
            running,
        }
    }

    pub async fn wait_until_ready(&self) {
        eventually("the server to be ready", async || {
            (http_status(self.http, "/readyz").await? == 200).then_some(())
        })
        .await;
    }

    /// With a ledger or a lock quorum, an instance can be ready before it connects to Redis.
    pub async fn wait_for_redis(&self) {
        eventually("the connection to Redis", async || {
            let response = http_get(self.http, "/readyz").await?;
            (!response.contains("redis is unavailable")).then_some(())
        })
        .await;
    }

    /// Opens a new connection.
    pub async fn channel(&self) -> Channel {
        channel(self.grpc).await
    }

    pub async fn coordination(&self) -> Coordination {
        coordination(self.grpc).await
    }

    pub async fn admin(&self) -> Admin {
        AdminServiceClient::new(self.channel().await)
    }

    /// Shuts down gracefully.
    pub async fn stop(mut self) -> Result<(), ServeError> {
        self.shutdown.cancel();
        (&mut self.running).await.unwrap()
    }
}

/// Opens a new connection.
pub async fn channel(address: SocketAddr) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    super::http_bridge::wrap(endpoint.connect().await.unwrap(), Some(address))
}

pub async fn coordination(address: SocketAddr) -> Coordination {
    CoordinationServiceClient::new(channel(address).await)
        .max_decoding_message_size(16 * 1024 * 1024)
}

/// A client that counts its connection attempts.
pub async fn counting_client(
    address: SocketAddr,
    count: &Arc<AtomicUsize>,
) -> Option<Coordination> {
    let count = count.clone();
    let connector = tower::service_fn(move |_| {
        count.fetch_add(1, Ordering::Relaxed);
        async move { TcpStream::connect(address).await.map(TokioIo::new) }
    });
    let endpoint = Endpoint::from_static("http://test");
    let channel = endpoint.connect_with_connector(connector).await.ok()?;
    Some(Coordination::new(channel))
}

/// A client whose streams buffer at most this many unread bytes each.
pub async fn client_with_window(address: SocketAddr, bytes: u32) -> Coordination {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let channel = endpoint.initial_stream_window_size(bytes).connect().await;
    Coordination::new(channel.unwrap())
}

pub async fn health(channel: &Channel, service: &str) -> ServingStatus {
    let request = HealthCheckRequest {
        service: service.to_owned(),
    };
    let response = HealthClient::new(channel.clone()).check(request).await;
    saw("health", response.unwrap().into_inner().status())
}

/// Asserts that no claim or lock has this name. Retries errors, because the store timeout may be short.
pub async fn assert_absent(admin: &mut Admin, name: &str) {
    let found = eventually("a response", async || {
        admin.get_claim(get_claim(name)).await.ok()
    });
    assert_eq!(found.await.into_inner().claim, None);
    let found = eventually("a response", async || {
        admin.get_lock(get_lock(name)).await.ok()
    });
    assert_eq!(found.await.into_inner().lock, None);
}

pub fn store_timeout(timeout: Duration) -> Config {
    Config {
        store_timeout: timeout,
        ..Config::default()
    }
}

/// Goes on granting claims after a data loss.
pub fn tolerant(settings: Config) -> Config {
    Config {
        refuse_claims_after_data_loss: false,
        refuse_claims_after_possible_data_loss: false,
        ..settings
    }
}

/// Disables batching, so that each call runs one script.
pub fn unbatched(settings: Config) -> Config {
    Config {
        redis_batch_size: 1,
        ..settings
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.running.abort();
    }
}

/// The status of a GET request, or `None` if the connection fails.
pub async fn http_status(address: SocketAddr, path: &str) -> Option<u16> {
    let response = http_get(address, path).await?;
    response.split(' ').nth(1)?.parse().ok()
}

/// The response to a GET request, including its headers.
pub async fn http_get(address: SocketAddr, path: &str) -> Option<String> {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut stream = saw("connect", TcpStream::connect(address).await).ok()?;
    let request = format!("GET {path} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok()?;
    Some(saw(path, response))
}

/// Lets an in-process server handle what its callers have already done. They share one thread, so a few round trips suffice.
pub async fn settle(channel: &Channel) {
    for _ in 0..10 {
        // After many resets the server sheds health checks, but that is a round trip too.
        let mut client = HealthClient::new(channel.clone());
        let _ = client.check(HealthCheckRequest::default()).await;
    }
}
