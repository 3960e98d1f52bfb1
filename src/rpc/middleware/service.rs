//! The service that wraps every request. It authenticates the caller, enforces the deadline and
//! shutdown, and translates codec errors.

use super::authorization::check_requirement;
use super::observability::{Observation, Observer, code};
use crate::access::{Authenticator, Caller, PresentedCredentials, Rejection};
use crate::coordinator::QuotaCounter;
use crate::rpc::backlog::Backlog;
use crate::rpc::connect::request::HttpRequest;
use crate::rpc::deadline::CallerDeadline;
use crate::rpc::extensions::{HandlesDrain, RequestContext};
use crate::rpc::graceful_shutdown::GracefulShutdown;
use crate::rpc::methods::AuthRequirement;
use crate::rpc::rotation::{CallRotation, DrainEnding, Rotation, is_resumable};
use crate::rpc::{shedding, status};
use claimlock_domain::failure::Failure;
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use hyper::service::Service;
use rustls::pki_types::CertificateDer;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;
use tonic::{Code, Status};

/// Request extension that limits a request to one wait for a JWKS refresh.
#[derive(Clone, Copy, Debug)]
struct WaitedForKeys;

/// Wraps the handlers. Each connection has its own clone.
#[derive(Clone, Debug)]
pub(in crate::rpc) struct Middleware<S> {
    pub(in crate::rpc) service: S,
    pub(in crate::rpc) observer: Observer,
    /// The connection's shutdown signals.
    pub(in crate::rpc) shutdown: Arc<GracefulShutdown>,
    pub(in crate::rpc) rotation: Arc<Rotation>,
    pub(in crate::rpc) peer: Option<SocketAddr>,
    /// The client sent plaintext to a TLS port, so every request fails with `TLS_REQUIRED`.
    pub(in crate::rpc) tls_missing: bool,
    /// The client certificate, verified against the trusted CA certificates.
    pub(in crate::rpc) certificate: Option<CertificateDer<'static>>,
    pub(in crate::rpc) authenticator: Authenticator,
    /// Counts the streams open on the connection.
    pub(in crate::rpc) open_streams: QuotaCounter,
    pub(in crate::rpc) backlog: Arc<Backlog>,
}

