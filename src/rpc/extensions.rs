//! Request and response extensions: the data that handlers exchange with the layers around them.

use super::backlog::Backlog;
use super::deadline::CallerDeadline;
use super::graceful_shutdown::GracefulShutdown;
use super::methods::Priority;
use super::rotation::CallRotation;
use crate::access::Caller;
use crate::coordinator::QuotaCounter;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// Request extension set by the middleware. It is one struct because each extension allocates.
#[derive(Clone, Debug)]
pub(super) struct RequestContext {
    pub(super) peer: Option<SocketAddr>,
    /// The connection's shutdown signals. Waiting requests and streams end when the drain begins.
    pub(super) shutdown: Arc<GracefulShutdown>,
    pub(super) rotation: CallRotation,
    /// From the `grpc-timeout` header.
    pub(super) deadline: Option<CallerDeadline>,
    /// Time that passed before the request was read, which `deadline` does not account for.
    pub(super) unread_time: Duration,
    pub(super) caller: Caller,
    /// Counts the streams open on the connection.
    pub(super) open_streams: QuotaCounter,
    pub(super) backlog: Arc<Backlog>,
    /// Whether the request may be rejected on arrival.
    pub(super) is_sheddable: bool,
}

impl RequestContext {
    pub(super) fn of<T>(request: &tonic::Request<T>) -> &Self {
        let context = request.extensions().get();
        context.expect("the middleware adds a context to every request")
    }
}

/// Request extension: charges the memory limit for data that is kept after it has been read.
pub(super) type RequestMemory = Arc<dyn ReserveMemory>;

pub(super) trait ReserveMemory: Debug + Send + Sync {
    /// Reserves `bytes` until the result is dropped. Returns `None` if the limit is reached.
    fn reserve(self: Arc<Self>, bytes: usize, priority: Priority) -> Option<Box<dyn Send>>;

    /// Waits for the memory that storing a response of this size takes.
    fn reserve_copies(&self, bytes: usize) -> BoxFuture<'static, OwnedSemaphorePermit>;
}

/// Keeps `memory` reserved until the data has been written to the socket.
pub(super) fn with_reservation(data: Bytes, memory: Box<dyn Send>) -> Bytes {
    Bytes::from_owner(Reserved {
        data,
        _memory: memory,
    })
}

struct Reserved {
    data: Bytes,
    _memory: Box<dyn Send>,
}

impl AsRef<[u8]> for Reserved {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Request extension: the permit under which a large message was read. Other uploads wait for it,
/// so a handler keeps it for as long as the message, but never while it waits for a client.
#[derive(Clone, Debug, Default)]
pub(super) struct UploadPermit(Arc<Mutex<Option<OwnedSemaphorePermit>>>);

impl UploadPermit {
    pub(super) fn set(&self, permit: OwnedSemaphorePermit) {
        *self.0.lock().expect("permit mutex poisoned") = Some(permit);
    }

    /// Moves the permit, if there is one, away from all clones.
    pub(super) fn take(&self) -> Option<Self> {
        let permit = self.0.lock().expect("permit mutex poisoned").take()?;
        Some(Self(Arc::new(Mutex::new(Some(permit)))))
    }
}

/// Response extension: the stream handles a drain itself, so the middleware ends it only in the
/// second shutdown phase.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandlesDrain;

/// Larger responses count toward the memory limit.
pub(super) const LARGE_RESPONSE_BYTES: usize = 8 * 1024;

/// Response extension: the encoded size of a large response, to charge to the memory limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct LargeResponse(pub(super) usize);
