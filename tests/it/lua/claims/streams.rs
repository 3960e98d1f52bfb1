//! A claim's lease belongs to the keep-alive stream that renewed it last.

use super::*;
use crate::support::stream::Notifications;

async fn attach(s: &mut Runner, stream: &str, stamp: i64, token: &str) {
    s.check(renew_on(stream, stamp, token), "renewed ..").await;
}

async fn grant_on(s: &mut Runner, stream: &str, claim: Call) -> i64 {
    let token = claim.arguments[0].clone();
    let fence = s.grant(claim).await;
    attach(s, stream, 1, &token).await;
    fence
}

fn detach(stream: &str, stamp: i64, token: &str) -> Call {
    call!("detach_claim", token, stream, stamp)
}

fn poll(stream: &str, token: &str) -> Call {
    call!("look_at_claim", token, stream)
}

#[tokio::test]
async fn poll_replies() {
    let mut s = Runner::start().await;
    s.check_read_only(poll("s.1", "a"), "lost NOT_FOUND").await;
    s.grant(claim("a")).await;
    s.check_read_only(poll("s.1", "a"), "elsewhere").await;
    attach(&mut s, "s.1", 1, "a").await;
    s.check_read_only(poll("s.2", "a"), "elsewhere").await;
    s.check_late(poll("s.1", "a")).await;
    // Neither an expired lease nor a unary renewal detaches it.
    s.advance(600);
    s.check_read_only(poll("s.1", "a"), "kept _").await;
    let kept = format!("kept {}", number(&s.run(renew("a")).await, 0));
    s.check_read_only(poll("s.1", "a"), &kept).await;

    s.advance(61);
    let fence = grant_on(&mut s, "s.1", claim("b")).await;
    s.advance(61);
    s.run(resolve(fence, "complete")).await;
    s.check_read_only(poll("s.1", "a"), "lost TAKEN_OVER").await;
    s.check_read_only(poll("s.1", "b"), "lost FORCED").await;
    s.run(resolve(fence, "forget")).await;
    for (token, ending, reply) in [
        ("c", abandon("c", "NONE"), "lost RELEASED"),
        ("d", complete("d", "done"), "lost COMPLETED"),
    ] {
        grant_on(&mut s, "s.1", claim(token)).await;
        s.run(ending).await;
        s.check_read_only(poll("s.1", token), reply).await;
    }
    s.scripts.assert_header_was_seen("look_at_claim");
}

#[tokio::test]
async fn detach_replies() {
    let mut s = Runner::start().await;
    s.check(detach("s.1", 1, "a"), "lost NOT_FOUND").await;
    let granted = s.run(claim("a")).await;
    let unchanged = format!("renewed {} {}", number(&granted, 3), number(&granted, 1));
    s.check(detach("s.1", 1, "a"), &unchanged).await;
    s.check_late(detach("s.1", 9, "a")).await;
    s.advance(61);
    s.check(detach("s.1", 2, "a"), &unchanged).await;

    let fence = s.grant(claim("b")).await;
    s.check(detach("s.1", 3, "a"), "lost TAKEN_OVER").await;
    s.run(abandon("b", "UNKNOWN")).await;
    s.check(detach("s.1", 3, "b"), "lost RELEASED").await;
    s.run(resolve(fence, "forget")).await;
    s.check(detach("s.1", 3, "b"), "lost FORCED").await;
    s.grant(claim("c")).await;
    s.run(complete("c", "done")).await;
    s.check(detach("s.1", 3, "c"), "lost COMPLETED").await;
    s.scripts.assert_header_was_seen("detach_claim");
    s.finish().await;
}

#[tokio::test]
async fn end_replies() {
    let mut s = Runner::start().await;
    s.check(end("s.1", "a"), "kept").await;
    s.grant(claim("a")).await;
    s.check(end("s.1", "a"), "kept").await;
    attach(&mut s, "s.1", 1, "a").await;
    s.check(end("s.2", "a"), "kept").await;
    s.check(end("s.1", "b"), "kept").await;
    s.check_late(end("s.1", "a")).await;
    s.check(end("s.1", "a"), "ended").await;
    s.check(end("s.1", "a"), "kept").await;

    // As after any expiry, the holder can renew it or another caller can take over.
    attach(&mut s, "s.1", 2, "a").await;
    s.check(end("s.1", "a"), "ended").await;
    grant_on(&mut s, "s.1", claim("b")).await;
    s.advance(61);
    s.check(end("s.1", "b"), "ended").await;
    attach(&mut s, "s.1", 2, "b").await;
    s.run(complete("b", "done")).await;
    s.check(end("s.1", "b"), "kept").await;
    s.scripts.assert_header_was_seen("end_claim");
    s.finish().await;
}

