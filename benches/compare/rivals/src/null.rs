//! Claimlock's contract with nothing behind it: what gRPC itself costs in this language.

use crate::proto::claimlock::coordination_service_client::CoordinationServiceClient;
use crate::proto::claimlock::coordination_service_server::{
    CoordinationService, CoordinationServiceServer,
};
use crate::proto::claimlock::pipeline_response::Result as Outcome;
use crate::proto::claimlock::*;
use crate::proto::collector::trace_service_server::{TraceService, TraceServiceServer};
use crate::proto::collector::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use clap::Args;
use std::error::Error;
use tokio::net::TcpListener;
use tokio_stream::StreamExt as _;
use tonic::codegen::BoxStream;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status, Streaming};

#[derive(Args)]
pub(crate) struct Null {
    /// The endpoint of a Claimlock, whose answer to one claim is repeated
    #[arg(long, value_name = "URL")]
    like: String,
}

impl Null {
    pub(crate) async fn serve(self) -> Result<(), Box<dyn Error + Send + Sync>> {
        let mut service =
            CoordinationServiceClient::new(Endpoint::from_shared(self.like)?.connect().await?);
        let claim = ClaimRequest {
            scope: "bench".to_owned(),
            key: "bench-00000000-000000000000000".to_owned(),
            claim_token: "bench-00000000-000000000000000".to_owned(),
            operation: "POST /v1/charges".to_owned(),
            ..Default::default()
        };
        let answer = service.claim(claim).await?.into_inner();
        let (_, health) = tonic_health::server::health_reporter();
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        crate::say(&format!("http://{}", listener.local_addr()?))?;
        Server::builder()
            .add_service(health)
            .add_service(CoordinationServiceServer::new(Answers(answer)))
            .add_service(TraceServiceServer::new(Collector))
            .serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true)))
            .await?;
        Ok(())
    }
}

/// The same to every claim.
struct Answers(ClaimResponse);

#[tonic::async_trait]
impl CoordinationService for Answers {
    async fn claim(&self, _: Request<ClaimRequest>) -> Result<Response<ClaimResponse>, Status> {
        Ok(Response::new(self.0.clone()))
    }

    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Result<Response<BoxStream<PipelineResponse>>, Status> {
        let answer = Outcome::Claim(self.0.clone());
        let answers = request.into_inner().map(move |message| {
            message.map(|message| PipelineResponse {
                request_id: message.request_id,
                result: Some(answer.clone()),
            })
        });
        Ok(Response::new(Box::pin(answers)))
    }
}

/// Takes whatever is exported.
struct Collector;

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        _: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        Ok(Response::new(ExportTraceServiceResponse {}))
    }
}
