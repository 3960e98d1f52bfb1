//! A counter in Redis that one instance increments after each batch of writes.
//!
//! Redis persists and replicates its writes in order. So if the counter still has the value that
//! followed a write, Redis has that write too. No other instance changes the counter, and this one
//! reads it on each new primary before it continues.

use crate::store::commands::{self, is_out_of_memory, is_redirect};
use crate::store::connector::MultiplexedConnection;
use crate::store::topology::server::Server;
use redis::{AsyncCommands as _, Pipeline, RedisResult, Script, Value};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, Weak};
use std::time::Instant;

pub(in crate::store) const SOURCE: &str = include_str!("../../../lua/replication/sequence.lua");
pub(in crate::store) static SCRIPT: LazyLock<Script> = LazyLock::new(|| Script::new(SOURCE));

/// A week. The key is renewed halfway through.
const TTL_MS: i64 = 7 * 24 * 3600 * 1000;
/// The counter skips this much on a new primary, past the increments whose replies never arrived.
/// A replica of the previous primary then cannot show a value that was reported from this one.
const GAP: u64 = 1 << 24;

/// The kinds of data that a write changed, or that Redis lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::store) struct Data {
    pub(in crate::store) claims: bool,
    pub(in crate::store) locks: bool,
}

impl Data {
    pub(in crate::store) const CLAIMS: Self = Self {
        claims: true,
        locks: false,
    };
    pub(in crate::store) const LOCKS: Self = Self {
        claims: false,
        locks: true,
    };

    pub(super) fn or(self, other: Self) -> Self {
        Self {
            claims: self.claims || other.claims,
            locks: self.locks || other.locks,
        }
    }
}

pub(super) struct Sequence {
    pub(super) key: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Rises whenever the counter must be read again. Replies from earlier rounds prove nothing.
    round: u64,
    /// Where the counter was last set.
    server: Weak<Server>,
    expires_ms: i64,
    highest: u64,
    /// The values that followed the last writes that a client was told of.
    claims: u64,
    locks: u64,
    /// The value that an increment found, if that was too low.
    setback: Option<u64>,
    /// Whether Redis has refused an increment for lack of memory. Only the slower script gets past that.
    needs_script: bool,
}

impl State {
    fn is_on(&self, server: &Arc<Server>) -> bool {
        self.server.as_ptr() == Arc::as_ptr(server)
    }
}

/// The counter as a check found it.
pub(super) struct Reading {
    value: u64,
    /// Whether Redis had returned a higher value before.
    is_behind: bool,
}

impl Sequence {
    pub(super) fn new(key: String) -> Arc<Self> {
        let state = Mutex::default();
        Arc::new(Self { key, state })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("mutex poisoned")
    }

    pub(super) async fn read(
        &self,
        connection: &mut MultiplexedConnection,
        server: &Arc<Server>,
    ) -> RedisResult<Reading> {
        let (highest, has_setback) = {
            let mut state = self.state();
            // A previous primary may still reply.
            state.round += u64::from(!state.is_on(server));
            (state.highest, state.setback.is_some())
        };
        let value: Option<u64> = connection.zscore(&self.key, "").await?;
        if value.is_none() && highest > 0 {
            // The estimate of the clock may have missed a jump.
            let time = redis::cmd("TIME").query_async(connection).await?;
            self.forget_if_expired(commands::parse_time(time)? / 1000);
        }
        let value = value.unwrap_or(0);
        let is_behind = has_setback || value < highest;
        Ok(Reading { value, is_behind })
    }

    /// Returns what Redis has lost since the last call.
    pub(super) fn lost(&self, reading: &Reading) -> Data {
        if !reading.is_behind {
            return Data::default();
        }
        let mut state = self.state();
        let value = reading.value.min(state.setback.take().unwrap_or(u64::MAX));
        let lost = Data {
            claims: value < state.claims,
            locks: value < state.locks,
        };
        (state.claims, state.locks) = (state.claims.min(value), state.locks.min(value));
        state.round += 1;
        lost
    }

    /// Forgets the reported writes, because their loss needs no further report.
    pub(super) fn forget(&self) {
        let mut state = self.state();
        (state.claims, state.locks) = (0, 0);
        state.round += 1;
    }

