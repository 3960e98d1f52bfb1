//! Per-request accounting: reserves memory, and records each request as served or wasted.

use super::backpressure::{UploadGate, stream_window};
use super::gzip::{self, Decompressor};
use super::memory_limit::{PoolAccess, Reservation};
use super::request_body::RequestBody;
use super::state::ConnectionState;
use crate::rpc::connect::request::{HttpRequest, Upload};
use crate::rpc::expansion::HeaderLimit;
use crate::rpc::extensions::{LargeResponse, RequestMemory, with_reservation};
use crate::rpc::methods::{AuthRequirement, Method, Priority};
use crate::rpc::middleware::observability::code;
use crate::rpc::status;
use bytes::Bytes;
use http::{HeaderMap, Request, Response, Version};
use http_body::{Body, Frame, SizeHint};
use hyper::service::Service;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use tonic::Code;

/// Memory reserved for a small request and its response, excluding headers.
const REQUEST_BYTES: usize = 8 * 1024;
/// The part that stays reserved after the request has been read. A waiting request keeps only its
/// identifiers, and there can be very many waiters.
const RETAINED_BYTES: usize = 1024;

/// Wraps the service of one connection with request accounting.
#[derive(Clone, Debug)]
pub(in crate::rpc) struct Accounting<S> {
    pub(in crate::rpc) service: S,
    pub(in crate::rpc) state: Arc<ConnectionState>,
    /// Limits the decompressed size of a message.
    pub(in crate::rpc) max_message: usize,
    pub(in crate::rpc) max_header_bytes: usize,
    pub(in crate::rpc) max_body_bytes: usize,
}

impl<S> Accounting<S> {
    /// Only the RPCs that carry bodies wait for memory. Renewals never do.
    fn upload_gate(&self, path: &str) -> Option<UploadGate> {
        let budget = match path.strip_prefix("/claimlock.v1.CoordinationService/")? {
            "Claim" => &self.state.claims,
            "Complete" | "Pipeline" => &self.state.completes,
            _ => return None,
        };
        // Allows for base64.
        Some(UploadGate::new(budget.clone(), self.max_body_bytes / 3 * 4))
    }
}

impl<S, B, R> Service<Request<B>> for Accounting<S>
where
    S: Service<Request<RequestBody<B>>, Response = Response<R>>,
    S::Future: Unpin,
    R: Body,
{
    type Response = Response<AccountedBody<R>>;
    type Error = S::Error;
    type Future = ResponseFuture<S::Future>;

    fn call(&self, mut request: Request<B>) -> Self::Future {
        self.state.arrivals.fetch_add(1, Ordering::Relaxed);
        let path = request.uri().path();
        let method = Method::at(path);
        let is_stream = method.is_some_and(|method| method.is_stream);
        let header_limit = HeaderLimit::of(path, self.max_header_bytes);
        let gate = self.upload_gate(path);
        let needs_messages = is_stream || gate.is_some() || header_limit.is_some();
        // Health checks are unauthenticated, so they earn no credit.
        let is_health = AuthRequirement::for_path(path) == AuthRequirement::Public;
        let headers = request.headers().iter();
        let headers: usize = headers.map(|(n, v)| n.as_str().len() + v.len()).sum();
        let access = match is_health && !self.state.has_credit() {
            // Anyone can keep health checks open indefinitely, so they get no shared memory.
            true => PoolAccess::Denied,
            false if method.is_some_and(|method| method.priority == Priority::High) => {
                PoolAccess::Overcommit
            }
            false => PoolAccess::WithinLimit,
        };
        let mut reserved = Reservation::empty(self.state.clone(), access);
        let mut for_body = Reservation::empty(self.state.clone(), access);
        let is_full = reserved.resize(RETAINED_BYTES).is_err()
            || for_body
                .resize(REQUEST_BYTES - RETAINED_BYTES + headers)
                .is_err();
        let has_encoding = gzip::has_encoding(request.headers());
        let decompressor = Decompressor::for_request(request.headers_mut(), self.max_message)
            .or_else(|| needs_messages.then(|| Decompressor::new(false, self.max_message)));
        let mut request = request.map(|body| {
            RequestBody::new(body, for_body, is_full, is_stream).with_decompressor(decompressor)
        });
        request.body_mut().header_limit = header_limit;
        if let Some(gate) = gate {
            request.extensions_mut().insert(gate.permit.clone());
            request.body_mut().gate = Some(gate);
            // A Pipeline always waits, because a refusal would end all of its requests.
            if request.version() == Version::HTTP_2 && !is_stream {
                request.body_mut().window = stream_window(self.state.limits.memory.max) as usize;
            }
        }
        if let Some(Ok(call)) = request.extensions().get::<HttpRequest>() {
            // The only array is a response's headers, whose names are never empty.
            let upload = Upload::new(call.clone(), self.max_message, self.max_header_bytes);
            request.body_mut().upload = Some(upload);
        }
        let is_grpc = request.body().upload.is_none();
        let memory: RequestMemory = self.state.clone();
        request.extensions_mut().insert(memory);
        ResponseFuture {
            inner: self.service.call(request),
            has_encoding,
            call: Some(Call {
                reserved,
                is_stream,
                is_health,
                is_grpc,
                is_recorded: false,
            }),
        }
    }
}

