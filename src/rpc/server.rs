//! Takes connections, and ends them in order.
//!
//! tonic's own server waits for open streams without an end when it shuts down, and answers a passed deadline with
//! CANCELLED; so connections are accepted here.

use super::connection::admission::Door;
use super::connection::lifecycle::connection;
use super::connection::settings::ServeSettings;
use super::connection::tls::Tls;
use super::graceful_shutdown::Ending;
use super::handlers::admin::Admin;
use super::handlers::coordination::Coordination;
use super::handlers::health::Health;
use super::handlers::router::Services;
use super::middleware::observability::Observer;
use super::middleware::service::Calls;
use super::proto::admin_service_server::AdminServiceServer;
use super::proto::coordination_service_server::CoordinationServiceServer;
use super::stall_detector;
use crate::access::Gate;
use crate::coordinator::{Coordinator, Count};
use crate::metrics::Metrics;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

/// Where calls come in.
#[derive(Debug)]
pub struct Port {
    /// Takes connections.
    pub listener: TcpListener,
    /// Plain text is spoken without.
    pub tls: Option<Tls>,
}

/// Pause after a connection could not be accepted, for want of file descriptors say.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The encoded descriptors of the Claimlock API.
const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/claimlock_descriptor.bin"));
/// What reflection shows.
const REFLECTED: [&[u8]; 2] = [DESCRIPTOR_SET, tonic_health::pb::FILE_DESCRIPTOR_SET];
/// All that is served.
const DESCRIPTOR_SETS: [&[u8]; 4] = [
    REFLECTED[0],
    REFLECTED[1],
    tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
];

/// Serves until it is told to end. Returns when no connection is left.
pub async fn serve(
    port: Port,
    coordinator: Coordinator,
    health: Health,
    metrics: Metrics,
    gate: Gate,
    settings: ServeSettings,
    ending: Ending,
) {
    stall_detector::watch();
    let calls = Calls {
        observer: Observer::new(&metrics, &DESCRIPTOR_SETS),
        service: services(coordinator, &health, settings),
        ending: Arc::new(ending.clone()),
        peer: None,
        want_tls: false,
        certificate: None,
        gate,
        open_streams: Count::default(),
    };
    let connections = TaskTracker::new();
    let Port { listener, tls } = port;
    let mut door = Door::new(settings.max_connections, settings.request_memory, metrics);
    accept_until(&ending.drain, listener, |stream, peer| {
        if let Some(conduct) = door.admit(peer) {
            let (tls, calls) = (tls.clone(), calls.clone());
            connections.spawn(connection(stream, conduct, tls, calls, settings));
        }
    })
    .await;
    connections.close();
    connections.wait().await;
}

/// Takes connections until the drain, and then those that the system has already taken in the service's name: to close the
/// port would reset them, and their first calls with them.
async fn accept_until(
    drain: &CancellationToken,
    listener: TcpListener,
    mut take: impl FnMut(TcpStream, SocketAddr),
) {
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = drain.cancelled() => break,
        };
        match accepted {
            Ok((stream, peer)) => take(stream, peer),
            Err(error) => {
                tracing::warn!(%error, "a connection could not be accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    // Asked of the system itself, of which tokio hears later. The standard library's listener is as nonblocking.
    let Ok(listener) = listener.into_std() else {
        return;
    };
    while let Ok((stream, peer)) = listener.accept() {
        let stream = stream
            .set_nonblocking(true)
            .and_then(|()| TcpStream::from_std(stream));
        if let Ok(stream) = stream {
            take(stream, peer);
        }
    }
}

fn services(coordinator: Coordinator, health: &Health, settings: ServeSettings) -> Services {
    let reflection = || {
        REFLECTED.into_iter().fold(
            tonic_reflection::server::Builder::configure(),
            tonic_reflection::server::Builder::register_encoded_file_descriptor_set,
        )
    };
    let v1 = reflection().build_v1();
    let v1alpha = reflection().build_v1alpha();
    let coordination = Coordination(Arc::new(coordinator.clone()));
    let others = Routes::new(
        AdminServiceServer::new(Admin(coordinator)).max_decoding_message_size(settings.max_message),
    )
    .add_service(health.service())
    .add_service(v1.expect("the descriptor set was made from this contract"))
    .add_service(v1alpha.expect("the descriptor set was made from this contract"))
    .prepare();
    Services {
        coordination: CoordinationServiceServer::new(coordination)
            .max_decoding_message_size(settings.max_message),
        others,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_that_came_before_the_drain_are_taken_before_the_port_closes() {
        const CONNECTIONS: usize = 20;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("a bound address");
        let connect = || std::net::TcpStream::connect(address);
        let connected: Vec<_> = (0..CONNECTIONS)
            .map(|_| connect().expect("it listens"))
            .collect();
        let drain = CancellationToken::new();
        drain.cancel();
        let mut taken = Vec::new();
        accept_until(&drain, listener, |_, peer| taken.push(peer)).await;
        let ours = connected.iter().map(|stream| stream.local_addr());
        let ours: Vec<_> = ours.map(|address| address.expect("connected")).collect();
        assert_eq!(taken, ours);
        connect().expect_err("the port is closed");
    }
}
