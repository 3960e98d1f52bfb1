//! gRPC health checks. `""` and both service names report readiness, `redis` and `ledger` report
//! that tier's availability, and `liveness` reports only that the process is running.

use super::admin::Admin;
use super::coordination::Coordination;
use crate::rpc::proto::admin_service_server::AdminServiceServer;
use crate::rpc::proto::coordination_service_server::CoordinationServiceServer;
use tonic::metadata::MetadataValue;
use tonic::server::NamedService;
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{self, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_health::server::{HealthReporter, HealthService};

/// The state reported to health checks.
#[derive(Clone)]
pub struct Health {
    reporter: HealthReporter,
}

const FOLLOW_READINESS: [&str; 3] = [
    "",
    <CoordinationServiceServer<Coordination> as NamedService>::NAME,
    <AdminServiceServer<Admin> as NamedService>::NAME,
];
const LIVENESS: &str = "liveness";

fn status(is_serving: bool) -> ServingStatus {
    if is_serving {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    }
}

impl Health {
    /// Starts as live but not ready.
    pub async fn new() -> Self {
        let health = Self {
            reporter: HealthReporter::new(),
        };
        health.set_ready(false).await;
        health
            .reporter
            .set_service_status(LIVENESS, ServingStatus::Serving)
            .await;
        health
    }

    /// Sets whether the server is ready to serve requests.
    pub async fn set_ready(&self, ready: bool) {
        for service in FOLLOW_READINESS {
            self.reporter
                .set_service_status(service, status(ready))
                .await;
        }
    }

    /// Sets the availability of the storage tier `name`.
    pub async fn set_tier(&self, name: &str, is_up: bool) {
        self.reporter.set_service_status(name, status(is_up)).await;
    }

    pub(in crate::rpc) fn service(&self) -> HealthServer<WithVersion> {
        HealthServer::new(WithVersion(HealthService::from_health_reporter(
            self.reporter.clone(),
        )))
    }
}

/// Response metadata key for the server version, which the standard message has no field for.
const VERSION_KEY: &str = "claimlock-version";

/// The standard health service, with the server version added to each response.
#[derive(Debug)]
pub(in crate::rpc) struct WithVersion(HealthService);

fn with_version<T>(mut response: Response<T>) -> Response<T> {
    let version = MetadataValue::from_static(env!("CARGO_PKG_VERSION"));
    response.metadata_mut().insert(VERSION_KEY, version);
    response
}

#[tonic::async_trait]
impl health_server::Health for WithVersion {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        self.0.check(request).await.map(with_version)
    }

    type WatchStream = <HealthService as health_server::Health>::WatchStream;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.0.watch(request).await.map(with_version)
    }
}

impl std::fmt::Debug for Health {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Health")
    }
}
