//! Redis as the ledger's cache: which replies it may serve, and that an older row never replaces a newer one.

use super::*;
use crate::support::stream::Notifications;

const LEDGER: i64 = (1 << 53) - 1;
/// The ledger's clock is far from that of Redis.
const LEDGER_NOW: i64 = 1_000_000_000_000;
const EPOCH: i64 = 3;

/// A ledger row, as the server passes it to `mirror_claim`.
#[derive(Clone, Debug, Default)]
struct Row {
    ledger: i64,
    /// Microseconds since the row was read.
    age: i64,
    version: i64,
    epoch: i64,
    /// 0 absent, 1 in flight, 2 completed, 4 abandoned.
    state: i64,
    token: &'static str,
    is_strict: bool,
    /// An undo would restore TAKE_OVER.
    was_lax: bool,
    /// 0 without a response, 1 with it, 2 with one that was not read.
    has_response: i64,
    response: &'static str,
    response_left: i64,
    digest: &'static str,
    /// Token, reason and class.
    spent: &'static [(&'static str, &'static str, i64)],
    /// The instance that has a waiter.
    waiter: &'static str,
    stream: &'static str,
    ttl: Option<i64>,
}

/// Held by token `a` for one minute.
fn in_flight(version: i64) -> Row {
    Row {
        ledger: LEDGER,
        version,
        epoch: EPOCH,
        state: 1,
        token: "a",
        ..Row::default()
    }
}

fn completed(version: i64, response: &'static str) -> Row {
    Row {
        state: 2,
        has_response: 1,
        response,
        response_left: HOUR_US,
        digest: response,
        ..in_flight(version)
    }
}

impl Row {
    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn call(&self, now: i64) -> Call {
        let mut call = call! {
            "mirror_claim",
            waiting_instance: self.waiter,
            renewing_stream: self.stream,
            renewal_requested_at: 5,
            read_at: now - self.age,
            version: self.version,
            epoch: self.epoch,
            state: self.state,
            token: self.token,
            fencing_token: 41,
            last_fencing_token: 41,
            attempt: 1,
            policy: 1 + u8::from(self.is_strict),
            lease_ms: 60_000,
            retention_ms: HOUR_MS,
            lease_left: MINUTE_US,
            claimed_ago: 1_000_000,
            renewed_ago: 0,
            ended_ago: if self.state == 2 { "0" } else { "" },
            expires_in: HOUR_US,
            receipts_left: HOUR_US,
            fingerprint: "print",
            operation: "operation",
            holder: "holder",
            taken_over: 0,
            checkpoint: "checkpoint",
            checkpoint_sequence: 0,
            was_lax: u8::from(self.was_lax),
            abandon_reason: "",
            origin: "trace",
            digest: self.digest,
            has_response: self.has_response,
            response: self.response,
            response_left: self.response_left,
            response_status: 201,
            response_body_bytes: 6,
            ledger_now: LEDGER_NOW,
            ledger_id: self.ledger,
        };
        for (token, reason, class) in self.spent {
            let entry =
                call!("", token: token, reason: reason, left: MINUTE_US, class: class, digest: "");
            call.arguments.extend(entry.arguments);
        }
        call.arguments.extend(self.ttl.map(|ttl| ttl.to_string()));
        call
    }
}

async fn mirror(s: &mut Runner, row: Row, reply: &str) {
    let now = s.now().await;
    s.check(row.call(now), reply).await;
}

async fn cache(s: &mut Runner, row: Row) {
    mirror(s, row, "mirrored").await;
}

fn peek(token: &str) -> Call {
    call!("peek_claim", token, 1, "", EPOCH, LEDGER, "print")
}

/// A peek after some key was forgotten.
fn peek_in_next_epoch() -> Call {
    peek("b").argv(7, EPOCH + 1)
}

#[tokio::test]
async fn peek_replies() {
    let mut s = Runner::start().await;
    s.check(peek("b"), "ask").await;
    // Timestamps are the ledger's.
    cache(&mut s, in_flight(7)).await;
    let reply = format!("in_flight _ _ {} ..", LEDGER_NOW - 1_000_000);
    s.check(peek("b"), &reply).await;
    cache(&mut s, completed(8, "result")).await;
    let reply = format!("replay 1 result {LEDGER_NOW} ..");
    s.check(peek("b"), &reply).await;
    s.check_late(peek("b")).await;
    s.scripts.redis.redis.run("FLUSHALL").await;
    s.grant(claim("a")).await;
    s.check(peek("b"), "unledgered").await;
    s.scripts.assert_header_was_seen("peek_claim");
}

