//! Leads each call to its service.

use super::coordination::Coordination;
use crate::rpc::proto::coordination_service_server::{CoordinationServiceServer, SERVICE_NAME};
use http::{Request, Response};
use http_body::Body;
use hyper::service::Service;
use prost::bytes::Bytes;
use std::convert::Infallible;
use std::pin::Pin;
use tonic::codegen::StdError;
use tonic::service::Routes;

/// All that is served. Nearly every call is one to the first, which is asked without a router.
#[derive(Clone, Debug)]
pub(in crate::rpc) struct Services {
    pub(in crate::rpc) coordination: CoordinationServiceServer<Coordination>,
    pub(in crate::rpc) others: Routes,
}

impl<B> Service<Request<B>> for Services
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    type Response = Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    /// Either is always ready.
    fn call(&self, request: Request<B>) -> Self::Future {
        if is_of(SERVICE_NAME, request.uri().path()) {
            tower::Service::call(&mut self.coordination.clone(), request)
        } else {
            Box::pin(tower::Service::call(&mut self.others.clone(), request))
        }
    }
}

/// Whether a path is that of a service's method.
fn is_of(service: &str, path: &str) -> bool {
    let rest = path
        .strip_prefix('/')
        .and_then(|path| path.strip_prefix(service));
    rest.is_some_and(|method| method.starts_with('/'))
}
