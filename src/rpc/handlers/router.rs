//! Routes each request to its gRPC service.

use super::coordination::Coordination;
use crate::coordinator::Coordinator;
use crate::rpc::codec::StreamBody;
use crate::rpc::methods::Method;
use crate::rpc::services::coordination_service_server::{CoordinationServiceServer, SERVICE_NAME};
use http::{Request, Response};
use http_body::Body;
use hyper::service::Service;
use prost::bytes::Bytes;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use tonic::codegen::StdError;
use tonic::service::Routes;

/// All services. `CoordinationService` receives nearly all requests, so it bypasses tonic's router.
#[derive(Clone, Debug)]
pub(in crate::rpc) struct Router {
    pub(in crate::rpc) coordination: CoordinationServiceServer<Coordination>,
    pub(in crate::rpc) coordinator: Arc<Coordinator>,
    pub(in crate::rpc) others: Routes,
    pub(in crate::rpc) max_header_bytes: usize,
    pub(in crate::rpc) max_body_bytes: usize,
}

impl<B> Service<Request<B>> for Router
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    type Response = Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    /// Skips `poll_ready`, because both services are always ready.
    fn call(&self, request: Request<B>) -> Self::Future {
        if is_method_of(SERVICE_NAME, request.uri().path()) {
            let mut request = request.map(tonic::body::Body::new);
            if Method::at(request.uri().path()).is_some_and(|method| method.is_stream) {
                let body = StreamBody::new(std::mem::take(request.body_mut()).into());
                request.extensions_mut().insert(body);
            }
            tower::Service::call(&mut self.coordination.clone(), request)
        } else {
            Box::pin(tower::Service::call(&mut self.others.clone(), request))
        }
    }
}

fn is_method_of(service: &str, path: &str) -> bool {
    let rest = path
        .strip_prefix('/')
        .and_then(|path| path.strip_prefix(service));
    rest.is_some_and(|method| method.starts_with('/'))
}
