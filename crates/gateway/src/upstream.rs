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
use futures_util::stream::{self, TryStreamExt as _};
use http::header::{CONTENT_LENGTH, HOST, TRANSFER_ENCODING};
use http::uri::Scheme;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode, Uri, Version};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::upgrade::OnUpgrade;
use hyper_rustls::HttpsConnector;
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, DEFAULT_VERSIONS, RootCertStore};
use tokio::sync::mpsc;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tower::ServiceExt as _;

use super::headers;
use super::listener::{MAX_BUFFER, Peer};
use super::pool::Pool;
use super::socket::Connector;
use claimlock_common::tls;
use claimlock_common::tls::ServerVerifier;

/// With this response header, an upstream reports whether the request changed anything.
const EFFECT: HeaderName = HeaderName::from_static("claimlock-effect");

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

/// Carries the caller's deadline, once the upstream is connected.
#[derive(Clone)]
struct CallerDeadline(mpsc::Sender<Instant>);

/// Gives a claimed request until [`Upstream::late_timeout`], so that a retry does not take over
/// from work that is still running. The future yields the caller's error at the normal timeout.
pub(super) fn allow_late_response(
    request: &mut Request<Incoming>,
) -> impl Future<Output = Option<UpstreamError>> + use<> {
    let (sender, mut deadline) = mpsc::channel(1);
    request.extensions_mut().insert(CallerDeadline(sender));
    async move {
        sleep_until(deadline.recv().await?).await;
        let cause = BoxError::from("still waiting for a response to store");
        Some(UpstreamError::new(TIMEOUT, &*cause))
    }
}

/// The upstream sent no response. As an error, it is never stored, whatever `store=` says.
pub(crate) struct UpstreamError {
    pub(super) problem: Problem,
    pub(super) cause: String,
}

impl UpstreamError {
    fn sending(error: &hyper::Error, is_unsent: bool) -> Self {
        let problem = match is_unsent {
            true => UNREACHABLE,
            false if is_callers_fault(error) => Problem::BODY_CUT_OFF,
            false => Problem::UPSTREAM_FAILED,
        };
        Self::new(problem, error)
    }

    fn invalid(cause: &str) -> Self {
        Self::new(Problem::UPSTREAM_FAILED, &*BoxError::from(cause))
    }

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

/// The value of `--upstream`.
#[derive(Clone)]
pub(crate) struct Address {
    origin: Uri,
    unix: Option<Arc<Path>>,
}

impl Address {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if let Some(path) = text.strip_prefix("unix:").filter(|path| !path.is_empty()) {
            std::os::unix::net::SocketAddr::from_pathname(path)
                .map_err(|_| "the path is too long for a Unix socket")?;
            let (origin, unix) = (
                Uri::from_static("http://localhost"),
                Some(Path::new(path).into()),
            );
            return Ok(Self { origin, unix });
        }
        let is_origin = |uri: &Uri| {
            matches!(uri.scheme_str(), Some("http" | "https"))
                && uri.host().is_some_and(|host| !host.is_empty())
                && uri.path_and_query().is_none_or(|path| path == "/")
                && !text.contains('@')
        };
        let origin = text.parse().ok().filter(is_origin).ok_or(
            "expected a URL without a path or credentials, such as http://127.0.0.1:3000, or unix:PATH",
        )?;
        Ok(Self { origin, unix: None })
    }

    /// The value of `Host` that names the upstream.
    fn host(&self) -> Option<HeaderValue> {
        let is_tls = self.origin.scheme() == Some(&Scheme::HTTPS);
        let authority = self.origin.authority()?.as_str();
        let host = authority.strip_suffix(if is_tls { ":443" } else { ":80" });
        host.unwrap_or(authority).parse().ok()
    }
}

#[derive(Clone)]
pub(crate) struct Upstream(Arc<Inner>);

struct Inner {
    pool: Arc<Pool>,
    address: Address,
    tls: Arc<ClientConfig>,
    host: HeaderValue,
    timeout: Duration,
    rewrite_host: bool,
}

impl Upstream {
    pub(crate) fn new(
        address: Address,
        ca_file: Option<&Path>,
        timeout: Duration,
        rewrite_host: bool,
    ) -> Result<Self, String> {
        let tls = tls_config(&address.origin, ca_file)
            .map_err(|error| format!("cannot load the upstream's CA certificates: {error}"))?;
        Ok(Self(Arc::new(Inner {
            pool: Pool::start(),
            tls: Arc::new(tls),
            host: address.host().expect("an origin has a valid authority"),
            address,
            timeout,
            rewrite_host,
        })))
    }

