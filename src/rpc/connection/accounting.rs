//! The calls of a connection: what each holds, and whether anything came of it.

use super::memory_limit::{Held, Share};
use super::request_body::Arriving;
use super::state::Conduct;
use crate::rpc::extensions::Large;
use crate::rpc::middleware::observability::code;
use crate::rpc::status;
use http::{HeaderMap, Request, Response};
use http_body::{Body, Frame, SizeHint};
use hyper::service::Service;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tonic::Code;

/// What a call takes whose request and answer are small, beside its headers.
const EACH: usize = 8 * 1024;
/// What of this it still takes once its request has been read: names, for as long as it waits. There may be very many that do.
const READ: usize = 1024;
/// The methods whose requests are streams, each of which may be silent for as long as it likes.
const STREAMS: [&str; 4] = [
    "/claimlock.v1.CoordinationService/KeepAlive",
    "/claimlock.v1.CoordinationService/Pipeline",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];
/// The methods by which somebody finishes what it was granted. Refused, the work would be done again by somebody else, and on a
/// stream of calls each of them would have to be.
const FINISHING: [&str; 7] = [
    "/claimlock.v1.CoordinationService/Complete",
    "/claimlock.v1.CoordinationService/Abandon",
    "/claimlock.v1.CoordinationService/RenewClaim",
    "/claimlock.v1.CoordinationService/RenewLock",
    "/claimlock.v1.CoordinationService/ReleaseLock",
    "/claimlock.v1.CoordinationService/KeepAlive",
    "/claimlock.v1.CoordinationService/Pipeline",
];
/// It is open to everybody, so that who asks it has shown nothing.
const HEALTH: &str = "/grpc.health.v1.Health/";

/// Surrounds the service for one connection.
#[derive(Clone, Debug)]
pub(in crate::rpc) struct Guarded<S> {
    pub(in crate::rpc) service: S,
    pub(in crate::rpc) conduct: Arc<Conduct>,
}

impl<S, B, R> Service<Request<B>> for Guarded<S>
where
    S: Service<Request<Arriving<B>>, Response = Response<R>>,
    S::Future: Unpin,
    R: Body,
{
    type Response = Response<Answer<R>>;
    type Error = S::Error;
    type Future = Answering<S::Future>;

    fn call(&self, request: Request<B>) -> Self::Future {
        let path = request.uri().path();
        let (is_stream, is_health) = (STREAMS.contains(&path), path.starts_with(HEALTH));
        let headers = request.headers().iter();
        let headers: usize = headers.map(|(n, v)| n.as_str().len() + v.len()).sum();
        let share = match is_health && !self.conduct.has_been_of_use() {
            // Whoever asks for health alone may do so for ever, and has shown nothing.
            true => Share::Nothing,
            false if FINISHING.contains(&path) => Share::Whatever,
            false => Share::WhatIsLeft,
        };
        let mut held = Held::nothing(self.conduct.clone(), share);
        let mut arriving = Held::nothing(self.conduct.clone(), share);
        let is_full = held.resize(READ).is_err() || arriving.resize(EACH - READ + headers).is_err();
        let request = request.map(|body| Arriving::new(body, arriving, is_full, is_stream));
        Answering {
            answer: self.service.call(request),
            call: Some(Call {
                held,
                is_stream,
                is_health,
                is_answered: false,
            }),
        }
    }
}

/// A call in flight.
#[derive(Debug)]
struct Call {
    held: Held,
    is_stream: bool,
    is_health: bool,
    /// Nothing is held against its caller.
    is_answered: bool,
}

impl Call {
    /// It failed, which is all that its caller is told. Whoever has no credential, or asks for what there is not, may only do so
    /// as often as one who gives up; and to a health check that fails nobody needs an answer.
    fn failed(&mut self, headers: &HeaderMap) {
        let refused = [
            Code::Unauthenticated,
            Code::PermissionDenied,
            Code::Unimplemented,
        ];
        let came_to_nothing = |code| self.is_health || refused.contains(&code);
        self.is_answered = !code(headers).is_some_and(came_to_nothing);
    }

    /// Its caller is there to be told more than headers: the transport asks for nothing on behalf of one that has gone.
    fn is_heard(&mut self) {
        if !std::mem::replace(&mut self.is_answered, true) && !self.is_health {
            self.held.conduct().was_of_use();
        }
    }

    /// It says something. On a stream each time answers calls, or renews leases, of which its peer may make no others.
    fn says(&self) {
        if self.is_stream {
            self.held.conduct().was_of_use();
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.is_answered {
            self.held.conduct().came_to_nothing(1);
        }
    }
}

/// An answer to come.
#[derive(Debug)]
pub(in crate::rpc) struct Answering<F> {
    answer: F,
    call: Option<Call>,
}

impl<F, R, E> Future for Answering<F>
where
    F: Future<Output = Result<Response<R>, E>> + Unpin,
    R: Body,
{
    type Output = Result<Response<Answer<R>>, E>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut response = ready!(Pin::new(&mut self.answer).poll(cx))?;
        let mut call = self.call.take();
        let mut is_full = false;
        if let Some(call) = &mut call {
            if response.body().is_end_stream() {
                call.failed(response.headers());
            }
            if let Some(Large(bytes)) = response.extensions_mut().remove() {
                is_full = call.held.resize(EACH + bytes).is_err();
            }
        }
        Poll::Ready(Ok(response.map(|body| Answer {
            body: Some(body).filter(|_| !is_full),
            is_refused: is_full,
            call,
        })))
    }
}

/// An answer's body, with what its call holds until its peer has taken it.
#[derive(Debug)]
pub(in crate::rpc) struct Answer<R> {
    /// None where there was no memory for it.
    body: Option<R>,
    /// That is still to be told.
    is_refused: bool,
    call: Option<Call>,
}

impl<R: Body + Unpin> Body for Answer<R> {
    type Data = R::Data;
    type Error = R::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<R::Data>, R::Error>>> {
        if let Some(call) = &mut self.call {
            call.is_heard();
        }
        let this = &mut *self;
        if let Some(body) = &mut this.body {
            let frame = ready!(Pin::new(body).poll_frame(cx));
            if let (Some(Ok(frame)), Some(call)) = (&frame, &this.call)
                && frame.is_data()
            {
                call.says();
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
    use super::super::connection_limit::Places;
    use super::super::state::{FEW, Guard};
    use super::*;
    use http_body_util::{BodyExt as _, StreamBody};
    use prost::bytes::Bytes;
    use std::convert::Infallible;

    /// Whether a connection rests with an address that is in debt, after one answer on it of so many messages.
    async fn rests_after(messages: usize, is_stream: bool) -> bool {
        let place = Places::new(1).take().expect("there is one");
        let conduct = Guard::new(0).watch_somebody(place);
        conduct.came_to_nothing(1000);
        let said = (0..messages).map(|_| Ok::<_, Infallible>(Frame::data(Bytes::new())));
        let answer = Answer {
            body: Some(StreamBody::new(futures_util::stream::iter(said))),
            is_refused: false,
            call: Some(Call {
                held: Held::nothing(conduct.clone(), Share::WhatIsLeft),
                is_stream,
                is_health: false,
                is_answered: false,
            }),
        };
        answer.collect().await.expect("nothing fails");
        conduct.rests_until().is_some()
    }

    #[tokio::test]
    async fn a_stream_of_calls_is_not_slowed_down_for_what_others_at_its_address_do() {
        assert!(rests_after(1, true).await);
        assert!(!rests_after(FEW, true).await);
        assert!(rests_after(FEW, false).await);
    }
}