#[tokio::test]
async fn possible_change_is_a_cache_miss() {
    let mut s = Runner::start().await;
    let spent = |row: &mut Row| row.spent = &[("spent", "RELEASED", 0)];
    let (strict, other_request) = (peek("b").argv(5, 2), peek("b").argv(9, "other"));
    cache(&mut s, in_flight(7).with(spent)).await;
    for miss in [
        peek("a"),
        peek("spent"),
        other_request.clone(),
        strict.clone(),
        peek_in_next_epoch(),
    ] {
        s.check(miss, "ask").await;
    }
    // Any stored form of the fingerprint matches.
    let mut either = other_request.clone();
    either.arguments.push("print".to_owned());
    s.check(either, "in_flight ..").await;
    s.advance(61);
    s.check(peek("b"), "ask 1 trace holder").await;

    let tightened = in_flight(8).with(|row| (row.is_strict, row.was_lax) = (true, true));
    cache(&mut s, tightened).await;
    s.check(strict, "ask").await;

    cache(&mut s, completed(9, "result").with(spent)).await;
    for token in ["a", "b", "spent"] {
        s.check(peek(token), "replay ..").await;
    }
    s.check(other_request, "ask").await;
    s.advance(3601);
    s.check(peek("b"), "ask").await;
}

#[tokio::test]
async fn missing_response_is_a_cache_miss() {
    let mut s = Runner::start().await;
    let separate = completed(7, "result").with(|row| row.response_left = MINUTE_US);
    cache(&mut s, separate).await;
    s.check(peek("b"), "replay 1 result ..").await;
    assert!(s.evict("{k}:r").await);
    s.check(peek("b"), "ask").await;
    s.advance(61);
    s.check(peek("b"), "replay 0 '' ..").await;

    // A row without its response keeps a cached one only if the digest is equal.
    let unread = |row: &mut Row| (row.has_response, row.response) = (2, "");
    for (row, reply) in [
        (completed(8, "second").with(unread), "ask"),
        (completed(9, "second"), "replay 1 second .."),
        (completed(10, "second").with(unread), "replay 1 second .."),
        (completed(11, "third").with(unread), "ask"),
    ] {
        cache(&mut s, row).await;
        s.check(peek("b"), reply).await;
    }
}

#[tokio::test]
async fn older_row_changes_nothing() {
    let mut s = Runner::start().await;
    cache(&mut s, completed(8, "result")).await;
    let now = s.now().await;
    for version in [1, 7, 8] {
        s.check_read_only(in_flight(version).call(now), "older")
            .await;
    }
    s.check_late(in_flight(9).call(now)).await;
    let foreign = in_flight(7).with(|row| row.ledger = 1);
    s.check_read_only(foreign.call(now), "foreign").await;
    s.scripts.assert_header_was_seen("mirror_claim");

    // The same version applies again in a later epoch.
    s.check(peek_in_next_epoch(), "ask").await;
    cache(&mut s, completed(8, "result").with(|row| row.epoch += 1)).await;
    s.check(peek_in_next_epoch(), "replay ..").await;
}

#[tokio::test]
async fn unimported_completion_is_kept() {
    let mut s = Runner::start().await;
    s.grant(claim("z")).await;
    s.check(complete("z", "done"), "completed _").await;
    mirror(&mut s, in_flight(7), "older").await;
    s.check(peek("b"), "unledgered").await;
    let forget = |row: &mut Row| (row.state, row.spent) = (0, &[("!forgotten", "FORCED", 2)]);
    cache(&mut s, in_flight(8).with(forget)).await;
    s.check(peek("b"), "ask").await;

    // An unimported claim in flight is replaced.
    s.key = "in flight";
    s.grant(claim("z")).await;
    cache(&mut s, in_flight(1)).await;
}

#[tokio::test]
async fn delay_does_not_extend_lease() {
    let mut s = Runner::start().await;
    s.freeze();
    cache(&mut s, in_flight(7).with(|row| row.age = 61_000_000)).await;
    s.check(peek("b"), "ask 1 trace holder").await;
    cache(&mut s, in_flight(8).with(|row| row.age = 59_000_000)).await;
    let reply = s.check(peek("b"), "in_flight _ _ _ _ _ 8").await;
    assert!(number(&reply, 0) - reply.now <= 1_000_000, "{reply:?}");
}

