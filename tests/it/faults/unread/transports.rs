//! A caller for every transport that carries a timeout. It has no timer, so it never cancels.

use crate::support::raw::framed;
use crate::support::requests::proto_duration;
use bytes::Bytes;
use claimlock_client::internal::pem;
use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::{PipelineRequest, PipelineResponse, pipeline_response};
use futures_util::future::join_all;
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use prost::Message as _;
use rustls::{ClientConfig, RootCertStore};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tonic::{Code, Status};

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Transport {
    Grpc,
    Pipeline,
    Http1,
    Http2,
}

pub const TRANSPORTS: [Transport; 4] = [
    Transport::Grpc,
    Transport::Pipeline,
    Transport::Http1,
    Transport::Http2,
];

/// Connects at its first call. Over HTTP/2, all its calls share one connection.
pub struct Caller {
    transport: Transport,
    origin: String,
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
}

impl Caller {
    /// Uses TLS if there is a CA file.
    pub fn new(transport: Transport, server: SocketAddr, ca: Option<&Path>) -> Self {
        let mut roots = RootCertStore::empty();
        if let Some(ca) = ca {
            let certificates = pem::certificates(&std::fs::read(ca).unwrap());
            roots.add_parsable_certificates(certificates.unwrap());
        }
        let tls = ClientConfig::builder_with_provider(claimlock_common::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls.with_no_client_auth());
        let client = Client::builder(TokioExecutor::new())
            .http2_only(transport != Transport::Http1)
            .build(connector.https_or_http().enable_http1().build());
        let scheme = if ca.is_some() { "https" } else { "http" };
        Self {
            transport,
            origin: format!("{scheme}://{server}"),
            client,
        }
    }

    /// Opens enough connections for this many concurrent calls. Health checks earn no credit, so
    /// the connections are throttled like new ones.
    pub async fn connect(&self, calls: usize) {
        let check = async |_| {
            let url = format!("{}/grpc.health.v1.Health/Check", self.origin);
            let post = Request::post(url).header("content-type", "application/proto");
            let response = self.client.request(post.body(Full::default()).unwrap());
            response.await.unwrap().collect().await.unwrap();
        };
        join_all((0..calls).map(check)).await;
    }

    pub async fn call(&self, call: Call, timeout: Duration) -> Code {
        let (method, message) = match call {
            call if self.transport == Transport::Pipeline => {
                let request = PipelineRequest {
                    request_id: 1,
                    timeout: proto_duration(timeout),
                    call: Some(call),
                    ..PipelineRequest::default()
                };
                ("Pipeline", request.encode_to_vec())
            }
            Call::Claim(request) => ("Claim", request.encode_to_vec()),
            Call::RenewClaim(request) => ("RenewClaim", request.encode_to_vec()),
            Call::Complete(request) => ("Complete", request.encode_to_vec()),
            Call::Abandon(request) => ("Abandon", request.encode_to_vec()),
            Call::AcquireLock(request) => ("AcquireLock", request.encode_to_vec()),
            Call::RenewLock(request) => ("RenewLock", request.encode_to_vec()),
            Call::ReleaseLock(request) => ("ReleaseLock", request.encode_to_vec()),
            Call::Cancel(_) => panic!("Cancel is not an RPC"),
        };
        self.send(method, message, timeout).await
    }

    pub async fn send(&self, method: &str, message: Vec<u8>, timeout: Duration) -> Code {
        let url = format!("{}/claimlock.v1.CoordinationService/{method}", self.origin);
        let (post, millis) = (Request::post(url), timeout.as_millis());
        let request = match self.transport {
            Transport::Grpc => post
                .header("content-type", "application/grpc")
                .header("grpc-timeout", format!("{millis}m"))
                .body(framed(&message)),
            Transport::Pipeline => post
                .header("content-type", "application/grpc")
                .body(framed(&message)),
            Transport::Http1 | Transport::Http2 => post
                .header("content-type", "application/proto")
                .header("connect-timeout-ms", millis.to_string())
                .body(message),
        };
        let response = self.client.request(request.unwrap().map(Full::from)).await;
        let (head, body) = response.unwrap().into_parts();
        let body = body.collect().await.unwrap();
        match (self.transport, head.status) {
            (Transport::Grpc, _) => {
                let status = Status::from_header_map(body.trailers().unwrap_or(&head.headers));
                status.unwrap().code()
            }
            (Transport::Pipeline, _) => {
                let message = body.to_bytes().split_off(framed(&[]).len());
                match PipelineResponse::decode(message).unwrap().result.unwrap() {
                    pipeline_response::Result::Error(error) => error.code.into(),
                    _ => Code::Ok,
                }
            }
            (_, StatusCode::OK) => Code::Ok,
            (_, StatusCode::GATEWAY_TIMEOUT) => Code::DeadlineExceeded,
            (_, status) => panic!("{status}: {:?}", body.to_bytes()),
        }
    }
}
