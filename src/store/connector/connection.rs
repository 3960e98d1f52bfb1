//! A Redis connection that closes when its last clone is dropped.

use redis::aio::ConnectionLike;
use redis::{Cmd, Pipeline, RedisFuture, Value};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;

/// The driver's connection, and the task that runs it if the stream is ours.
///
/// The driver stops only tasks that it spawned itself. Any other task would keep its socket open
/// for as long as a request is unanswered.
#[derive(Clone, Debug)]
pub(crate) struct MultiplexedConnection {
    pub(super) inner: redis::aio::MultiplexedConnection,
    pub(super) _task: Option<Arc<AbortOnDropHandle<()>>>,
}

impl Deref for MultiplexedConnection {
    type Target = redis::aio::MultiplexedConnection;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl DerefMut for MultiplexedConnection {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner
    }
}

impl ConnectionLike for MultiplexedConnection {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        self.inner.req_packed_command(command)
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        self.inner.req_packed_commands(pipeline, offset, count)
    }

    fn get_db(&self) -> i64 {
        self.inner.get_db()
    }
}
