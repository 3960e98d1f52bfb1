//! What surrounds every call: its deadline, its answer's way out, and codec failures put into words.

use super::authentication::{Door, let_in};
use super::observability::{Observed, Observer, code};
use crate::access::{Caller, Gate, Presented};
use crate::coordinator::Count;
use crate::domain::failure::Failure;
use crate::rpc::deadline::CallerDeadline;
use crate::rpc::extensions::{Arrived, EndsItself, Unheard};
use crate::rpc::graceful_shutdown::Ending;
use crate::rpc::status;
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
use tonic::Status;

/// In the extensions of a request that waited for its issuer's keys, which it does once.
#[derive(Clone, Copy, Debug)]
struct WaitedForKeys;

/// Surrounds the service with what every call needs.
#[derive(Clone, Debug)]
pub(in crate::rpc) struct Calls<S> {
    pub(in crate::rpc) service: S,
    pub(in crate::rpc) observer: Observer,
    /// That of the connection: open streams end with the first step, calls in flight have no more time at the second.
    pub(in crate::rpc) ending: Arc<Ending>,
    /// Who is at its other end.
    pub(in crate::rpc) peer: Option<SocketAddr>,
    /// It speaks plain text where it should not, and is told so by whatever it calls.
    pub(in crate::rpc) want_tls: bool,
    /// Its certificate, which an authority of ours has signed.
    pub(in crate::rpc) certificate: Option<CertificateDer<'static>>,
    /// Whom it lets in.
    pub(in crate::rpc) gate: Gate,
    /// That of the connection.
    pub(in crate::rpc) open_streams: Count,
}

impl<S, B> Service<Request<B>> for Calls<S>
where
    B: Send + 'static,
    S: Service<Request<B>, Response = Response<tonic::body::Body>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = Response<AnswerBody>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, S::Error>> + Send>>;

    fn call(&self, mut request: Request<B>) -> Self::Future {
        let door = Door::at(request.uri().path());
        let caller = match door {
            Door::Open => Ok(self.gate.passer_by()),
            Door::Reading | Door::Guarded => self.gate.recognise(self.presented(&request)),
        };
        if caller.is_err()
            && !self.want_tls
            && request.extensions().get::<WaitedForKeys>().is_none()
            && let Some(keys) = self.gate.keys_to_come(self.presented(&request))
        {
            let calls = self.clone();
            request.extensions_mut().insert(WaitedForKeys);
            return Box::pin(async move {
                keys.await;
                calls.call(request).await
            });
        }
        let observed = self
            .observer
            .begin(&request, self.peer, caller.as_ref().ok());
        if self.want_tls {
            return self.refuse(Failure::TlsRequired, observed);
        }
        let deadline = CallerDeadline::read(request.headers(), Instant::now());
        let caller = match caller.and_then(|caller| let_in(caller, door)) {
            Ok(caller) => caller,
            Err(failure) => return self.refuse(failure, observed),
        };
        let reader = (door == Door::Reading).then(|| caller.clone());
        request.extensions_mut().insert(Arrived {
            peer: self.peer,
            ending: self.ending.clone(),
            deadline,
            caller,
            open_streams: self.open_streams.clone(),
        });
        let answer = self.service.call(request);
        let ending = self.ending.clone();
        let call = observed.call().clone();
        Box::pin(call.scope(async move {
            let response = tokio::select! {
                biased;
                response = answer => response?,
                // The handler answers before this; a message that does not come to an end has nobody else to stop it.
                () = passed(deadline) => status::deadline_exceeded().into_http(),
                () = ending.hurry.cancelled() => status::draining().into_http(),
            };
            let response = in_our_words(response);
            Ok(AnswerBody::wrap(response, ending, observed, reader))
        }))
    }
}

impl<S> Calls<S> {
    /// What a call says of who makes it.
    fn presented<'a, B>(&'a self, request: &'a Request<B>) -> Presented<'a> {
        let authorization = request.headers().get(http::header::AUTHORIZATION);
        Presented {
            authorization: authorization.map(http::HeaderValue::as_bytes),
            certificate: self.certificate.as_deref(),
        }
    }

    fn refuse<E: Send + 'static>(
        &self,
        failure: Failure,
        observed: Observed,
    ) -> Pin<Box<dyn Future<Output = Result<Response<AnswerBody>, E>> + Send>> {
        let refused = observed.call().during(|| status::from_failure(failure));
        let answer = AnswerBody::wrap(refused.into_http(), self.ending.clone(), observed, None);
        Box::pin(std::future::ready(Ok(answer)))
    }
}

