//! `CoordinationService` handlers, which delegate to [`unary`], [`keep_alive`] and [`pipeline`].

use super::unary::{self, CallContext, UnaryRequest};
use super::{keep_alive, pipeline};
use crate::coordinator::{Coordinator, QuotaGuard};
use crate::rpc::delivery::PendingGrants;
use crate::rpc::extensions::{HandlesDrain, LARGE_RESPONSE_BYTES, LargeResponse, RequestContext};
use crate::rpc::services::coordination_service_server::CoordinationService;
use crate::rpc::{codec, status};
use claimlock_client::proto::{
    AbandonRequest, AbandonResponse, AcquireLockRequest, AcquireLockResponse, ClaimRequest,
    ClaimResponse, CompleteRequest, CompleteResponse, KeepAliveRequest, PipelineRequest,
    ReleaseLockRequest, ReleaseLockResponse, RenewClaimRequest, RenewClaimResponse,
    RenewLockRequest, RenewLockResponse, TransferLockRequest, TransferLockResponse,
    WatchLockRequest, WatchLockResponse,
};
use prost::Message as _;
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

#[derive(Clone, Debug)]
pub(in crate::rpc) struct Coordination(pub(in crate::rpc) Arc<Coordinator>);

impl Coordination {
    /// Unpacks the request first, so that the future does not hold its headers.
    fn handle<M: UnaryRequest>(
        &self,
        request: Request<M>,
    ) -> impl Future<Output = Result<Response<M::Response>, Status>> {
        let context = CallContext::of(&request);
        let mut message = request.into_inner();
        async move {
            let (message, grant) = unary::handle(&mut message, &self.0, &context).await?;
            let bytes = message.encoded_len();
            let mut response = Response::new(message);
            if bytes > LARGE_RESPONSE_BYTES {
                response.extensions_mut().insert(LargeResponse(bytes));
            }
            if let Some(grant) = grant {
                let grants = PendingGrants::default();
                grants.push(grant);
                response.extensions_mut().insert(grants);
            }
            Ok(response)
        }
    }

    /// Charges a new stream to the connection's stream quota.
    fn open_stream<M>(&self, request: &Request<M>) -> Result<Option<QuotaGuard>, Status> {
        let RequestContext {
            caller,
            open_streams,
            ..
        } = RequestContext::of(request);
        let opened = self.0.quotas();
        let opened = opened.open_stream(caller.permit().own(), open_streams);
        opened.map_err(status::from_failure)
    }
}

#[tonic::async_trait]
impl CoordinationService for Coordination {
    async fn claim(
        &self,
        request: Request<ClaimRequest>,
    ) -> Result<Response<ClaimResponse>, Status> {
        self.handle(request).await
    }

    async fn renew_claim(
        &self,
        request: Request<RenewClaimRequest>,
    ) -> Result<Response<RenewClaimResponse>, Status> {
        self.handle(request).await
    }

    async fn complete(
        &self,
        request: Request<CompleteRequest>,
    ) -> Result<Response<CompleteResponse>, Status> {
        self.handle(request).await
    }

    async fn abandon(
        &self,
        request: Request<AbandonRequest>,
    ) -> Result<Response<AbandonResponse>, Status> {
        self.handle(request).await
    }

    async fn acquire_lock(
        &self,
        request: Request<AcquireLockRequest>,
    ) -> Result<Response<AcquireLockResponse>, Status> {
        self.handle(request).await
    }

    async fn renew_lock(
        &self,
        request: Request<RenewLockRequest>,
    ) -> Result<Response<RenewLockResponse>, Status> {
        self.handle(request).await
    }

    async fn release_lock(
        &self,
        request: Request<ReleaseLockRequest>,
    ) -> Result<Response<ReleaseLockResponse>, Status> {
        self.handle(request).await
    }

    async fn transfer_lock(
        &self,
        request: Request<TransferLockRequest>,
    ) -> Result<Response<TransferLockResponse>, Status> {
        self.handle(request).await
    }

    async fn watch_lock(
        &self,
        request: Request<WatchLockRequest>,
    ) -> Result<Response<WatchLockResponse>, Status> {
        self.handle(request).await
    }

    type KeepAliveStream = keep_alive::ResponseStream;

    async fn keep_alive(
        &self,
        request: Request<Streaming<KeepAliveRequest>>,
    ) -> Result<Response<Self::KeepAliveStream>, Status> {
        let quota_guard = self.open_stream(&request)?;
        let CallContext { drain, caller, .. } = CallContext::of(&request);
        let rotation = RequestContext::of(&request).rotation.clone();
        let messages = codec::messages(&request);
        let responses = keep_alive::serve(&self.0, messages, caller, quota_guard, drain, rotation);
        let mut response = Response::new(responses);
        response.extensions_mut().insert(HandlesDrain);
        Ok(response)
    }

    type PipelineStream = pipeline::ResponseStream;

    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let quota_guard = self.open_stream(&request)?;
        let context = CallContext::of(&request);
        let rotation = RequestContext::of(&request).rotation.clone();
        let (responses, grants) = pipeline::serve(
            &self.0,
            codec::messages(&request),
            context,
            quota_guard,
            rotation,
        );
        let mut response = Response::new(responses);
        response.extensions_mut().insert(HandlesDrain);
        response.extensions_mut().insert(grants);
        Ok(response)
    }
}
