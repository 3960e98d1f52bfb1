//! Decodes script replies of the form `{now, kind, ...}`.

use claimlock_domain::failure::{Cause, Failure};
use redis::Value;
use std::time::{Duration, Instant};

/// A script reply, whose fields are consumed in order.
#[derive(Debug)]
pub(super) struct Reply {
    /// Microseconds on Redis's clock.
    pub(super) now: i64,
    /// The outcome, such as `claimed` or `lost`.
    pub(super) kind: String,
    rest: Fields,
}

impl Reply {
    pub(super) fn parse(value: Value) -> Result<Self, Failure> {
        let mut rest = Fields::of(value)?;
        Ok(Self {
            now: rest.integer()?,
            kind: rest.text()?,
            rest,
        })
    }

    /// Wraps fields in a dummy header.
    #[cfg(any(fuzzing, test))]
    pub(super) fn with(rest: Fields) -> Self {
        let (now, kind) = (0, "renewed".to_owned());
        Self { now, kind, rest }
    }

    /// Whether the kind is one with which a script reports a write.
    pub(super) fn is_write(&self) -> bool {
        matches!(
            &*self.kind,
            "claimed" | "acquired" | "renewed" | "completed" | "recorded" | "resolved" | "blocked"
        )
    }

    /// When a Redis timestamp will have been reached at the latest.
    pub(super) fn instant(&self, at: i64) -> Instant {
        Instant::now() + Duration::from_micros(micros_left(self.now, at))
    }

    /// The fields after the kind.
    pub(super) fn fields(&mut self) -> &mut Fields {
        &mut self.rest
    }

    /// Time until a Redis timestamp, rounded down to a millisecond; zero if it has passed.
    pub(super) fn left(&self, until: i64) -> Duration {
        Duration::from_millis(micros_left(self.now, until) / 1000)
    }

    /// Like `left`, but rounded up so that a retry is never early.
    pub(super) fn wait(&self, until: i64) -> Duration {
        Duration::from_millis(micros_left(self.now, until).div_ceil(1000))
    }

    /// Time since a Redis timestamp, rounded down to a millisecond.
    pub(super) fn since(&self, earlier: i64) -> Duration {
        Duration::from_millis(micros_left(earlier, self.now) / 1000)
    }

    /// Reads an integer, if the next field is one.
    pub(super) fn trailing_integer(&mut self) -> Result<Option<i64>, Failure> {
        let fields = self.fields();
        let is_next = matches!(fields.0.as_slice(), [Value::Int(_), ..]);
        is_next.then(|| fields.integer()).transpose()
    }

    /// Reads a duration in microseconds. A negative value means `None`.
    pub(super) fn duration(&mut self) -> Result<Option<Duration>, Failure> {
        let micros = self.fields().integer()?;
        Ok(u64::try_from(micros).ok().map(Duration::from_micros))
    }

    /// The error for a kind that the script's header does not document.
    pub(super) fn unexpected_kind(&self) -> Failure {
        internal_error(format!("unexpected script reply kind: {}", self.kind))
    }
}

fn micros_left(now: i64, until: i64) -> u64 {
    u64::try_from(until.saturating_sub(now)).unwrap_or(0)
}

/// A cursor over an array reply.
#[derive(Debug)]
pub(super) struct Fields(std::vec::IntoIter<Value>);

impl Fields {
    pub(super) fn of(value: Value) -> Result<Self, Failure> {
        match value {
            Value::Array(values) => Ok(Self(values.into_iter())),
            other => Err(unexpected("an array", &other)),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.len() == 0
    }

    fn next(&mut self) -> Result<Value, Failure> {
        self.0
            .next()
            .ok_or_else(|| internal_error("script reply is too short"))
    }

    pub(super) fn integer(&mut self) -> Result<i64, Failure> {
        match self.next()? {
            Value::Int(integer) => Ok(integer),
            other => Err(unexpected("an integer", &other)),
        }
    }

    pub(super) fn flag(&mut self) -> Result<bool, Failure> {
        Ok(self.integer()? == 1)
    }

    pub(super) fn bytes(&mut self) -> Result<Vec<u8>, Failure> {
        match self.next()? {
            Value::BulkString(bytes) => Ok(bytes),
            other => Err(unexpected("bytes", &other)),
        }
    }

    pub(super) fn text(&mut self) -> Result<String, Failure> {
        String::from_utf8(self.bytes()?).map_err(|_| internal_error("script reply is not UTF-8"))
    }

    pub(super) fn nested(&mut self) -> Result<Fields, Failure> {
        Fields::of(self.next()?)
    }
}

fn unexpected(wanted: &str, got: &Value) -> Failure {
    let got = match got {
        Value::Nil => "nil",
        Value::Int(_) => "an integer",
        Value::BulkString(_) => "bytes",
        Value::Array(_) => "an array",
        _ => "another type",
    };
    internal_error(format!(
        "invalid script reply: expected {wanted}, got {got}"
    ))
}

/// The error for a malformed reply.
pub(super) fn internal_error(what: impl std::fmt::Display) -> Failure {
    Failure::Defect(Cause::new(what))
}
