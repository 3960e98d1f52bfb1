//! Sends requests to the one configured upstream, each at most once.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use axum::body::{Body, HttpBody as _};
use claimlock_client::internal::headers::remove_hop_by_hop;
use claimlock_client::middleware::{Claimed, Problem};
use futures_util::future::BoxFuture;
use futures_util::stream;
use http::header::{HOST, TRANSFER_ENCODING};
use http::uri::Scheme;
use http::{HeaderValue, Request, Response, StatusCode, Uri, Version};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{HttpConnector, capture_connection};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::{ClientConfig, DEFAULT_VERSIONS, RootCertStore};
use tokio::time::{Instant, timeout_at};

use super::headers;
use super::listener::{MAX_BUFFER, Peer};
use crate::tls::{self, ServerVerifier};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A request that is written just as the upstream closes an idle connection has an unknown outcome.
/// To avoid that race, this is shorter than the keep-alive timeout of common servers (2 s or more).
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// With this response header, an upstream reports whether the request changed anything.
const EFFECT: &str = "claimlock-effect";

const UNREACHABLE: Problem = Problem::new(
    "upstream-unreachable",
    StatusCode::BAD_GATEWAY,
    "Application unreachable",
    "The request was not sent to the application. Retry with the same key.",
)
.retryable();
const TIMEOUT: Problem = Problem::new(
    "upstream-timeout",
    StatusCode::GATEWAY_TIMEOUT,
    "Application timed out",
    "The application did not respond in time. The request may have taken effect, so do not retry with a new key.",
);

/// Marks a request whose connection becomes a tunnel if the upstream agrees.
#[derive(Clone)]
pub(super) struct WebSocket {
    pub(super) caller: OnUpgrade,
    pub(super) peer: Arc<Peer>,
}

/// The upstream sent no response. As an error, it is never stored, whatever `store=` says.
pub(crate) struct UpstreamError {
    pub(super) problem: Problem,
    pub(super) cause: String,
}

impl UpstreamError {
    fn new(problem: Problem, error: &(dyn Error + 'static)) -> Self {
        let causes = std::iter::successors(Some(error), |&error| error.source());
        let cause = tls::explain(
            causes
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(": "),
        );
        Self { problem, cause }
    }
}

#[derive(Clone)]
pub(crate) struct Upstream(Arc<Inner>);

struct Inner {
    client: Client<HttpsConnector<HttpConnector>, Body>,
    origin: Uri,
    timeout: Duration,
    rewrite_host: bool,
}

impl Upstream {
    pub(crate) fn new(
        origin: Uri,
        ca_file: Option<&Path>,
        timeout: Duration,
        rewrite_host: bool,
    ) -> Result<Self, String> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let tls = tls_config(&origin, ca_file)
            .map_err(|error| format!("cannot load the upstream's CA certificates: {error}"))?;
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http();
        // hyper-util moves a request to another connection only if it has written none of it.
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .http1_max_buf_size(MAX_BUFFER)
            .build(connector.enable_http1().wrap_connector(tcp));
        Ok(Self(Arc::new(Inner {
            client,
            origin,
            timeout,
            rewrite_host,
        })))
    }

    /// Forwards an unprotected request, without buffering or a deadline.
    pub(super) async fn stream(
        &self,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, UpstreamError> {
        let websocket = request.extensions_mut().remove::<WebSocket>();
        if websocket.is_some() {
            headers::set_websocket(request.headers_mut());
        }
        let mut response = self.send(request, websocket.is_some()).await?;
        if let Some(websocket) =
            websocket.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS)
        {
            headers::set_websocket(response.headers_mut());
            tokio::spawn(tunnel(websocket, hyper::upgrade::on(&mut response)));
        }
        response.headers_mut().remove(EFFECT);
        Ok(response.map(Body::new))
    }

