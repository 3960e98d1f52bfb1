//! Waits until replicas have the state behind a response: a barrier write, then WAIT, on the
//! connection that ran the scripts.

mod replicas;

use super::commands::{self, query_each};
use super::keys;
use redis::aio::MultiplexedConnection;
use redis::{Pipeline, RedisError, RedisResult, Script, Value};
pub(super) use replicas::Replicas;
use std::sync::LazyLock;
use std::time::Duration;

pub(super) const BARRIER_SOURCE: &str = include_str!("../../lua/replication/barrier.lua");
pub(super) static BARRIER: LazyLock<Script> = LazyLock::new(|| Script::new(BARRIER_SOURCE));

/// The error code of a call that ran but was not acknowledged by enough replicas.
pub(super) const NOT_REPLICATED: &str = "NOTREPLICATED";
/// WAIT gets this fraction of the store timeout, because a call can queue behind another WAIT.
const TIMEOUT_DIVISOR: u32 = 4;

/// The required replica acknowledgements.
#[derive(Clone, Copy)]
pub(crate) struct Acks {
    replicas: u8,
    timeout: Duration,
}

impl Acks {
    /// Returns `None` if no acknowledgement is required.
    pub(crate) fn new(replicas: u8, store_timeout: Duration) -> Option<Self> {
        let timeout = store_timeout / TIMEOUT_DIVISOR;
        (replicas > 0).then_some(Self { replicas, timeout })
    }

    /// Appends the barrier, in the slot of `key`, and WAIT.
    pub(super) fn append(self, pipeline: &mut Pipeline, key: &str) {
        let barrier = pipeline.cmd("EVALSHA").arg(BARRIER.get_hash());
        barrier.arg(1).arg(keys::unused(key));
        // Zero would wait forever.
        let millis = self.timeout.as_millis().max(1);
        pipeline.cmd("WAIT").arg(self.replicas).arg(millis);
    }

    /// Checks the replies to the commands of `append`.
    pub(super) fn check(self, [barrier, wait]: [RedisResult<Value>; 2]) -> RedisResult<()> {
        barrier?;
        let required = self.replicas;
        match commands::parse::<u64>(wait) {
            Ok(count) if count >= u64::from(required) => Ok(()),
            Ok(count) => Err(not_replicated(format_args!(
                "{count} replicas acknowledged within {:?}, but redis-replica-acks is {required}",
                self.timeout
            ))),
            Err(error) => Err(not_replicated(format_args!(
                "redis-replica-acks requires WAIT, which failed: {error}"
            ))),
        }
    }

    /// Like `check`, if the operator has not set a number. Returns whether nothing is missing.
    pub(super) fn check_default(
        self,
        [barrier, wait]: [RedisResult<Value>; 2],
        replicas: &Replicas,
    ) -> bool {
        let count = match commands::parse::<u64>(wait) {
            Ok(count) if count >= u64::from(self.replicas) => return barrier.is_ok(),
            Ok(count) => u8::try_from(count).unwrap_or(0),
            Err(error) if matches!(error.code(), Some("NOPERM" | "ERR")) => {
                replicas.record_refusal(&error);
                return true;
            }
            Err(_) => 0,
        };
        replicas.record_miss(count);
        false
    }

    /// Confirms everything that the connection has seen so far, in a round trip of its own.
    pub(crate) async fn confirm(
        self,
        connection: &mut MultiplexedConnection,
        key: &str,
    ) -> RedisResult<()> {
        let mut pipeline = redis::pipe();
        pipeline.load_script(&BARRIER);
        self.append(&mut pipeline, key);
        let [_, barrier, wait] = query_each(connection, &pipeline).await?;
        self.check([barrier, wait])
    }
}

pub(super) fn not_replicated(cause: impl std::fmt::Display) -> RedisError {
    commands::server_error(&format!("{NOT_REPLICATED} {cause}"))
}
