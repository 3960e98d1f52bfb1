//! `undo_claim.lua` rolls back a grant that was never delivered.

use super::*;

/// What an operator sees, except the fencing token, which an undo does not restore.
async fn visible(s: &mut Runner) -> Vec<String> {
    let mut info = s.info().await;
    if let Some(fence) = info.get_mut(FENCE) {
        fence.clear();
    }
    info
}

/// Grants the key, rolls the grant back, and asserts that the claim is as before.
async fn grant_and_undo(s: &mut Runner, claim: Call) -> i64 {
    let (before, token) = (visible(s).await, claim.arguments[0].clone());
    let fence = s.grant(claim).await;
    s.check(undo(&token), "undone").await;
    assert_eq!(visible(s).await, before, "{}", s.key);
    fence
}

#[tokio::test]
async fn only_granting_call_can_undo() {
    let mut s = Runner::start().await;
    s.check_read_only(undo("a"), "kept").await;
    s.grant(claim("a")).await;
    s.check_late(undo("a")).await;
    for other in [undo("a").nonce("other"), undo("a").nonce(""), undo("b")] {
        s.check_read_only(other, "kept").await;
    }
    s.check(undo("a"), "undone").await;
    s.check_read_only(undo("a"), "kept").await;
    s.grant(claim("a").nonce("later")).await;
    s.check_read_only(undo("a"), "kept").await;
    s.scripts.assert_header_was_seen("undo_claim");
    s.finish().await;
}

#[tokio::test]
async fn delivered_grant_is_kept() {
    let mut s = Runner::start().await;
    for (key, holders_call) in [
        ("retried", claim("a").nonce("other")),
        ("renewed", renew("a")),
        ("failed", abandon("a", "UNKNOWN")),
        ("abandoned", abandon("a", "NONE")),
        ("completed", complete("a", "done")),
    ] {
        s.key = key;
        s.grant(claim("a")).await;
        s.run(holders_call).await;
        s.check_read_only(undo("a"), "kept").await;
    }

    // Neither other callers nor a resent command show that the holder has the grant.
    s.key = "k";
    s.grant(claim("a")).await;
    s.check(claim("b"), "in_flight ..").await;
    s.check(renew("b"), "lost TAKEN_OVER").await;
    s.grant(claim("a")).await;
    s.check(undo("a"), "undone").await;
    s.grant(claim("b")).await;
    s.finish().await;
}

#[tokio::test]
async fn first_grant() {
    let mut s = Runner::start().await;
    s.common.highest_seen = s.now().await + HOUR_US;
    let undone = grant_and_undo(&mut s, claim("a")).await;
    s.common.highest_seen = 0;
    s.check(renew("a"), "lost NOT_FOUND").await;
    // The claim token is not spent, but the fencing token is, even ahead of the clock.
    let next = format!("claimed 0 {} 1 ..", undone + 1);
    s.check(claim("a").other_request(), &next).await;
    s.finish().await;
}

#[tokio::test]
async fn takeover_returns_to_holder() {
    let mut s = Runner::start().await;
    for (key, retry) in [("lease over", "claimed 1 .."), ("failed", "lost RELEASED")] {
        s.key = key;
        s.grant(claim("a")).await;
        s.run(checkpoint("a", "half")).await;
        s.advance(60);
        if key == "failed" {
            s.run(abandon("a", "UNKNOWN")).await;
        }
        let before = visible(&mut s).await;
        let takeover = claim("b").lease(HOUR_MS).retention(2 * HOUR_MS);
        s.grant(takeover.argv(8, "other holder")).await;
        s.check(renew("a"), "lost _").await;
        s.check(undo("b"), "undone").await;
        assert_eq!(visible(&mut s).await, before, "{key}");

        s.check(claim("a").nonce("retry"), retry).await;
        let completed = s.check(complete("a", "done"), "completed _").await;
        assert_eq!(number(&completed, 0), completed.now + HOUR_US);
    }
    s.finish().await;
}

#[tokio::test]
async fn takeover_can_be_repeated() {
    let mut s = Runner::start().await;
    s.grant(claim("a")).await;
    s.run(checkpoint("a", "half")).await;
    s.advance(60);
    let undone = grant_and_undo(&mut s, claim("b")).await;
    let mismatch = "mismatch operation print trace holder";
    s.check(claim("c").other_request(), mismatch).await;
    let takeover = s.check(claim("b"), "claimed 0 _ 2 _ 1 half ..").await;
    assert!(number(&takeover, 1) > undone);
    s.check(claim("a"), "lost TAKEN_OVER").await;
    s.finish().await;
}