    /// Forwards a protected request, and tells its claim what is known about the effect.
    async fn execute(self, mut request: Request<Body>) -> Result<Response<Body>, UpstreamError> {
        let claim = request.extensions_mut().remove::<Claimed>();
        let claim = claim.expect("the gateway requires a key here and does not fail open");
        headers::set_claim(request.headers_mut(), &claim);
        let connection = capture_connection(&mut request);
        let deadline = tokio::time::sleep(self.0.timeout).deadline();
        let result = match timeout_at(deadline, self.send(request, false)).await {
            Ok(result) => result,
            Err(elapsed) if connection.connection_metadata().is_none() => {
                Err(UpstreamError::new(UNREACHABLE, &elapsed))
            }
            Err(elapsed) => Err(UpstreamError::new(TIMEOUT, &elapsed)),
        };
        let mut response = result.inspect_err(|error| {
            if error.problem.kind == UNREACHABLE.kind {
                claim.set_no_effect();
            }
        })?;
        match response.headers_mut().remove(EFFECT) {
            Some(effect) if effect == "none" => claim.set_no_effect(),
            Some(_) => claim.set_possible_effect(),
            None => {}
        }
        Ok(response.map(|body| with_deadline(body, deadline)))
    }

    async fn send(
        &self,
        mut request: Request<Body>,
        may_upgrade: bool,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let mut uri = self.0.origin.clone().into_parts();
        uri.path_and_query = request.uri().path_and_query().cloned();
        *request.uri_mut() = Uri::from_parts(uri).expect("the target has a path");
        *request.version_mut() = Version::HTTP_11;
        if self.0.rewrite_host {
            request.headers_mut().remove(HOST);
        }
        // Without this header, hyper would drop the body of a GET.
        if request.body().size_hint().exact().is_none() {
            request
                .headers_mut()
                .insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        let mut response = self.0.client.request(request).await.map_err(|error| {
            // After any other error, even on a reused connection, the request may have arrived.
            let problem = if error.is_connect() {
                UNREACHABLE
            } else if is_callers_fault(&error) {
                Problem::BODY_CUT_OFF
            } else {
                Problem::UPSTREAM_FAILED
            };
            UpstreamError::new(problem, &error)
        })?;
        if response.status().is_informational()
            && !(may_upgrade && headers::is_websocket(response.headers()))
        {
            let cause = "the upstream switched to a protocol that was not requested".to_owned();
            return Err(UpstreamError {
                problem: Problem::UPSTREAM_FAILED,
                cause,
            });
        }
        *response.version_mut() = Version::HTTP_11;
        if response.headers().contains_key(TRANSFER_ENCODING) {
            response.headers_mut().remove(http::header::CONTENT_LENGTH);
        }
        remove_hop_by_hop(response.headers_mut());
        Ok(response)
    }
}

impl tower::Service<Request<Body>> for Upstream {
    type Response = Response<Body>;
    type Error = UpstreamError;
    type Future = BoxFuture<'static, Result<Response<Body>, UpstreamError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), UpstreamError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().execute(request))
    }
}

/// Whether reading a streamed request body failed. A protected request's body is already buffered.
fn is_callers_fault(error: &(dyn Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    causes.any(<dyn Error>::is::<axum::Error>)
}

fn tls_config(origin: &Uri, ca_file: Option<&Path>) -> Result<ClientConfig, BoxError> {
    if origin.scheme() == Some(&Scheme::HTTPS) {
        let ca = ca_file.map(|path| tls::load(path, ServerVerifier::from_pem));
        Ok(tls::https_config(ca.transpose()?, None)?)
    } else if ca_file.is_some() {
        Err("--upstream-ca-file needs an https:// upstream".into())
    } else {
        let unused = tls::builder(DEFAULT_VERSIONS).with_root_certificates(RootCertStore::empty());
        Ok(unused.with_no_client_auth())
    }
}

fn with_deadline(body: Incoming, deadline: Instant) -> Body {
    Body::new(StreamBody::new(stream::try_unfold(
        body,
        move |mut body| async move {
            let frame = timeout_at(deadline, body.frame()).await?.transpose()?;
            Ok::<_, BoxError>(frame.map(|frame| (frame, body)))
        },
    )))
}

async fn tunnel(WebSocket { caller, peer }: WebSocket, upstream: OnUpgrade) {
    if let Ok((caller, upstream)) = tokio::try_join!(caller, upstream) {
        // An error means that one side disconnected.
        let _ =
            tokio::io::copy_bidirectional(&mut TokioIo::new(caller), &mut TokioIo::new(upstream))
                .await;
    }
    drop(peer);
}
