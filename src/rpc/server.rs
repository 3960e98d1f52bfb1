//! Assembles the services and runs the accept loop.
//!
//! tonic's own server is not used because it waits indefinitely for open streams at shutdown, and
//! reports an expired deadline as `CANCELLED`.

use super::connection::admission::Admission;
use super::connection::lifecycle::serve_connection;
use super::connection::settings::ServeSettings;
use super::connection::tls::Tls;
use super::descriptors::{self, DESCRIPTOR_SETS, REFLECTED};
use super::graceful_shutdown::GracefulShutdown;
use super::handlers::admin::Admin;
use super::handlers::coordination::Coordination;
use super::handlers::health::Health;
use super::handlers::router::Router;
use super::middleware::observability::Observer;
use super::middleware::service::Middleware;
use super::rotation::Rotation;
use super::services::admin_service_server::AdminServiceServer;
use super::services::coordination_service_server::CoordinationServiceServer;
use super::services::data_loss_service_server::DataLossServiceServer;
use super::stall_detector;
use crate::access::Authenticator;
use crate::coordinator::{Coordinator, QuotaCounter};
use crate::metrics::Metrics;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

/// The gRPC listener and its TLS configuration.
#[derive(Debug)]
pub(crate) struct Port {
    /// The bound socket.
    pub listener: TcpListener,
    /// `None` serves plaintext.
    pub tls: Option<Tls>,
}

/// Delay after a failed accept, for example when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Reflection copies a request into its response or error several times, outside the memory limit.
const MAX_REFLECTION_BYTES: usize = 4 * 1024;

/// Serves gRPC and the HTTP API until shutdown. Returns when all connections have closed.
pub(crate) async fn serve(
    port: Port,
    coordinator: Coordinator,
    health: Health,
    metrics: Metrics,
    authenticator: Authenticator,
    settings: ServeSettings,
    shutdown: GracefulShutdown,
) {
    if settings.http_api {
        // Otherwise the first HTTP call would wait for this before its deadline starts to count.
        LazyLock::force(&descriptors::POOL);
    }
    stall_detector::start();
    let middleware = Middleware {
        observer: Observer::new(&metrics, &DESCRIPTOR_SETS),
        service: router(coordinator, &health, settings),
        shutdown: Arc::new(shutdown.clone()),
        rotation: Rotation::new(settings.max_stream_duration, health.stores.clone()),
        peer: None,
        tls_missing: false,
        certificate: None,
        authenticator,
        open_streams: QuotaCounter::default(),
        backlog: Arc::default(),
    };
    let connections = TaskTracker::new();
    let Port { listener, tls } = port;
    let admission = Admission::new(settings.max_connections, settings.request_memory, metrics);
    accept_until(&shutdown.drain, listener, |stream, peer| {
        if let Some(state) = admission.admit(peer) {
            let (tls, middleware) = (tls.clone(), middleware.clone());
            let connection = serve_connection(stream, state, tls, middleware, settings);
            connections.spawn(connection);
        }
    })
    .await;
    connections.close();
    connections.wait().await;
}

/// Accepts connections until the drain begins, then empties the kernel's accept backlog. Closing
/// the listener would reset those connections and fail their first requests.
async fn accept_until(
    drain: &CancellationToken,
    listener: TcpListener,
    mut on_accept: impl FnMut(TcpStream, SocketAddr),
) {
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = drain.cancelled() => break,
        };
        match accepted {
            Ok((stream, peer)) => on_accept(stream, peer),
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
    // Query the kernel directly, because tokio's readiness can lag. The listener stays nonblocking.
    let Ok(listener) = listener.into_std() else {
        return;
    };
    while let Ok((stream, peer)) = listener.accept() {
        let stream = stream
            .set_nonblocking(true)
            .and_then(|()| TcpStream::from_std(stream));
        if let Ok(stream) = stream {
            on_accept(stream, peer);
        }
    }
}

fn router(coordinator: Coordinator, health: &Health, settings: ServeSettings) -> Router {
    let reflection = || {
        REFLECTED.into_iter().fold(
            tonic_reflection::server::Builder::configure()
                .register_file_descriptor_set(descriptors::error_details()),
            tonic_reflection::server::Builder::register_encoded_file_descriptor_set,
        )
    };
    let v1 = reflection().build_v1();
    let v1alpha = reflection().build_v1alpha();
    let v1 = v1.map(|service| service.max_decoding_message_size(MAX_REFLECTION_BYTES));
    let v1alpha = v1alpha.map(|service| service.max_decoding_message_size(MAX_REFLECTION_BYTES));
    let coordination = Coordination(Arc::new(coordinator.clone()));
    let data_loss = DataLossServiceServer::new(Admin(coordinator.clone()));
    let others = Routes::new(
        AdminServiceServer::new(Admin(coordinator)).max_decoding_message_size(settings.max_message),
    )
    .add_service(data_loss.max_decoding_message_size(settings.max_message))
    .add_service(health.service())
    .add_service(v1.expect("generated descriptor sets are valid"))
    .add_service(v1alpha.expect("generated descriptor sets are valid"))
    .prepare();
    Router {
        coordinator: coordination.0.clone(),
        max_header_bytes: coordination.0.limits().max_response_headers,
        max_body_bytes: coordination.0.limits().max_response_body,
        coordination: CoordinationServiceServer::new(coordination)
            .max_decoding_message_size(settings.max_message),
        others,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::expansion::HeaderLimit;
    use crate::rpc::methods::{AuthRequirement, Method};
    use crate::rpc::middleware::observability::methods;
    use prost::Message as _;
    use prost_types::FileDescriptorSet;
    use prost_types::field_descriptor_proto::{Label, Type};

    #[test]
    fn every_method_has_a_row() {
        for served in DESCRIPTOR_SETS.into_iter().flat_map(methods) {
            let path = format!("/{}/{}", served.service, served.method);
            if AuthRequirement::for_path(&path) != AuthRequirement::Public {
                let is_stream = Method::at(&path).map(|row| row.is_stream);
                assert_eq!(is_stream, Some(served.client_streams), "{path}");
            }
        }
    }

    /// The field numbers that lead to each repeated field of a message.
    fn repeated(set: &FileDescriptorSet, name: &str, at: &[u32]) -> Vec<Vec<u32>> {
        let mut messages = set.file.iter().flat_map(|file| &file.message_type);
        let message = messages.find(|message| name.rsplit('.').next() == Some(message.name()));
        let mut paths = Vec::new();
        for field in &message.expect(name).field {
            let path = [at, &[field.number().unsigned_abs()]].concat();
            if field.r#type() == Type::Message {
                paths.extend(repeated(set, field.type_name(), &path));
            }
            paths.extend((field.label() == Label::Repeated).then_some(path));
        }
        paths
    }

    #[test]
    fn repeated_request_fields_are_bounded() {
        let set = FileDescriptorSet::decode(&DESCRIPTOR_SETS.concat()[..]).expect("valid");
        for file in &set.file {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    let bounded = Vec::from_iter(HeaderLimit::of(&path, 0).map(|limit| limit.path));
                    assert_eq!(repeated(&set, method.input_type(), &[]), bounded, "{path}");
                }
            }
        }
    }

    #[tokio::test]
    async fn drain_accepts_the_backlog_first() {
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
