//! HTTP/1.1 with one connection per request, and no proxies, redirects or implicit retries.

use std::path::Path;
use std::time::{Duration, Instant};

use axum::BoxError;
use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_LENGTH, HOST, USER_AGENT};
use http::{HeaderMap, Request};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::HttpConnector;
use rustls::{DEFAULT_VERSIONS, RootCertStore};
use tower::ServiceExt as _;

use super::report::{Outcome, inconclusive};
use super::request::Plan;
use super::response::{MAX_RESPONSE, Response};
use super::usage;
use crate::Error;
use claimlock_common::tls;
use claimlock_common::tls::ServerVerifier;

pub(super) struct Transport<'a> {
    plan: &'a Plan,
    connector: HttpsConnector<HttpConnector>,
    pub(super) timeout: Duration,
}

impl<'a> Transport<'a> {
    pub(super) fn new(plan: &'a Plan, ca: Option<&Path>, timeout: Duration) -> Result<Self, Error> {
        let config = if plan.url.scheme_str() == Some("https") {
            let ca = ca.map(|path| tls::load(path, ServerVerifier::from_pem));
            tls::https_config(ca.transpose().map_err(usage)?, None).map_err(usage)?
        } else if ca.is_some() {
            return Err(usage("--ca-file needs an https:// URL"));
        } else {
            let tls = tls::builder(DEFAULT_VERSIONS).with_root_certificates(RootCertStore::empty());
            tls.with_no_client_auth()
        };
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        Ok(Self {
            plan,
            connector: (tcp, config).into(),
            timeout,
        })
    }

    /// Connects, and returns a future that sends the request. Dropping that future disconnects.
    pub(super) async fn connect(
        &self,
        key: &str,
        headers: &HeaderMap,
        body: &Bytes,
    ) -> Outcome<impl Future<Output = Outcome<Response>> + Unpin> {
        let Plan { url, method, .. } = self.plan;
        let connecting = self.connector.clone().oneshot(url.clone());
        let stream = self.limit("cannot connect", connecting).await?;
        let exchange = async move {
            let query = url.query().map_or(String::new(), |it| format!("?{it}"));
            let mut request = Request::builder()
                .method(method.as_str())
                .uri(format!("{}{query}", url.path()))
                .header(HOST, url.authority().map_or("", |it| it.as_str()))
                .header(USER_AGENT, concat!("claimlock/", env!("CARGO_PKG_VERSION")))
                .header(ACCEPT, "*/*")
                .header(CONTENT_LENGTH, body.len())
                .header(&self.plan.key_header, key)
                .body(Full::new(body.clone()))?;
            request.headers_mut().extend(headers.clone());
            let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
            let _connection = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(connection));
            let start = Instant::now();
            let (head, body) = sender.send_request(request).await?.into_parts();
            let body = Limited::new(body, MAX_RESPONSE).collect().await?.to_bytes();
            Ok(Response::new(head, &body, key, start.elapsed()))
        };
        let failure = "the request may have run, but got no complete response";
        Ok(Box::pin(self.limit(failure, exchange)))
    }

    async fn limit<T>(
        &self,
        failure: &str,
        step: impl Future<Output = Result<T, BoxError>>,
    ) -> Outcome<T> {
        let result = tokio::time::timeout(self.timeout, step).await;
        result.unwrap_or(Err("timed out".into())).map_err(|error| {
            let causes = std::iter::successors(error.source(), |&cause| cause.source());
            let cause = tls::explain(causes.last().unwrap_or(&*error));
            let advice = "check the URL, --timeout and the application's log";
            inconclusive(format!("{failure}: {cause}"), advice)
        })
    }
}
