//! gRPC health checks. `""` and both service names report readiness, `redis` and `ledger` report
//! that tier's availability, and `liveness` reports only that the process is running.
//!
//! tonic-health keeps the statuses and serves Check and Watch. This module adds List, and Watch of
//! an unknown service.

use crate::metrics::AgeMetrics;
use crate::rpc::services::{
    admin_service_server, coordination_service_server, data_loss_service_server,
};
use crate::rpc::store_health::StoreHealth;
use axum::http::HeaderValue;
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use proto::health_server::{self, HealthServer};
use proto::{HealthListRequest, HealthListResponse};
use std::collections::{BTreeSet, HashMap};
use std::future::{pending, ready};
use tokio::sync::watch;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::pb::health_check_response::ServingStatus::ServiceUnknown;
use tonic_health::pb::health_server::Health as _;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_health::server::{HealthReporter, HealthService};

#[allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]
mod proto {
    tonic::include_proto!("grpc.health.v1");
}

/// The state reported to health checks.
#[derive(Clone, Debug)]
pub(crate) struct Health {
    reporter: HealthReporter,
    /// The services that the reporter knows, which it cannot list.
    names: watch::Sender<BTreeSet<String>>,
    pub(in crate::rpc) stores: StoreHealth,
    ages: AgeMetrics,
}

const FOLLOW_READINESS: [&str; 4] = [
    "",
    coordination_service_server::SERVICE_NAME,
    admin_service_server::SERVICE_NAME,
    data_loss_service_server::SERVICE_NAME,
];
const LIVENESS: &str = "liveness";
/// Longer names are never known. Anyone may open a watch, so it does not keep them in memory.
const MAX_NAME_BYTES: usize = 256;
/// Response metadata key for the server version, which the standard message has no field for.
const VERSION_KEY: &str = "claimlock-version";
/// Response metadata keys for two gauges, in seconds. `doctor` reads them without a credential, and
/// without knowing the metrics address.
pub(crate) const STALLED_LOCK_KEY: &str = "claimlock-lock-stalled";
pub(crate) const OLDEST_CLAIM_KEY: &str = "claimlock-claim-running";
/// Marks responses from the HTTP port, so that a client can report that it has the wrong port.
const PROBE_PORT_KEY: &str = "claimlock-probe-port";
const MAX_PROBE_BYTES: usize = 1024;

impl Health {
    /// Starts as live but not ready.
    pub(crate) async fn new(ages: AgeMetrics) -> Self {
        let health = Self {
            reporter: HealthReporter::new(),
            names: watch::Sender::default(),
            stores: StoreHealth::default(),
            ages,
        };
        health.set(&FOLLOW_READINESS, false).await;
        health.set(&[LIVENESS], true).await;
        health
    }

    /// Sets whether the server is ready to serve requests.
    pub(crate) async fn set_ready(&self, ready: bool) {
        self.set(&FOLLOW_READINESS, ready).await;
    }

    /// Sets the availability of the storage tier `name`.
    pub(crate) async fn set_tier(&self, name: &str, is_up: bool) {
        self.set(&[name], is_up).await;
        self.stores.set(name, is_up);
    }

    async fn set(&self, names: &[&str], is_serving: bool) {
        let status = match is_serving {
            true => ServingStatus::Serving,
            false => ServingStatus::NotServing,
        };
        for &name in names {
            self.reporter.set_service_status(name, status).await;
            self.names
                .send_if_modified(|names| names.insert(name.to_owned()));
        }
    }

    pub(in crate::rpc) fn service(&self) -> HealthServer<Handler> {
        HealthServer::new(Handler(self.clone()))
    }

    fn standard_service(&self) -> HealthService {
        HealthService::from_health_reporter(self.reporter.clone())
    }

    /// The health service for the HTTP port. The kubelet's gRPC probe cannot use TLS.
    pub(crate) fn probe_routes(&self) -> axum::Router {
        let service = self.service().max_decoding_message_size(MAX_PROBE_BYTES);
        let mark = async |mut response: axum::response::Response| {
            let headers = response.headers_mut();
            headers.insert(PROBE_PORT_KEY, HeaderValue::from_static("true"));
            response
        };
        axum::Router::new()
            .route_service("/grpc.health.v1.Health/{method}", service)
            .route_layer(axum::middleware::map_response(mark))
    }
}

/// The standard health service, with the server version added to each response.
#[derive(Debug)]
pub(in crate::rpc) struct Handler(Health);

fn with_version<T>(message: T) -> Response<T> {
    let mut response = Response::new(message);
    let version = MetadataValue::from_static(env!("CARGO_PKG_VERSION"));
    response.metadata_mut().insert(VERSION_KEY, version);
    response
}

#[tonic::async_trait]
impl health_server::Health for Handler {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let status = self.0.standard_service().check(request).await;
        let status = status.map_err(|_| Status::not_found("unknown service"))?;
        let mut response = with_version(status.into_inner());
        let (metadata, ages) = (response.metadata_mut(), &self.0.ages);
        metadata.insert(STALLED_LOCK_KEY, ages.stalled_lock.seconds().into());
        metadata.insert(OLDEST_CLAIM_KEY, ages.oldest_claim.seconds().into());
        Ok(response)
    }

    async fn list(
        &self,
        _: Request<HealthListRequest>,
    ) -> Result<Response<HealthListResponse>, Status> {
        let (names, mut statuses) = (self.0.names.borrow().clone(), HashMap::new());
        for name in names {
            let request = Request::new(HealthCheckRequest {
                service: name.clone(),
            });
            statuses.insert(name, self.check(request).await?.into_inner());
        }
        Ok(with_version(HealthListResponse { statuses }))
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let name = Some(request.into_inner().service).filter(|name| name.len() <= MAX_NAME_BYTES);
        let (standard, mut names) = (self.0.standard_service(), self.0.names.subscribe());
        let is_known = name
            .as_ref()
            .is_some_and(|name| names.borrow().contains(name));
        let unknown = (!is_known).then_some(Ok(HealthCheckResponse {
            status: ServiceUnknown.into(),
        }));
        let once_known = stream::once(async move {
            let Some(service) = name else {
                return pending().await;
            };
            drop(names.wait_for(|names| names.contains(&service)).await);
            let request = Request::new(HealthCheckRequest { service });
            standard.watch(request).await.map(Response::into_inner)
        });
        // tonic-health also sends a status that was set again without a change.
        let mut last = None;
        let changes = stream::iter(unknown)
            .chain(once_known.try_flatten())
            .try_filter(move |status| ready(last.replace(*status) != Some(*status)));
        Ok(with_version(changes.boxed()))
    }
}

#[cfg(test)]
mod tests {
    use super::health_server::Health as _;
    use super::*;
    use futures_util::FutureExt as _;
    use tonic_health::pb::health_check_response::ServingStatus::{NotServing, Serving};

    #[tokio::test]
    async fn watch_follows_a_service_from_unknown() {
        let health = Health::new(AgeMetrics::default()).await;
        let request = Request::new(HealthCheckRequest {
            service: "redis".to_owned(),
        });
        let watch = Handler(health.clone()).watch(request).await;
        let mut watch = watch.expect("a stream").into_inner();
        let mut next = || Some(watch.next().now_or_never()??.expect("a status").status());
        assert_eq!([next(), next()], [Some(ServiceUnknown), None]);
        for (is_up, sent) in [
            (true, Some(Serving)),
            (true, None),
            (false, Some(NotServing)),
        ] {
            health.set_tier("redis", is_up).await;
            assert_eq!(next(), sent);
        }
    }
}