async fn passed(deadline: Option<CallerDeadline>) {
    match deadline {
        Some(CallerDeadline(at)) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}

/// Our own failures have details. One without comes from the codec, and is told as the caller's mistake that it is.
fn in_our_words(response: Response<tonic::body::Body>) -> Response<tonic::body::Body> {
    let headers = response.headers();
    if code(headers).is_none() || headers.contains_key("grpc-status-details-bin") {
        return response;
    }
    match Status::from_header_map(headers).and_then(|status| status::of_codec(&status)) {
        Some(status) => status.into_http(),
        None => response,
    }
}

/// An answer's body, which knows when the answer has been handed to the transport, and ends an open stream when its
/// connection drains, or its reader may read no longer.
pub(in crate::rpc) struct AnswerBody {
    body: tonic::body::Body,
    observed: Observed,
    unheard: Option<Unheard>,
    message_taken: bool,
    ending: Arc<Ending>,
    ends_itself: bool,
    reader: Option<Caller>,
    /// Made when there is something to wait for: most answers are there at once.
    to_end: Option<Pin<Box<dyn Future<Output = Failure> + Send>>>,
    is_over: bool,
}

impl AnswerBody {
    fn wrap(
        mut response: Response<tonic::body::Body>,
        ending: Arc<Ending>,
        mut observed: Observed,
        reader: Option<Caller>,
    ) -> Response<Self> {
        observed.saw(response.headers());
        let extensions = response.extensions_mut();
        let unheard = extensions.remove::<Unheard>();
        let ends_itself = extensions.remove::<EndsItself>().is_some();
        response.map(|body| Self {
            body,
            observed,
            unheard,
            message_taken: false,
            ending,
            ends_itself,
            reader,
            to_end: None,
            is_over: false,
        })
    }

    /// Ready when a stream that is open has to end, with why.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<Failure> {
        let to_end = self.to_end.get_or_insert_with(|| {
            let token = match self.ends_itself {
                true => self.ending.hurry.clone(),
                false => self.ending.drain.clone(),
            };
            let reader = self.reader.take();
            Box::pin(async move {
                let may_read_no_longer = async {
                    match &reader {
                        Some(reader) => reader.ended().await,
                        None => std::future::pending().await,
                    }
                };
                tokio::select! {
                    () = token.cancelled() => Failure::Draining,
                    () = may_read_no_longer => Failure::CredentialInvalid,
                }
            })
        });
        to_end.as_mut().poll(cx)
    }

    fn is_heard(&self) {
        if let Some(Unheard(answered)) = &self.unheard {
            answered.is_handed_on();
        }
    }
}

impl Body for AnswerBody {
    type Data = <tonic::body::Body as Body>::Data;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Status>>> {
        // hyper takes the message before the caller's window has room for it, and drops it if the caller goes away
        // meanwhile. It has handed it on when it asks for what comes next.
        if self.message_taken {
            self.is_heard();
        }
        if self.is_over {
            return Poll::Ready(None);
        }
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        // A stream that has something to say may do so first.
        if frame.is_pending()
            && let Poll::Ready(why) = self.poll_end(cx)
        {
            self.is_over = true;
            let status = self.observed.call().during(|| status::from_failure(why));
            self.observed.answered(status.code());
            return Poll::Ready(Some(Ok(status::trailers(&status))));
        }
        if let Poll::Ready(Some(Ok(frame))) = &frame {
            if let Some(trailers) = frame.trailers_ref() {
                self.observed.saw(trailers);
            }
            self.message_taken = true;
            if self.body.is_end_stream() {
                self.is_heard();
            }
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.is_over || self.body.is_end_stream()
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
    use tonic::Code;

    /// A stream that has nothing to say.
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

    /// The codes with which such a stream has ended before the drain, at it, and when calls have no more time.
    async fn ended(extensions: http::Extensions) -> [Option<Code>; 3] {
        let ending = Ending::default();
        let service = hyper::service::service_fn(move |_: Request<String>| {
            let mut response = Response::new(tonic::body::Body::new(Silent));
            *response.extensions_mut() = extensions.clone();
            std::future::ready(Ok::<_, Infallible>(response))
        });
        let calls = Calls {
            service,
            observer: Observer::new(&Metrics::new("0", TenantLimit(0)), &[]),
            ending: Arc::new(ending.clone()),
            peer: None,
            want_tls: false,
            certificate: None,
            gate: Gate::open(),
            open_streams: Count::default(),
        };
        let Ok(response) = calls.call(Request::new(String::new())).await;
        let mut body = response.into_body();
        let mut codes = [None; 3];
        for (step, ended) in codes.iter_mut().enumerate() {
            match step {
                0 => {}
                1 => ending.drain.cancel(),
                _ => ending.hurry.cancel(),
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
    async fn an_open_stream_ends_at_the_drain_and_one_that_ends_itself_has_time_to() {
        let unavailable = Some(Code::Unavailable);
        let ended_by_us = ended(http::Extensions::new()).await;
        assert_eq!(ended_by_us, [None, unavailable, None]);
        let mut extensions = http::Extensions::new();
        extensions.insert(EndsItself);
        assert_eq!(ended(extensions).await, [None, None, unavailable]);
    }
}