/// A request in flight.
#[derive(Debug)]
struct Call {
    reserved: Reservation,
    is_stream: bool,
    is_health: bool,
    /// The HTTP API reserves the memory for its converted responses itself.
    is_grpc: bool,
    /// If still false on drop, the request counts as wasted.
    is_recorded: bool,
}

impl Call {
    /// Handles a trailers-only (error) response. Unknown methods and failed health checks count as
    /// wasted, like cancellations.
    fn on_error(&mut self, headers: &HeaderMap) {
        self.is_recorded = match code(headers) {
            Some(_) if self.is_health => false,
            Some(Code::Unimplemented) => false,
            Some(Code::Unauthenticated | Code::PermissionDenied) => {
                self.reserved.state().record_rejected();
                true
            }
            // The throttle can make every request expire. Without credit, it would never end.
            Some(Code::DeadlineExceeded) => {
                self.reserved.state().record_served();
                true
            }
            _ => true,
        };
    }

    /// Records the request as served. hyper polls the body only if the client has not cancelled.
    fn mark_served(&mut self) {
        if !std::mem::replace(&mut self.is_recorded, true) && !self.is_health {
            self.reserved.state().record_served();
        }
    }

    /// Each data frame of a stream earns credit, because the client may send all its requests or
    /// renewals on that one stream.
    fn on_data(&self) {
        if self.is_stream {
            self.reserved.state().record_served();
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.is_recorded {
            self.reserved.state().record_wasted(1);
        }
    }
}

#[derive(Debug)]
pub(in crate::rpc) struct ResponseFuture<F> {
    inner: F,
    has_encoding: bool,
    call: Option<Call>,
}

impl<F, R, E> Future for ResponseFuture<F>
where
    F: Future<Output = Result<Response<R>, E>> + Unpin,
    R: Body,
{
    type Output = Result<Response<AccountedBody<R>>, E>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut response = ready!(Pin::new(&mut self.inner).poll(cx))?;
        if self.has_encoding {
            gzip::advertise(response.headers_mut());
        }
        let mut call = self.call.take();
        let mut is_full = false;
        if let Some(call) = &mut call {
            if response.body().is_end_stream() {
                call.on_error(response.headers());
            }
            if let Some(LargeResponse(bytes)) = response.extensions_mut().remove() {
                is_full = call.reserved.resize(REQUEST_BYTES + bytes).is_err();
            }
        }
        Poll::Ready(Ok(response.map(|body| AccountedBody {
            body: (!is_full).then_some(body),
            is_refused: is_full,
            call,
        })))
    }
}