    /// A key that has expired, as after a long pause of this process, shows no loss.
    fn forget_if_expired(&self, now_ms: i64) {
        if now_ms >= self.state().expires_ms {
            self.forget();
        }
    }

    pub(super) fn reported(&self) -> Data {
        let state = self.state();
        Data {
            claims: state.claims > 0,
            locks: state.locks > 0,
        }
    }

    pub(super) fn needs_restart(&self, reading: &Reading, server: &Arc<Server>) -> bool {
        let (state, now_ms) = (self.state(), server.clock.not_after(Instant::now()) / 1000);
        reading.is_behind || !state.is_on(server) || now_ms > state.expires_ms - TTL_MS / 2
    }

    /// Creates the counter or raises it past every earlier value, and renews its key. Its new value
    /// also stands for the `inherited` data.
    pub(super) async fn restart(
        &self,
        connection: &mut MultiplexedConnection,
        server: &Arc<Server>,
        inherited: Data,
    ) -> RedisResult<()> {
        let value = self.state().highest + GAP;
        let mut call = SCRIPT.key(&self.key);
        let now_ms: i64 = call.arg(value).arg(TTL_MS).invoke_async(connection).await?;
        // An increment may have found it gone since the reading.
        self.forget_if_expired(now_ms);
        let mut state = self.state();
        (state.server, state.expires_ms) = (Arc::downgrade(server), now_ms + TTL_MS);
        state.highest = state.highest.max(value);
        raise(&mut state, value, inherited);
        Ok(())
    }

    pub(super) fn round(self: &Arc<Self>) -> Round {
        let (sequence, number) = (self.clone(), self.state().round);
        Round { sequence, number }
    }
}

fn raise(state: &mut State, value: u64, data: Data) {
    if data.claims {
        state.claims = state.claims.max(value);
    }
    if data.locks {
        state.locks = state.locks.max(value);
    }
}

/// A sequence between one check and the next sign that it needs another.
#[derive(Clone)]
pub(in crate::store) struct Round {
    sequence: Arc<Sequence>,
    number: u64,
}

impl Round {
    fn state(&self) -> Option<MutexGuard<'_, State>> {
        let state = self.sequence.state();
        (state.round == self.number && state.setback.is_none()).then_some(state)
    }

    /// The highest value so far, or `None` if the round has ended.
    pub(in crate::store) fn position(&self) -> Option<Position> {
        let (round, value) = (self.clone(), self.state()?.highest);
        Some(Position { round, value })
    }
}

/// A value that the counter has had.
#[derive(Clone)]
pub(in crate::store) struct Position {
    round: Round,
    value: u64,
}

impl Position {
    /// Appends an increment.
    pub(in crate::store) fn append(&self, pipeline: &mut Pipeline) {
        let sequence = &self.round.sequence;
        if sequence.state().needs_script {
            let script = pipeline.cmd("EVALSHA").arg(SCRIPT.get_hash());
            script.arg(1).arg(&sequence.key);
        } else {
            let increment = ["XX", "INCR", "1", ""];
            pipeline.cmd("ZADD").arg(&sequence.key).arg(&increment);
        }
    }

    /// Takes the reply to that increment. Returns `None` if the batch's writes must be retried.
    pub(in crate::store) fn advance(self, reply: RedisResult<Value>) -> RedisResult<Option<Self>> {
        let Some(mut state) = self.round.state() else {
            return Ok(None);
        };
        let value = match commands::parse::<Option<u64>>(reply) {
            Ok(Some(value)) if value > self.value => value,
            Ok(value) => {
                state.setback = Some(value.unwrap_or(0).saturating_sub(1));
                state.round += 1;
                return Ok(None);
            }
            Err(error) if is_out_of_memory(&error) => {
                state.needs_script = true;
                return Ok(None);
            }
            Err(error) => {
                state.round += u64::from(is_redirect(&error));
                return Err(error);
            }
        };
        state.highest = state.highest.max(value);
        drop(state);
        Ok(Some(Self { value, ..self }))
    }

    /// Records that a client is about to be told of a write before this position. Returns `false`
    /// if it must not be, because a check since has not covered the write.
    pub(in crate::store) fn report(&self, data: Data) -> bool {
        let state = self.round.state();
        state
            .map(|mut state| raise(&mut state, self.value, data))
            .is_some()
    }
}
