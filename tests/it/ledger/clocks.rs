//! The clocks of Redis and PostgreSQL are independent.

use super::common::*;
use crate::support::ledger::TimedLedger;
use crate::support::requests::proto_duration;

const HOUR_SECONDS: f64 = 3600.0;

struct Clocks {
    ledger: TimedLedger,
    offsets: [f64; 2],
}

impl Clocks {
    /// The offsets of Redis and PostgreSQL are in seconds.
    async fn start(offsets: [f64; 2]) -> (Self, Fixture) {
        let stores = Stores::start(Backend::Redis).await;
        let ledger = TimedLedger::start().await;
        let settings = on_ledger(&ledger.url);
        let mut clocks = Self { ledger, offsets };
        clocks.jump(&stores, [0.0; 2]);
        (clocks, Fixture::on(stores, settings).await)
    }

    fn jump(&mut self, stores: &Stores, by: [f64; 2]) {
        self.offsets = [0, 1].map(|clock| self.offsets[clock] + by[clock]);
        stores.redis.set_clock_offset(self.offsets[0]);
        self.ledger.set_clock_offset(self.offsets[1]);
    }

    fn advance(&mut self, stores: &Stores, time: Duration) {
        self.jump(stores, [time.as_secs_f64(); 2]);
    }
}

async fn complete_for(f: &Fixture, key: &str, name: &str, retention: Duration) {
    let mut request = complete(key, name, b"done");
    request.retention = proto_duration(retention);
    f.call(request).await.expect_completed(retention);
}

/// The outcomes of a duplicate with and without a cache entry.
async fn duplicates(f: &Fixture) -> [Outcome; 2] {
    let cached = f.call(claim("k", "duplicate")).await;
    flush(&f.redis).await;
    [cached, f.call(claim("k", "duplicate")).await]
}

cases! { constant_skew:
    redis_ahead([HOUR_SECONDS, 0.0]),
    redis_behind([0.0, HOUR_SECONDS]),
}

async fn constant_skew(offsets: [f64; 2]) {
    let (mut clocks, f) = Clocks::start(offsets).await;
    f.call(claim("k", "a")).await.expect_grant(FIRST);
    clocks.advance(&f, LEASE / 2);
    f.call(renew_claim("k", "a")).await.renewed();
    clocks.advance(&f, LEASE * 2 / 3);
    for duplicate in duplicates(&f).await {
        duplicate.expect_in_flight(1, "holder a", LEASE / 3);
    }

    clocks.advance(&f, LEASE / 2);
    f.call(claim("k", "b")).await.expect_grant(TAKEOVER);
    complete_for(&f, "k", "b", HOUR).await;
    clocks.advance(&f, HOUR - MINUTE);
    for duplicate in duplicates(&f).await {
        duplicate.expect_replay(Some(&response(b"done")), 2, MINUTE);
    }
    clocks.advance(&f, MINUTE + SECOND);
    f.call(claim("k", "c")).await.expect_grant(FIRST);
}

// Redis reports the retention by its own clock, but never more than the ledger does.
cases! { redis_clock_jumps:
    forward(HOUR_SECONDS, HOUR),
    backward(-HOUR_SECONDS, 2 * HOUR),
}

async fn redis_clock_jumps(jump: f64, reported: Duration) {
    let (mut clocks, f) = Clocks::start([0.0; 2]).await;
    for key in ["silent", "late", "done"] {
        f.call(claim(key, "a")).await.expect_grant(FIRST);
    }
    complete_for(&f, "done", "a", 2 * HOUR).await;

    clocks.jump(&f, [jump, 0.0]);
    for key in ["silent", "late"] {
        let duplicate = f.call(claim(key, "b")).await;
        duplicate.expect_in_flight(1, "holder a", LEASE);
    }
    f.complete_done("late").await;
    let replay = f.call(claim("done", "b")).await;
    replay.expect_replay(Some(&response(b"done")), 1, reported);

    clocks.advance(&f, MINUTE);
    f.call(claim("silent", "b")).await.expect_grant(TAKEOVER);
    clocks.advance(&f, 2 * HOUR - 2 * MINUTE);
    let replay = f.call(claim("done", "b")).await;
    replay.expect_replay(Some(&response(b"done")), 1, MINUTE);
    clocks.advance(&f, MINUTE + SECOND);
    f.call(claim("done", "b")).await.expect_grant(FIRST);
}

cases! { ledger_clock_jumps:
    forward(HOUR_SECONDS),
    backward(-HOUR_SECONDS),
}

async fn ledger_clock_jumps(jump: f64) {
    let (mut clocks, f) = Clocks::start([0.0; 2]).await;
    let before = f.call(claim("k", "a")).await.expect_grant(FIRST);
    clocks.jump(&f, [0.0, jump]);
    // The cache measures the lease by its own clock.
    let duplicate = f.call(claim("k", "b")).await;
    duplicate.expect_in_flight(1, "holder a", LEASE);
    f.complete_done("k").await;
    for duplicate in duplicates(&f).await {
        duplicate.expect_replay(Some(&response(b"done")), 1, RETENTION);
    }
    let after = f.call(claim("other", "a")).await.expect_grant(FIRST);
    assert!(after.fencing_token > before.fencing_token);
}
