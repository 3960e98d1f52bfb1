//! Request and response extensions: the data that handlers exchange with the layers around them.

use super::deadline::CallerDeadline;
use super::graceful_shutdown::GracefulShutdown;
use super::methods::Priority;
use super::rotation::CallRotation;
use crate::access::Caller;
use crate::coordinator::QuotaCounter;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;

/// Request extension set by the middleware. It is one struct because each extension allocates.
#[derive(Clone, Debug)]
pub(super) struct RequestContext {
    pub(super) peer: Option<SocketAddr>,
    /// The connection's shutdown signals. Waiting requests and streams end when the drain begins.
    pub(super) shutdown: Arc<GracefulShutdown>,
    pub(super) rotation: CallRotation,
    /// From the `grpc-timeout` header.
    pub(super) deadline: Option<CallerDeadline>,
    pub(super) caller: Caller,
    /// Counts the streams open on the connection.
    pub(super) open_streams: QuotaCounter,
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
