//! CoordinationService: what has one answer is answered as [`calls`] says, by itself or among others on a stream.

use super::keep_alive;
use super::pipeline;
use super::unary::{self, Ask, Terms};
use crate::coordinator::{Coordinator, Counted};
use crate::rpc::extensions::{Arrived, EndsItself, Large, Unheard};
use crate::rpc::proto::coordination_service_server::CoordinationService;
use crate::rpc::proto::{
    AbandonRequest, AbandonResponse, AcquireLockRequest, AcquireLockResponse, ClaimRequest,
    ClaimResponse, CompleteRequest, CompleteResponse, KeepAliveRequest, PipelineRequest,
    ReleaseLockRequest, ReleaseLockResponse, RenewClaimRequest, RenewClaimResponse,
    RenewLockRequest, RenewLockResponse,
};
use crate::rpc::status;
use prost::Message as _;
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

/// The bytes of an answer that is worth to be counted.
const LARGE: usize = 8 * 1024;

/// The handlers.
#[derive(Clone, Debug)]
pub(in crate::rpc) struct Coordination(pub(in crate::rpc) Arc<Coordinator>);

impl Coordination {
    async fn answer<M: Ask>(&self, request: Request<M>) -> Result<Response<M::Answer>, Status> {
        let terms = Terms::of(&request);
        let (answer, grant) = unary::answer(request.into_inner(), &self.0, terms).await?;
        let bytes = answer.encoded_len();
        let mut response = Response::new(answer);
        if bytes > LARGE {
            response.extensions_mut().insert(Large(bytes));
        }
        if let Some(grant) = grant {
            response.extensions_mut().insert(Unheard::grant(grant));
        }
        Ok(response)
    }

    /// Counts a stream that is to be opened.
    fn open_stream<M>(&self, request: &Request<M>) -> Result<Option<Counted>, Status> {
        let Arrived {
            caller,
            open_streams,
            ..
        } = Arrived::of(request);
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
        self.answer(request).await
    }

    async fn renew_claim(
        &self,
        request: Request<RenewClaimRequest>,
    ) -> Result<Response<RenewClaimResponse>, Status> {
        self.answer(request).await
    }

    async fn complete(
        &self,
        request: Request<CompleteRequest>,
    ) -> Result<Response<CompleteResponse>, Status> {
        self.answer(request).await
    }

    async fn abandon(
        &self,
        request: Request<AbandonRequest>,
    ) -> Result<Response<AbandonResponse>, Status> {
        self.answer(request).await
    }

    async fn acquire_lock(
        &self,
        request: Request<AcquireLockRequest>,
    ) -> Result<Response<AcquireLockResponse>, Status> {
        self.answer(request).await
    }

    async fn renew_lock(
        &self,
        request: Request<RenewLockRequest>,
    ) -> Result<Response<RenewLockResponse>, Status> {
        self.answer(request).await
    }

    async fn release_lock(
        &self,
        request: Request<ReleaseLockRequest>,
    ) -> Result<Response<ReleaseLockResponse>, Status> {
        self.answer(request).await
    }

    type KeepAliveStream = keep_alive::Told;

    async fn keep_alive(
        &self,
        request: Request<Streaming<KeepAliveRequest>>,
    ) -> Result<Response<Self::KeepAliveStream>, Status> {
        let counted = self.open_stream(&request)?;
        let Terms { drain, caller, .. } = Terms::of(&request);
        let told = keep_alive::serve(&self.0, request.into_inner(), caller, counted, drain);
        let mut response = Response::new(told);
        response.extensions_mut().insert(EndsItself);
        Ok(response)
    }

    type PipelineStream = pipeline::Told;

    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let counted = self.open_stream(&request)?;
        let Terms { drain, caller, .. } = Terms::of(&request);
        let (told, unheard) =
            pipeline::serve(&self.0, request.into_inner(), caller, counted, drain);
        let mut response = Response::new(told);
        response.extensions_mut().insert(EndsItself);
        response.extensions_mut().insert(unheard);
        Ok(response)
    }
}
