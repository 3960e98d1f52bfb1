//! Moves clients on before a proxy times out their calls, and away from an instance that has lost a
//! store.
//!
//! Proxies cut requests after 30 to 60 s, and a server cannot tell that from a client that has died.
//! A *resumable* call is therefore drained sooner, which keeps its queue position and its leases.
//!
//! gRPC instrumentation marks every status but OK as an error. A client can therefore have its
//! drained calls end with OK instead of `DRAINING`.

use super::status;
use super::store_health::StoreHealth;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::bytes::Bytes;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::body::Body;

/// Request metadata by which a client promises to resume after `DRAINING`.
const RESUMABLE: &str = "claimlock-resumable";
/// Request metadata by which a client promises to resume after an OK status without a result.
const DRAIN_OK: &str = "claimlock-drain-ok";
/// Limits how often clients move when all instances have lost the store.
const MIN_STAY: Duration = Duration::from_secs(1);
/// Keeps calls that started together from ending together.
const JITTER: f64 = 0.2;

pub(super) fn is_resumable(headers: &HeaderMap) -> bool {
    headers.get(RESUMABLE).is_some_and(|value| value == "true")
}

/// How a drained call ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DrainEnding {
    /// With `DRAINING`.
    Error,
    /// With OK and a response that has no outcome.
    EmptyResponse,
    /// With OK: a stream ends, and a watch returns the current state.
    Ok,
}

impl DrainEnding {
    pub(super) fn of<B>(request: &Request<B>) -> Self {
        let path = request.uri().path();
        match request.headers().get(DRAIN_OK) {
            Some(value) if value != "true" => Self::Error,
            Some(_) if path.ends_with("/Claim") || path.ends_with("/AcquireLock") => {
                Self::EmptyResponse
            }
            Some(_) => Self::Ok,
            None => Self::Error,
        }
    }

    /// Applies the ending to a unary response.
    pub(super) fn response(self, response: Response<Body>) -> Response<Body> {
        if self != Self::EmptyResponse || !status::is_draining(response.headers()) {
            return response;
        }
        // The compression flag and the length of an empty message.
        let message = Frame::data(Bytes::from_static(&[0; 5]));
        let frames = [message, status::trailers(&Status::ok(""))].map(Ok::<_, Status>);
        let mut response = Response::new(Body::new(StreamBody::new(tokio_stream::iter(frames))));
        let headers = response.headers_mut();
        headers.insert(
            http::header::CONTENT_TYPE,
            tonic::metadata::GRPC_CONTENT_TYPE,
        );
        response
    }

    /// A stream's final status, if it was drained.
    pub(super) fn stream_status(self) -> Option<Status> {
        (self == Self::Error).then(status::draining)
    }
}

/// The rotation state of one connection.
#[derive(Debug, Default)]
pub(super) struct Rotation {
    max_stream_duration: Option<Duration>,
    stores: StoreHealth,
    /// Cancelled once an outage has affected a call on this connection.
    affected: CancellationToken,
    /// The open streams and waits that are not resumable. They postpone GOAWAY, after which some
    /// clients, such as those on Node.js, drop a quiet connection with all its calls.
    pinned: TaskTracker,
}

impl Rotation {
    pub(super) fn new(max_stream_duration: Option<Duration>, stores: StoreHealth) -> Arc<Self> {
        let rotation = Self {
            max_stream_duration,
            stores,
            ..Self::default()
        };
        // Only a closed tracker reports that it is empty. It still accepts tokens.
        rotation.pinned.close();
        Arc::new(rotation)
    }

    pub(super) fn for_new_connection(&self) -> Arc<Self> {
        Self::new(self.max_stream_duration, self.stores.clone())
    }

    /// Records that a call or a stream's message failed with `UNAVAILABLE`.
    pub(super) fn record_unavailable(&self) {
        if self.stores.is_outage() {
            self.affected.cancel();
        }
    }

    /// Completes when the client should open a new connection, which may reach another instance.
    pub(super) async fn should_reconnect(&self) {
        sleep(MIN_STAY).await;
        self.affected.cancelled().await;
        loop {
            self.stores.outage().await;
            self.pinned.wait().await;
            if self.stores.is_outage() {
                return;
            }
        }
    }

    /// Completes as soon as an outage is detected, because a waiter must move before its queue
    /// position expires. A call that starts during an outage stays unless something fails: the
    /// ledger serves claims without Redis.
    async fn outage(&self) {
        if self.stores.is_outage() {
            sleep(MIN_STAY).await;
            tokio::select! {
                () = self.affected.cancelled() => {}
                () = self.stores.recovery() => {}
            }
        }
        self.stores.outage().await;
        self.affected.cancel();
    }
}

/// The rotation of one stream or waiting call.
#[derive(Clone, Debug)]
pub(super) struct CallRotation {
    pub(super) connection: Arc<Rotation>,
    pub(super) is_resumable: bool,
    pub(super) ending: DrainEnding,
}

impl CallRotation {
    /// Completes when the call should be drained, which is never unless it is resumable.
    pub(super) async fn due(&self) {
        if !self.is_resumable {
            let _pin = self.connection.pinned.token();
            return pending().await;
        }
        let max_duration = async {
            match self.connection.max_stream_duration {
                Some(max) => sleep(max.mul_f64(rand::random_range(1.0 - JITTER..=1.0))).await,
                None => pending().await,
            }
        };
        tokio::select! {
            () = max_duration => {}
            () = self.connection.outage() => {}
        }
    }

    /// Runs a stream's task, and cancels `drain` when the stream is due.
    pub(super) async fn run(self, drain: CancellationToken, task: impl Future<Output = ()>) {
        let mut task = std::pin::pin!(task);
        tokio::select! {
            biased;
            () = &mut task => return,
            () = self.due() => drain.cancel(),
        }
        task.await;
    }
}
