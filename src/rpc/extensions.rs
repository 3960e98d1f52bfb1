//! Request and response extensions: the data that handlers exchange with the layers around them.

use super::deadline::CallerDeadline;
use super::graceful_shutdown::Ending;
use crate::access::Caller;
use crate::coordinator::{Count, Grant};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

/// How a call came in, in its extensions: all in one, since each of them is allocated.
#[derive(Clone, Debug)]
pub(super) struct Arrived {
    /// The address it came from.
    pub(super) peer: Option<SocketAddr>,
    /// That of its connection: whatever waits or stays open says so to its caller at the first step.
    pub(super) ending: Arc<Ending>,
    /// When its caller stops listening, if it sent `grpc-timeout`.
    pub(super) deadline: Option<CallerDeadline>,
    /// Who asks.
    pub(super) caller: Caller,
    /// Those that are open on its connection.
    pub(super) open_streams: Count,
}

impl Arrived {
    /// Every request that is served has it.
    pub(super) fn of<T>(request: &tonic::Request<T>) -> &Self {
        let arrived = request.extensions().get();
        arrived.expect("each request passes the layer that says how it arrived")
    }
}

/// What has been answered, and its callers have not heard of yet, in a response's extensions.
#[derive(Clone)]
pub(super) struct Unheard(pub(super) Arc<dyn HandOn>);

/// Is told when all that was taken of an answer, up to now, has been handed to the transport.
pub(super) trait HandOn: Send + Sync {
    fn is_handed_on(&self);
}

impl Unheard {
    /// The grant that an answer tells of. It is taken back with the value, unless it was handed on before.
    pub(super) fn grant(grant: Grant) -> Self {
        Self(Arc::new(Mutex::new(Some(grant))))
    }
}

impl HandOn for Mutex<Option<Grant>> {
    fn is_handed_on(&self) {
        let grant = self
            .lock()
            .expect("nothing panics while it holds a grant")
            .take();
        if let Some(grant) = grant {
            grant.heard();
        }
    }
}

/// In the extensions of a response whose stream ends by itself once its connection drains, and so is left alone until calls
/// have no more time.
#[derive(Clone, Copy, Debug)]
pub(super) struct EndsItself;

/// The bytes of an answer that is large, in the extensions of its response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Large(pub(super) usize);
