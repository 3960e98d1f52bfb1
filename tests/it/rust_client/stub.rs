//! A server with scripted responses.

use claimlock::testing::coordination_service_server::{
    CoordinationService, CoordinationServiceServer,
};
use claimlock_client::Client;
use claimlock_client::proto::*;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Code, Request, Response, Status, Streaming};

type Reply<T> = Result<Response<T>, Status>;

/// How the stub treats KeepAlive streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeepAlive {
    #[default]
    Unimplemented,
    Silent,
    Closed,
    /// Sends its headers only after the first request.
    LateHeaders,
    Forbidden,
    /// Announces a drain after each response.
    Draining,
}

#[derive(Debug, Default)]
pub struct Stub {
    /// The responses to Claim, in order.
    pub claims: Mutex<Vec<Result<claim_response::Outcome, Status>>>,
    /// Grant one lock and refuse the rest.
    pub grants_once: bool,
    pub keep_alive: KeepAlive,
    pub acquisitions: AtomicUsize,
    /// Abandon and ReleaseLock calls.
    pub rollbacks: AtomicUsize,
    pub unary_renewals: AtomicUsize,
    /// KeepAlive streams, and Pipeline streams that are blocked.
    pub streams: AtomicUsize,
}

impl Stub {
    pub async fn listen(self) -> (SocketAddr, Arc<Self>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, stub) = (listener.local_addr().unwrap(), Arc::new(self));
        let server = tonic::transport::Server::builder()
            .add_service(CoordinationServiceServer::new(Handler(stub.clone())))
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(server);
        (address, stub)
    }

    pub async fn start(self) -> (Client, Arc<Self>) {
        let (address, stub) = self.listen().await;
        (super::connect(address), stub)
    }
}

fn renewed(lease_left: Option<prost_types::Duration>) -> Renewed {
    Renewed {
        lease_left,
        fencing_token: 1,
    }
}

fn keep_alive_responses(mode: KeepAlive, request: KeepAliveRequest) -> Vec<KeepAliveResponse> {
    use keep_alive_response::Outcome;
    let outcome = match mode {
        KeepAlive::Forbidden => Outcome::Error(CallError {
            code: Code::PermissionDenied.into(),
            reason: "TENANT_FORBIDDEN".to_owned(),
            ..Default::default()
        }),
        _ => Outcome::Renewed(renewed(request.lease)),
    };
    let mut responses = vec![KeepAliveResponse {
        request_id: request.request_id,
        lease_ref: request.lease_ref,
        outcome: Some(outcome),
    }];
    responses.extend((mode == KeepAlive::Draining).then(|| KeepAliveResponse {
        outcome: Some(Outcome::Draining(Draining {})),
        ..Default::default()
    }));
    responses
}

struct Handler(Arc<Stub>);

#[tonic::async_trait]
impl CoordinationService for Handler {
    type KeepAliveStream = BoxStream<'static, Result<KeepAliveResponse, Status>>;
    type PipelineStream = BoxStream<'static, Result<PipelineResponse, Status>>;

    async fn claim(&self, _: Request<ClaimRequest>) -> Reply<ClaimResponse> {
        let outcome = Some(self.0.claims.lock().unwrap().remove(0)?);
        Ok(ClaimResponse { outcome }.into())
    }

    async fn renew_claim(&self, _: Request<RenewClaimRequest>) -> Reply<RenewClaimResponse> {
        Err(Status::unimplemented(""))
    }

    async fn complete(&self, _: Request<CompleteRequest>) -> Reply<CompleteResponse> {
        Err(Status::unimplemented(""))
    }

    async fn abandon(&self, _: Request<AbandonRequest>) -> Reply<AbandonResponse> {
        self.0.rollbacks.fetch_add(1, Relaxed);
        Err(Status::unimplemented(""))
    }

    async fn transfer_lock(&self, _: Request<TransferLockRequest>) -> Reply<TransferLockResponse> {
        Err(Status::unimplemented(""))
    }

    async fn acquire_lock(&self, call: Request<AcquireLockRequest>) -> Reply<AcquireLockResponse> {
        if self.0.acquisitions.fetch_add(1, Relaxed) > 0 && self.0.grants_once {
            return Err(Status::permission_denied(""));
        }
        let outcome = Some(acquire_lock_response::Outcome::Acquired(LockAcquired {
            lease_left: call.get_ref().lease,
            lock_token: call.into_inner().lock_token,
            fencing_token: 1,
            ..Default::default()
        }));
        Ok(AcquireLockResponse { outcome }.into())
    }

    async fn renew_lock(&self, call: Request<RenewLockRequest>) -> Reply<RenewLockResponse> {
        self.0.unary_renewals.fetch_add(1, Relaxed);
        let outcome = Some(renew_lock_response::Outcome::Renewed(renewed(
            call.get_ref().lease,
        )));
        Ok(RenewLockResponse { outcome }.into())
    }

    async fn release_lock(&self, _: Request<ReleaseLockRequest>) -> Reply<ReleaseLockResponse> {
        self.0.rollbacks.fetch_add(1, Relaxed);
        Err(Status::unimplemented(""))
    }

    async fn watch_lock(&self, _: Request<WatchLockRequest>) -> Reply<WatchLockResponse> {
        Err(Status::unimplemented(""))
    }

    async fn keep_alive(
        &self,
        call: Request<Streaming<KeepAliveRequest>>,
    ) -> Reply<Self::KeepAliveStream> {
        self.0.streams.fetch_add(1, Relaxed);
        let (mode, mut requests) = (self.0.keep_alive, call.into_inner());
        let first = match mode {
            KeepAlive::Unimplemented => return Err(Status::unimplemented("")),
            KeepAlive::Silent => return Ok(stream::pending().boxed().into()),
            KeepAlive::Closed => return Ok(stream::empty().boxed().into()),
            KeepAlive::LateHeaders => requests.message().await?,
            KeepAlive::Forbidden | KeepAlive::Draining => None,
        };
        let requests = stream::iter(first).chain(requests.filter_map(async |request| request.ok()));
        let responses = requests.flat_map(move |r| stream::iter(keep_alive_responses(mode, r)));
        Ok(responses.map(Ok).boxed().into())
    }

    /// Stops reading the stream at an AcquireLock.
    async fn pipeline(
        &self,
        call: Request<Streaming<PipelineRequest>>,
    ) -> Reply<Self::PipelineStream> {
        let stub = self.0.clone();
        let responses = call.into_inner().then(move |request| {
            let stub = stub.clone();
            async move {
                let request = request?;
                if let Some(pipeline_request::Call::AcquireLock(_)) = request.call {
                    stub.streams.fetch_add(1, Relaxed);
                    std::future::pending::<()>().await;
                }
                Ok(PipelineResponse {
                    request_id: request.request_id,
                    result: Some(pipeline_response::Result::ReleaseLock(Default::default())),
                })
            }
        });
        Ok(responses.boxed().into())
    }
}