#[tokio::test]
async fn grant_of_abandoned_key() {
    let mut s = Runner::start().await;
    for (key, first, next, reply) in [
        ("plain", claim("a").strict(), claim("c"), "0 ''"),
        ("kept", claim("a").strict(), claim("c"), "0 half"),
        ("taken over", claim("a"), claim("c").strict(), "1 half"),
    ] {
        s.key = key;
        if key == "taken over" {
            s.grant(claim("earlier")).await;
            s.advance(60);
        }
        s.grant(first).await;
        s.run(checkpoint("a", "half")).await;
        let keep = u8::from(key == "kept");
        s.run(abandon("a", "NONE").argv(6, keep)).await;

        let next = next.argv(8, "other holder");
        grant_and_undo(&mut s, next.clone()).await;
        s.check(claim("a"), "lost RELEASED").await;
        s.check(next, &format!("claimed 0 _ _ _ {reply} ..")).await;
    }
    s.finish().await;
}

#[tokio::test]
async fn grant_of_expired_completed_record() {
    let mut s = Runner::start().await;
    s.grant(claim("a").retention(60_000)).await;
    let now = s.run(complete("a", "done")).await.now;
    s.advance(60);
    s.grant(claim("b")).await;
    s.check(claim("a"), "lost COMPLETED").await;
    s.check(undo("b"), "undone").await;

    assert_eq!(s.info().await, [""]);
    let replay = format!("replay 0 '' {now} {} 1 trace", now + MINUTE_US);
    s.check(claim("a"), &replay).await;
    s.check(complete("a", "done"), "completed _").await;
    s.check(renew("b"), "lost NOT_FOUND").await;
    s.finish().await;
}

#[tokio::test]
async fn grant_of_expired_in_flight_record() {
    let mut s = Runner::start().await;
    s.grant(claim("a").retention(1000)).await;
    s.advance(61);
    // A stricter policy must not revive the record, and its holder is not spent.
    s.grant(claim("b")).await;
    s.check(claim("c").strict(), "in_flight ..").await;
    s.check(undo("b"), "undone").await;
    assert_eq!(s.info().await, [""]);
    s.check(renew("a"), "lost NOT_FOUND").await;
    s.check(renew("b"), "lost NOT_FOUND").await;
    s.grant(claim("a").retention(1000)).await;

    // A holder that abandoned the expired record stays spent.
    s.advance(61);
    s.check(abandon("a", "NONE"), "abandoned").await;
    grant_and_undo(&mut s, claim("b")).await;
    s.check(claim("a"), "lost RELEASED").await;
    s.finish().await;
}

#[tokio::test]
async fn spent_tokens_survive() {
    let mut s = Runner::start().await;
    s.run(abandon("before", "NONE")).await;
    s.grant(claim("a")).await;
    s.check(abandon("during", "NONE"), "lost TAKEN_OVER").await;
    s.check(undo("a"), "undone").await;
    s.check(claim("before"), "lost RELEASED").await;
    s.check(claim("during"), "lost TAKEN_OVER").await;
    s.finish().await;
}

#[tokio::test]
async fn stricter_policy_survives() {
    let mut s = Runner::start().await;
    for (key, undone, next) in [
        ("lease over", claim("b"), "uncertain .."),
        ("failed", claim("b"), "uncertain .."),
        ("abandoned", claim("b").strict(), "claimed .."),
    ] {
        s.key = key;
        s.grant(claim("a")).await;
        s.advance(60);
        if key == "failed" {
            s.run(abandon("a", "UNKNOWN")).await;
        } else if key == "abandoned" {
            s.grant(claim("a2")).await;
            s.run(abandon("a2", "NONE")).await;
        }
        let before = visible(&mut s).await;
        s.grant(undone).await;
        for _ in 0..2 {
            s.check(claim("c").strict(), "in_flight ..").await;
        }
        s.check(undo("b"), "undone").await;

        let mut after = visible(&mut s).await;
        let expiry = |info: &[String]| info[EXPIRES_AT].parse::<i64>().unwrap();
        assert!(expiry(&after) > expiry(&before), "{key}");
        assert_eq!(after[POLICY], "2", "{key}");
        for changed in [STATE, POLICY, EXPIRES_AT] {
            after[changed].clone_from(&before[changed]);
        }
        assert_eq!(after, before, "{key}");
        s.check(claim("d"), next).await;
        assert_eq!(s.info().await[POLICY], "2", "{key}");
    }
    s.finish().await;
}