#[tokio::test]
async fn changes_notify_streams_and_waiters() {
    let mut s = Runner::start().await;
    let mut notices = Notifications::by("s", &s.scripts).await;
    let on = |stream| move |row: &mut Row| row.stream = stream;
    let takeover = |row: &mut Row| {
        row.token = "b";
        row.spent = &[("a", "TAKEN_OVER", 1), ("w", "RELEASED", 0)];
    };
    let end =
        |state, spent| move |row: &mut Row| (row.state, row.token, row.spent) = (state, "", spent);
    let forget = end(0, &[("a", "FORCED", 1)]);
    let abandon = end(4, &[("a", "RELEASED", 1)]);
    for (row, expected) in [
        (
            in_flight(7).with(on("s.1")).with(|row| row.waiter = "s"),
            &[][..],
        ),
        // A unary renewal keeps the stream and the waiters.
        (in_flight(8), &[]),
        (
            in_flight(9).with(takeover),
            &["lost 1 {k} a TAKEN_OVER", "spent {k} w"],
        ),
        (completed(10, "result").with(takeover), &["ended {k}"]),
        (in_flight(11).with(on("s.2")), &[]),
        (in_flight(12).with(forget), &["lost 2 {k} a FORCED"]),
        (in_flight(13).with(on("s.3")), &[]),
        (in_flight(14).with(abandon), &[]),
    ] {
        cache(&mut s, row.clone()).await;
        let mut received = notices.take_new().await;
        received.sort();
        assert_eq!(received, expected, "{row:?}");
    }
}

#[tokio::test]
async fn older_renewal_still_attaches_stream() {
    let mut s = Runner::start().await;
    cache(&mut s, in_flight(8)).await;
    mirror(&mut s, in_flight(7).with(|row| row.stream = "s.1"), "older").await;
    s.check(call!("look_at_claim", "a", "s.1"), "kept _").await;
}

#[tokio::test]
async fn export_replies() {
    let mut s = Runner::start().await;
    let export = |lost_before: i64| call!("export_claim", lost_before);
    s.check(export(7), "nothing").await;
    s.grant(claim("a")).await;
    s.run(complete("a", "result")).await;
    let record = s.check(export(7), "record ..").await;
    assert!(record.fields[0].starts_with("[2, a, "), "{record:?}");
    assert!(record.fields[2].ends_with("201, 6, result]"), "{record:?}");
    s.check_late(export(7)).await;
    s.scripts.assert_header_was_seen("export_claim");

    // A cache entry is exported only if the ledger may have lost its version.
    cache(&mut s, completed(7, "result")).await;
    s.check(export(7), "nothing").await;
    let record = s.check(export(8), "record ..").await;
    assert!(record.fields[0].ends_with(", 7]"), "{record:?}");
}

#[tokio::test]
async fn instance_without_ledger_is_refused() {
    let mut s = Runner::start().await;
    for row in [in_flight(7), completed(8, "result")] {
        cache(&mut s, row).await;
        let before = s.redis.dump().await;
        for Call { script, arguments } in [
            claim("b"),
            renew("a"),
            complete("a", "result"),
            abandon("a", "NONE"),
            undo("a"),
            end("s.1", "a"),
            resolve(41, "forget"),
        ] {
            let error = s.scripts.error_of(script, "k", &arguments).await;
            assert!(error.contains("LEDGERED"), "{script}: {error}");
        }
        assert_eq!(s.redis.dump().await, before);
    }
}

#[tokio::test]
async fn other_ledgers_entry_is_never_served() {
    let mut s = Runner::start().await;
    for (key, ledger, reply) in [("unknown", 0, "mirrored"), ("other", LEDGER - 2, "foreign")] {
        s.key = key;
        cache(
            &mut s,
            completed(8, "theirs").with(|row| row.ledger = ledger),
        )
        .await;
        s.check(peek("b"), "ask").await;
        mirror(&mut s, completed(8, "ours"), reply).await;
        s.check(peek("b"), "replay 1 ours ..").await;
    }
}

#[tokio::test]
async fn ttl_caps_every_key() {
    let mut s = Runner::start().await;
    let capped = |row: Row| row.with(|row| row.ttl = Some(2 * MINUTE_US));
    let minutes_left = async |s: &Runner| {
        let ttls = s.scripts.redis.redis.for_all_keys::<i64>(&["TTL"]).await;
        Vec::from_iter(ttls.values().map(|seconds| (seconds + 30) / 60))
    };
    // A row that is older than the cap may have been superseded.
    let slow = capped(completed(6, "stale")).with(|row| row.age = 2 * MINUTE_US);
    mirror(&mut s, slow, "older").await;
    s.check(peek("b"), "ask").await;
    // The cap starts when the lease ends, and survives a waiter's write.
    cache(&mut s, capped(in_flight(7))).await;
    s.check(peek("b").argv(6, "waiter"), "in_flight ..").await;
    assert_eq!(minutes_left(&s).await, [3]);
    let apart = |version| completed(version, "result").with(|row| row.response_left /= 2);
    for (row, expected) in [
        (capped(apart(8)), [2, 2]),
        (apart(9), [60, 30]),
        (capped(apart(10)).with(|row| row.has_response = 2), [2, 2]),
    ] {
        cache(&mut s, row).await;
        mirror(&mut s, capped(in_flight(7)), "older").await;
        assert_eq!(minutes_left(&s).await, expected);
    }
}