#[tokio::test]
async fn ended_lease_follows_policy() {
    let mut s = Runner::start().await;
    for (key, first, retention, next) in [
        ("lax", claim("a"), HOUR_MS, "claimed .."),
        (
            "strict",
            claim("a").strict(),
            MAX_RETENTION_MS,
            "uncertain ..",
        ),
    ] {
        s.key = key;
        grant_on(&mut s, "s.1", first).await;
        let now = s.run(end("s.1", "a")).await.now;
        let info = s.info().await;
        assert_eq!(info[LEASE_END], now.to_string());
        assert_eq!(info[EXPIRES_AT], (now + retention * 1000).to_string());
        s.check(claim("b"), next).await;
    }
}

#[tokio::test]
async fn latest_stamp_owns_lease() {
    let mut s = Runner::start().await;
    s.grant(claim("a")).await;
    for (stream, stamp) in [("s.1", 10), ("t.1", 20), ("s.1", 15), ("", 0)] {
        attach(&mut s, stream, stamp, "a").await;
    }
    s.run(detach("s.1", 21, "a")).await;
    s.check(end("s.1", "a"), "kept").await;
    attach(&mut s, "t.1", 19, "a").await;
    s.run(detach("t.1", 30, "a")).await;
    // This renewal was sent before the detach and arrives after it.
    attach(&mut s, "t.1", 29, "a").await;
    s.check(end("t.1", "a"), "kept").await;
    attach(&mut s, "t.1", 31, "a").await;
    s.check(end("t.1", "a"), "ended").await;
}

#[tokio::test]
async fn notified_of_takeover_and_resolution() {
    let mut s = Runner::start().await;
    let mut notices = Notifications::by("s", &s.scripts).await;
    grant_on(&mut s, "s.7", claim("a").retention(5000)).await;
    s.advance(60);
    grant_on(&mut s, "s.8", claim("b").retention(5000)).await;
    assert_eq!(notices.take_new().await, ["lost 7 {k} a TAKEN_OVER"]);
    // The holder is notified even after the record has expired.
    s.advance(66);
    let fence = grant_on(&mut s, "s.9", claim("c")).await;
    assert_eq!(notices.take_new().await, ["lost 8 {k} b TAKEN_OVER"]);
    s.advance(61);
    s.run(resolve(fence, "complete")).await;
    assert_eq!(notices.take_new().await, ["lost 9 {k} c FORCED"]);
}

#[tokio::test]
async fn not_notified_of_own_actions() {
    let mut s = Runner::start().await;
    let mut notices = Notifications::by("s", &s.scripts).await;
    for (token, effect) in [("a", "NONE"), ("b", "UNKNOWN")] {
        grant_on(&mut s, "s.1", claim(token)).await;
        s.run(abandon(token, effect)).await;
    }
    let fence = grant_on(&mut s, "s.1", claim("c")).await;
    s.run(complete("c", "done")).await;
    // A completed claim has no lease to lose.
    s.run(resolve(fence, "forget")).await;
    grant_on(&mut s, "s.1", claim("d")).await;
    s.run(detach("s.1", 2, "d")).await;
    s.advance(61);
    s.grant(claim("e")).await;
    assert_eq!(notices.take_new().await, [""; 0]);
}

#[tokio::test]
async fn old_record_format() {
    let mut s = Runner::start().await;
    s.grant(claim("a")).await;
    s.downgrade_record().await;
    s.run(detach("s.1", 1, "a")).await;
    attach(&mut s, "", 0, "a").await;
    attach(&mut s, "s.1", 2, "a").await;
    s.check(end("s.1", "a"), "ended").await;
}