impl<S, B> Service<Request<B>> for Middleware<S>
where
    B: Send + 'static,
    S: Service<Request<B>, Response = Response<tonic::body::Body>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = Response<ResponseBody>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, S::Error>> + Send>>;

    fn call(&self, mut request: Request<B>) -> Self::Future {
        let requirement = AuthRequirement::for_path(request.uri().path());
        let caller = match requirement {
            AuthRequirement::Public => Ok(self.authenticator.anonymous()),
            AuthRequirement::ReadRole | AuthRequirement::Authenticated => {
                self.authenticator.identify(self.presented(&request))
            }
        };
        let has_waited = || request.extensions().get::<WaitedForKeys>().is_some();
        let invalid: fn() -> Status = || status::from_failure(Failure::CredentialInvalid);
        // An unknown key is rejected for good only after a successful fetch has not found it.
        let caller = match caller {
            Ok(caller) => Ok(caller),
            Err(Rejection::Invalid) => Err(invalid),
            Err(Rejection::UnknownKey(refresh)) if has_waited() && refresh.was_current() => {
                Err(invalid)
            }
            Err(Rejection::UnknownKey(refresh)) => {
                if !has_waited()
                    && !self.tls_missing
                    && let Some(keys) = refresh.try_wait()
                {
                    let middleware = self.clone();
                    request.extensions_mut().insert(WaitedForKeys);
                    return Box::pin(async move {
                        keys.await;
                        middleware.call(request).await
                    });
                }
                Err(status::jwks_unavailable as fn() -> Status)
            }
        };
        let observation = self
            .observer
            .begin(&request, self.peer, caller.as_ref().ok());
        if self.tls_missing {
            return self.refuse(|| status::from_failure(Failure::TlsRequired), observation);
        }
        let http = request.extensions().get::<HttpRequest>();
        if let Some(Err(refusal)) = http {
            return self.refuse(|| refusal.status(), observation);
        }
        // In this order, a stall between the two is not charged twice.
        let unread_time = self.backlog.unread_time();
        let deadline = CallerDeadline::read(request.headers(), Instant::now());
        let caller = match caller.map(|caller| check_requirement(caller, requirement)) {
            Ok(Ok(caller)) => caller,
            Ok(Err(failure)) => return self.refuse(|| status::from_failure(failure), observation),
            Err(status) => return self.refuse(status, observation),
        };
        if let Some(Ok(call)) = http
            && let Err(refusal) = call.check_forgery(&caller)
        {
            return self.refuse(|| refusal.status(), observation);
        }
        let reader = (requirement == AuthRequirement::ReadRole).then(|| caller.clone());
        let ending = DrainEnding::of(&request);
        let rotation = CallRotation {
            ending,
            connection: self.rotation.clone(),
            is_resumable: is_resumable(request.headers()),
        };
        let is_sheddable = !shedding::is_exempt(&request);
        request.extensions_mut().insert(RequestContext {
            backlog: self.backlog.clone(),
            is_sheddable,
            rotation,
            peer: self.peer,
            shutdown: self.shutdown.clone(),
            deadline,
            unread_time,
            caller,
            open_streams: self.open_streams.clone(),
        });
        let inner = self.service.call(request);
        let (shutdown, rotation) = (self.shutdown.clone(), self.rotation.clone());
        let call = observation.call().clone();
        Box::pin(call.scope(async move {
            let response = tokio::select! {
                biased;
                response = inner => response?,
                // Handlers respond before the deadline; this catches requests whose body never
                // ends.
                () = deadline_elapsed(deadline) => status::deadline_exceeded().into_http(),
                () = shutdown.hurry.cancelled() => status::draining().into_http(),
            };
            if code(response.headers()) == Some(Code::Unavailable) {
                rotation.record_unavailable();
            }
            let response = ending.response(translate_codec_error(response));
            Ok(ResponseBody::wrap(response, shutdown, observation, reader))
        }))
    }
}

impl<S> Middleware<S> {
    /// Extracts the request's credentials.
    pub(in crate::rpc) fn presented<'a, B>(
        &'a self,
        request: &'a Request<B>,
    ) -> PresentedCredentials<'a> {
        let authorization = request.headers().get(http::header::AUTHORIZATION);
        PresentedCredentials {
            authorization: authorization.map(http::HeaderValue::as_bytes),
            certificate: self.certificate.as_deref(),
        }
    }

    fn refuse<E: Send + 'static>(
        &self,
        status: impl FnOnce() -> Status,
        observation: Observation,
    ) -> Pin<Box<dyn Future<Output = Result<Response<ResponseBody>, E>> + Send>> {
        let refused = observation.call().during(status);
        let inner = ResponseBody::wrap(
            refused.into_http(),
            self.shutdown.clone(),
            observation,
            None,
        );
        Box::pin(std::future::ready(Ok(inner)))
    }
}

