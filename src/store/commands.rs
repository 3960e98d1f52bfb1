//! Helpers for plain Redis commands and their errors.

use redis::aio::MultiplexedConnection;
use redis::{ErrorKind, FromRedisValue, Pipeline, RedisError, RedisResult, Value};
use std::collections::HashMap;
use std::time::Duration;

/// Sends a pipeline and returns each command's own result.
pub(super) async fn query_all(
    connection: &mut MultiplexedConnection,
    pipeline: &Pipeline,
) -> RedisResult<Vec<RedisResult<Value>>> {
    let replies = connection.send_packed_commands(pipeline, 0, pipeline.len());
    let results = replies.await?.into_iter().map(|reply| match reply {
        Value::ServerError(error) => Err(error.into()),
        reply => Ok(reply),
    });
    Ok(results.collect())
}

/// Like `query_all`, for a fixed number of commands.
pub(super) async fn query_each<const N: usize>(
    connection: &mut MultiplexedConnection,
    pipeline: &Pipeline,
) -> RedisResult<[RedisResult<Value>; N]> {
    let results = query_all(connection, pipeline).await?;
    results.try_into().map_err(|_| unexpected_reply())
}

pub(crate) async fn within<T>(
    timeout: Duration,
    request: impl Future<Output = RedisResult<T>>,
) -> RedisResult<T> {
    let response = tokio::time::timeout(timeout, request).await;
    response.unwrap_or_else(|_| Err(timeout_error()))
}

pub(super) fn parse<T: FromRedisValue>(reply: RedisResult<Value>) -> RedisResult<T> {
    Ok(redis::from_redis_value(reply?)?)
}

/// Converts the reply of TIME to microseconds.
pub(super) fn parse_time(reply: Value) -> RedisResult<i64> {
    let (seconds, micros): (i64, i64) = parse(Ok(reply))?;
    Ok(seconds * 1_000_000 + micros)
}

/// Finds a field in the reply of INFO or CLUSTER INFO.
pub(super) fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// The configuration epochs in the reply of CLUSTER NODES, by node ID.
pub(super) fn cluster_epochs(nodes: &str) -> HashMap<String, u64> {
    let epochs = nodes.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        Some((fields.next()?.to_owned(), fields.nth(5)?.parse().ok()?))
    });
    epochs.collect()
}

/// The reply of HELLO, which unlike INFO and ROLE is open to every user.
pub(crate) struct Hello(pub(crate) HashMap<String, String>);

impl Hello {
    /// Some proxies reject HELLO. All properties are then unknown, and all checks pass.
    pub(crate) fn from_reply(reply: RedisResult<Value>) -> Self {
        let properties: HashMap<String, Value> = parse(reply).unwrap_or_default();
        let text = |(name, value)| Some((name, parse(Ok(value)).ok()?));
        Self(properties.into_iter().filter_map(text).collect())
    }

    pub(crate) fn get(&self, property: &str) -> Option<&str> {
        self.0.get(property).map(String::as_str)
    }

    pub(super) fn require_primary(&self) -> RedisResult<()> {
        match self.get("role") {
            Some("replica" | "slave") => Err(server_error(
                "READONLY the server is a replica, not a primary",
            )),
            _ => Ok(()),
        }
    }

    /// Fails with the right URL scheme if the server runs in another mode.
    pub(crate) fn require_mode(&self, expected: &str) -> RedisResult<()> {
        let mode = self.get("mode").filter(|mode| *mode != expected);
        let (kind, form) = match mode {
            Some("sentinel") => ("a Sentinel", "redis+sentinel://HOST:PORT/NAME"),
            Some("cluster") => ("a cluster node", "redis+cluster://HOST:PORT"),
            Some("standalone") => ("standalone", "redis://HOST:PORT"),
            _ => return Ok(()),
        };
        Err(error(format!(
            "the server is {kind}; use a redis-url of the form {form}"
        )))
    }
}

/// An error that makes a connection unusable.
pub(super) fn error(message: impl Into<String>) -> RedisError {
    std::io::Error::other(message.into()).into()
}

/// The error that Redis would have returned with this text, whose first word is the error code.
pub(super) fn server_error(text: &str) -> RedisError {
    match redis::parse_redis_value(format!("-{text}\r\n").as_bytes()) {
        Ok(Value::ServerError(error)) => error.into(),
        Ok(_) => unexpected_reply(),
        Err(error) => error,
    }
}

/// Whether a cluster node refused a command because its slot has moved or is moving.
pub(super) fn is_redirect(error: &RedisError) -> bool {
    matches!(error.code(), Some("MOVED" | "ASK" | "TRYAGAIN"))
}

pub(super) fn is_out_of_memory(error: &RedisError) -> bool {
    error.code() == Some("OOM")
}

pub(super) fn unexpected_reply() -> RedisError {
    RedisError::from((ErrorKind::UnexpectedReturnType, "unexpected script reply"))
}

pub(super) fn timeout_error() -> RedisError {
    RedisError::from((ErrorKind::Io, "timed out waiting for a response"))
}