    pub(crate) fn late_timeout(&self) -> Duration {
        self.0.timeout.saturating_mul(2)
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
        self.prepare(&mut request);
        // Without this header, hyper would drop the body of a GET.
        if request.body().size_hint().exact().is_none() {
            let chunked = HeaderValue::from_static("chunked");
            request.headers_mut().insert(TRANSFER_ENCODING, chunked);
        }
        let mut response = loop {
            let (mut sender, is_reused) = match self.0.pool.take() {
                Some(sender) => (sender, true),
                None => (Box::pin(self.connect(false)).await?, false),
            };
            let mut error = match sender.try_send_request(request).await {
                Ok(response) => {
                    self.0.pool.put(sender);
                    break response;
                }
                Err(error) => error,
            };
            // hyper returns the request only if it has written none of it.
            match error.take_message() {
                Some(unsent) if is_reused => request = unsent,
                unsent => return Err(UpstreamError::sending(error.error(), unsent.is_some())),
            }
        };
        accept(&mut response, websocket.is_some()).map_err(UpstreamError::invalid)?;
        if let Some(websocket) =
            websocket.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS)
        {
            headers::set_websocket(response.headers_mut());
            tokio::spawn(tunnel(websocket, hyper::upgrade::on(&mut response)));
        }
        response.headers_mut().remove(EFFECT);
        Ok(response.map(Body::new))
    }

    /// Forwards a buffered request, and reports to its claim what is known about the effect. It has
    /// no claim if its route fails open, or if it is a webhook without an event ID.
    async fn execute(self, mut request: Request<Body>) -> Result<Response<Body>, UpstreamError> {
        let claim = request.extensions_mut().remove::<Claimed>();
        if let Some(claim) = &claim {
            headers::set_claim(request.headers_mut(), claim);
        }
        self.prepare(&mut request);
        let length = request.body().size_hint().lower();
        request.headers_mut().insert(CONTENT_LENGTH, length.into());
        let caller = claim.as_ref().and(request.extensions_mut().remove());
        let limit = caller
            .as_ref()
            .map_or(self.0.timeout, |_| self.late_timeout());
        let deadline = sleep(limit).deadline();
        let mut result = self.send_once(request, deadline, caller).await;
        let has_effect = match &mut result {
            Ok(response) => response.headers_mut().remove(EFFECT).map(|it| it != "none"),
            Err(error) => (error.problem.kind == UNREACHABLE.kind).then_some(false),
        };
        if let (Some(claim), Err(error)) = (&claim, &result) {
            claim.set_failure(error.problem.kind);
            if error.problem.kind == TIMEOUT.kind {
                claim.set_timed_out();
            }
        }
        match claim.as_ref().zip(has_effect) {
            Some((claim, true)) => claim.set_possible_effect(),
            Some((claim, false)) => claim.set_no_effect(),
            None => {}
        }
        Ok(result?.map(|body| with_timeout(body, deadline - Instant::now(), claim)))
    }

    /// Uses a new connection, because an upstream that restarts closes its idle ones, and a request
    /// written at that moment has an unknown outcome. It does not send `Connection: close`, after
    /// which a server may omit the framing that reveals a truncated response.
    async fn send_once(
        &self,
        request: Request<Body>,
        deadline: Instant,
        caller: Option<CallerDeadline>,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let caller_deadline = sleep(self.0.timeout).deadline();
        let sender = timeout_at(caller_deadline, self.connect(true)).await;
        let mut sender = sender.map_err(|elapsed| UpstreamError::new(UNREACHABLE, &elapsed))??;
        if let Some(CallerDeadline(caller)) = caller {
            // This fails if the caller has disconnected.
            let _ = caller.try_send(caller_deadline);
        }
        match timeout_at(deadline, sender.try_send_request(request)).await {
            Ok(Ok(mut response)) => {
                accept(&mut response, false).map_err(UpstreamError::invalid)?;
                Ok(response)
            }
            Ok(Err(it)) => Err(UpstreamError::sending(it.error(), it.message().is_some())),
            Err(elapsed) => Err(UpstreamError::new(TIMEOUT, &elapsed)),
        }
    }

    async fn connect(&self, single_use: bool) -> Result<SendRequest<Body>, UpstreamError> {
        let Address { origin, unix } = self.0.address.clone();
        let connector = HttpsConnector::from((Connector { unix, single_use }, self.0.tls.clone()));
        let socket = connector.oneshot(origin).await;
        let socket = socket.map_err(|error| UpstreamError::new(UNREACHABLE, &*error))?;
        let (sender, connection) = http1::Builder::new()
            .max_buf_size(MAX_BUFFER)
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .handshake(socket)
            .await
            .map_err(|error| UpstreamError::new(UNREACHABLE, &error))?;
        tokio::spawn(connection.with_upgrades());
        Ok(sender)
    }

    fn prepare(&self, request: &mut Request<Body>) {
        if request.uri().authority().is_some() {
            let target = request.uri().path_and_query().cloned();
            *request.uri_mut() = target.expect("the target has a path").into();
        }
        *request.version_mut() = Version::HTTP_11;
        if self.0.rewrite_host || !request.headers().contains_key(HOST) {
            request.headers_mut().insert(HOST, self.0.host.clone());
        }
    }
}

/// Prepares a response for the caller, or returns why it cannot be forwarded.
fn accept(response: &mut Response<Incoming>, may_upgrade: bool) -> Result<(), &'static str> {
    if response.status().is_informational()
        && !(may_upgrade && headers::is_websocket(response.headers()))
    {
        return Err("the upstream switched to a protocol that was not requested");
    }
    if headers::has_unknown_coding(response.headers()) {
        return Err("the upstream used a transfer coding other than chunked");
    }
    *response.version_mut() = Version::HTTP_11;
    if response.headers().contains_key(TRANSFER_ENCODING) {
        response.headers_mut().remove(CONTENT_LENGTH);
    }
    remove_hop_by_hop(response.headers_mut());
    Ok(())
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

/// Limits the total time spent waiting for the upstream, which excludes waiting for a slow caller.
fn with_timeout(body: Incoming, limit: Duration, claim: Option<Claimed>) -> Body {
    let next = async |(mut body, left): (Incoming, Duration)| {
        let started = Instant::now();
        let frame = timeout(left, body.frame()).await?.transpose()?;
        let left = left.saturating_sub(started.elapsed());
        Ok::<_, BoxError>(frame.map(|frame| (frame, (body, left))))
    };
    let frames = stream::try_unfold((body, limit), next).inspect_err(move |error| {
        if let Some(claim) = claim.as_ref().filter(|_| error.is::<Elapsed>()) {
            claim.set_timed_out();
        }
    });
    Body::new(StreamBody::new(frames))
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