/// A response body that keeps the request's memory reserved until it has been sent.
#[derive(Debug)]
pub(in crate::rpc) struct AccountedBody<R> {
    /// `None` if the response exceeded the memory limit.
    body: Option<R>,
    /// The `OVERLOADED` trailers have yet to be sent.
    is_refused: bool,
    call: Option<Call>,
}

impl<R: Body<Data = Bytes> + Unpin> Body for AccountedBody<R> {
    type Data = R::Data;
    type Error = R::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<R::Data>, R::Error>>> {
        if let Some(call) = &mut self.call {
            call.mark_served();
        }
        let this = &mut *self;
        if let Some(body) = &mut this.body {
            let mut frame = ready!(Pin::new(body).poll_frame(cx));
            if let (Some(Ok(frame)), Some(call)) = (&mut frame, &mut this.call)
                && let Some(data) = frame.data_mut()
            {
                call.on_data();
                // h2 keeps a large response that the client has not read after this body is dropped.
                if call.is_grpc && call.reserved.bytes() > REQUEST_BYTES {
                    *data = with_reservation(std::mem::take(data), Box::new(call.reserved.take()));
                }
            }
            return Poll::Ready(frame);
        }
        let is_refused = std::mem::take(&mut this.is_refused);
        Poll::Ready(is_refused.then(|| Ok(status::trailers(&status::overloaded()))))
    }

    fn is_end_stream(&self) -> bool {
        match &self.body {
            Some(body) => body.is_end_stream(),
            None => !self.is_refused,
        }
    }

    fn size_hint(&self) -> SizeHint {
        self.body
            .as_ref()
            .map_or_else(SizeHint::new, Body::size_hint)
    }
}

#[cfg(test)]
mod tests {
    use super::super::connection_limit::ConnectionLimiter;
    use super::super::state::{LOW_CREDIT, SharedLimits};
    use super::*;
    use http_body_util::{BodyExt as _, StreamBody};
    use std::convert::Infallible;

    /// Whether a connection from a throttled address is still throttled after one response with
    /// this many messages.
    async fn is_throttled_after(messages: usize, is_stream: bool) -> bool {
        let slot = ConnectionLimiter::new(1).take().expect("there is one");
        let state = SharedLimits::new(0).register_test_peer(slot);
        state.record_wasted(1000);
        let frames = (0..messages).map(|_| Ok::<_, Infallible>(Frame::data(Bytes::new())));
        let inner = AccountedBody {
            body: Some(StreamBody::new(futures_util::stream::iter(frames))),
            is_refused: false,
            call: Some(Call {
                reserved: Reservation::empty(state.clone(), PoolAccess::WithinLimit),
                is_stream,
                is_health: false,
                is_grpc: true,
                is_recorded: false,
            }),
        };
        inner.collect().await.expect("nothing fails");
        state.throttled_until().is_some()
    }

    #[test]
    fn expired_requests_end_a_throttle() {
        for (code, is_health, is_throttled) in [
            (Code::DeadlineExceeded, false, false),
            (Code::DeadlineExceeded, true, true),
            (Code::InvalidArgument, false, true),
        ] {
            let slot = ConnectionLimiter::new(1).take().expect("there is one");
            let state = SharedLimits::new(0).register_test_peer(slot);
            state.record_wasted(1000);
            for _ in 0..=LOW_CREDIT {
                let mut call = Call {
                    reserved: Reservation::empty(state.clone(), PoolAccess::WithinLimit),
                    is_stream: false,
                    is_health,
                    is_grpc: true,
                    is_recorded: false,
                };
                call.on_error(tonic::Status::new(code, "").into_http::<()>().headers());
            }
            assert_eq!(state.throttled_until().is_some(), is_throttled, "{code}");
        }
    }

    #[tokio::test]
    async fn stream_ignores_its_address_throttle() {
        assert!(is_throttled_after(1, true).await);
        assert!(!is_throttled_after(LOW_CREDIT, true).await);
        assert!(is_throttled_after(LOW_CREDIT, false).await);
    }
}