async fn deadline_elapsed(deadline: Option<CallerDeadline>) {
    match deadline {
        Some(CallerDeadline(at)) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}

/// Reports codec errors as client errors. They are recognized by their lack of status details.
fn translate_codec_error(response: Response<tonic::body::Body>) -> Response<tonic::body::Body> {
    let headers = response.headers();
    if code(headers).is_none() || headers.contains_key("grpc-status-details-bin") {
        return response;
    }
    match Status::from_header_map(headers).and_then(|status| status::from_codec_error(&status)) {
        Some(status) => status.into_http(),
        None => response,
    }
}

/// A response body that records the final status. It ends an open stream when the
/// connection drains or, for reflection, when the caller's credential becomes invalid.
pub(in crate::rpc) struct ResponseBody {
    body: tonic::body::Body,
    observation: Observation,
    shutdown: Arc<GracefulShutdown>,
    handles_drain: bool,
    reader: Option<Caller>,
    /// Created lazily, because most responses are ready immediately.
    end_signal: Option<Pin<Box<dyn Future<Output = Failure> + Send>>>,
    is_finished: bool,
}

impl ResponseBody {
    fn wrap(
        mut response: Response<tonic::body::Body>,
        shutdown: Arc<GracefulShutdown>,
        mut observation: Observation,
        reader: Option<Caller>,
    ) -> Response<Self> {
        observation.record_headers(response.headers());
        let handles_drain = response.extensions_mut().remove::<HandlesDrain>().is_some();
        response.map(|body| Self {
            body,
            observation,
            shutdown,
            handles_drain,
            reader,
            end_signal: None,
            is_finished: false,
        })
    }

    /// Ready with the reason when an open stream must end.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<Failure> {
        let end_signal = self.end_signal.get_or_insert_with(|| {
            let token = match self.handles_drain {
                true => self.shutdown.hurry.clone(),
                false => self.shutdown.drain.clone(),
            };
            let reader = self.reader.take();
            Box::pin(async move {
                let credential_ended = async {
                    match &reader {
                        Some(reader) => reader.ended().await,
                        None => std::future::pending().await,
                    }
                };
                tokio::select! {
                    () = token.cancelled() => Failure::Draining,
                    () = credential_ended => Failure::CredentialInvalid,
                }
            })
        });
        end_signal.as_mut().poll(cx)
    }
}

impl Body for ResponseBody {
    type Data = <tonic::body::Body as Body>::Data;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Status>>> {
        if self.is_finished {
            return Poll::Ready(None);
        }
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        // Send any ready messages before ending the stream.
        if frame.is_pending()
            && let Poll::Ready(why) = self.poll_end(cx)
        {
            self.is_finished = true;
            let status = self.observation.call().during(|| status::from_failure(why));
            self.observation.finish(status.code());
            return Poll::Ready(Some(Ok(status::trailers(&status))));
        }
        if let Poll::Ready(Some(Ok(frame))) = &frame
            && let Some(trailers) = frame.trailers_ref()
        {
            self.observation.record_headers(trailers);
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.is_finished || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::{Metrics, TenantLimit};
    use prost::bytes::Bytes;
    use std::convert::Infallible;

    /// A stream that never yields a message.
    struct Silent;

    impl Body for Silent {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Pending
        }
    }

    /// The status that ends an idle stream, if any, before shutdown and in its first two phases.
    async fn ended(extensions: http::Extensions) -> [Option<Code>; 3] {
        let shutdown = GracefulShutdown::default();
        let service = hyper::service::service_fn(move |_: Request<String>| {
            let mut response = Response::new(tonic::body::Body::new(Silent));
            *response.extensions_mut() = extensions.clone();
            std::future::ready(Ok::<_, Infallible>(response))
        });
        let middleware = Middleware {
            service,
            observer: Observer::new(&Metrics::new("0", TenantLimit(0)), &[]),
            shutdown: Arc::new(shutdown.clone()),
            rotation: Arc::default(),
            peer: None,
            tls_missing: false,
            certificate: None,
            authenticator: Authenticator::open(),
            open_streams: QuotaCounter::default(),
            backlog: Arc::default(),
        };
        let Ok(response) = middleware.call(Request::new(String::new())).await;
        let mut body = response.into_body();
        let mut codes = [None; 3];
        for (step, ended) in codes.iter_mut().enumerate() {
            match step {
                0 => {}
                1 => shutdown.drain.cancel(),
                _ => shutdown.hurry.cancel(),
            }
            let frame =
                std::future::poll_fn(|cx| Poll::Ready(Pin::new(&mut body).poll_frame(cx))).await;
            if let Poll::Ready(Some(Ok(frame))) = frame {
                *ended = frame.trailers_ref().and_then(code);
            }
        }
        codes
    }

    #[tokio::test]
    async fn drain_ends_streams_after_their_grace() {
        let unavailable = Some(Code::Unavailable);
        let ended_by_us = ended(http::Extensions::new()).await;
        assert_eq!(ended_by_us, [None, unavailable, None]);
        let mut extensions = http::Extensions::new();
        extensions.insert(HandlesDrain);
        assert_eq!(ended(extensions).await, [None, None, unavailable]);
    }
}
