//! `claim.lua` and `complete.lua` return exactly the replies that their headers document.

use super::*;

/// Spends one token for each reason, named after it, and leaves the key abandoned.
async fn spend_tokens(s: &mut Runner) -> [&'static str; 4] {
    s.grant(claim("TAKEN_OVER")).await;
    s.advance(60);
    let fence = s.grant(claim("FORCED")).await;
    s.advance(60);
    s.check(resolve(fence, "forget"), "resolved ..").await;
    s.grant(claim("COMPLETED").retention(1000)).await;
    s.run(complete("COMPLETED", "done")).await;
    s.advance(1);
    s.grant(claim("RELEASED")).await;
    s.run(abandon("RELEASED", "NONE")).await;
    ["TAKEN_OVER", "FORCED", "COMPLETED", "RELEASED"]
}

#[tokio::test]
async fn claim_replies() {
    let mut s = Runner::start().await;
    s.freeze();
    s.check_late(claim("a")).await;
    let now = s.now().await;
    let (end, expiry) = (now + MINUTE_US, now + MINUTE_US + HOUR_US);
    let granted = format!("claimed 0 {now} 1 {end} 0 '' {expiry} {HOUR_US}");
    s.check(claim("a"), &granted).await;
    s.run(checkpoint("a", "half")).await;
    let held = format!("claimed 1 {now} 1 {end} 0 half ..");
    s.check(claim("a").lease(1), &held).await;
    let in_flight = format!("in_flight {end} 1 {now} holder trace");
    s.check(claim("b"), &in_flight).await;
    let mismatch = "mismatch operation print trace holder";
    s.check(claim("b").other_request(), mismatch).await;

    s.advance(60);
    s.check(claim("b"), "claimed 0 _ 2 _ 1 half ..").await;
    s.advance(60);
    let now = s.now().await;
    let uncertain = format!("uncertain {now} 2 half holder trace 1");
    s.check(claim("c").strict(), &uncertain).await;

    // The key is retained for 60 s and the response for 30 s.
    s.run(complete("b", "done").argv(10, 60_000).argv(11, 30_000))
        .await;
    let rest = format!("{now} {} 2 trace", now + MINUTE_US);
    s.check(claim("c"), &format!("replay 1 done {rest}")).await;
    assert!(s.evict("{k}:r").await);
    s.check(claim("c"), "response_lost").await;
    s.advance(30);
    s.check(claim("c"), &format!("replay 0 '' {rest}")).await;

    s.key = "spent";
    for reason in spend_tokens(&mut s).await {
        s.check(claim(reason), &format!("lost {reason}")).await;
    }
    s.scripts.assert_header_was_seen("claim");
    s.finish().await;
}

#[tokio::test]
async fn complete_replies() {
    let mut s = Runner::start().await;
    s.freeze();
    s.check(complete("a", "done"), "lost NOT_FOUND").await;
    s.grant(claim("a")).await;
    s.check_late(complete("a", "late")).await;
    let now = s.now().await;
    let expiry = now + HOUR_US;
    let completed = &format!("completed {expiry}");
    s.check(complete("a", "done"), completed).await;
    s.check(complete("a", "done"), completed).await;
    s.check(complete("a", "other"), "other digest-done").await;
    s.check(complete("b", "done"), "lost COMPLETED").await;

    // A receipt is valid before its expiry, but not at it.
    s.key = "lost";
    s.check(complete_with_receipt(now), "lost NOT_FOUND").await;
    let valid = complete_with_receipt(now + 1);
    s.check(valid.clone(), &format!("recorded {expiry}")).await;
    s.check(valid, completed).await;
    let replay = format!("replay 1 done {now} {expiry} 7 ''");
    s.check(claim("b"), &replay).await;
    let mismatch = "mismatch '' print '' ''";
    s.check(claim("b").other_request(), mismatch).await;

    s.key = "spent";
    for reason in spend_tokens(&mut s).await {
        if reason != "COMPLETED" {
            s.check(complete(reason, "done"), &format!("lost {reason}"))
                .await;
        }
    }
    s.scripts.assert_header_was_seen("complete");
    s.finish().await;
}

#[tokio::test]
async fn force_end_replies_and_rollbacks() {
    let mut s = Runner::start().await;
    s.freeze();
    let force_end = |fence: i64| call!("force_end_claim", fence, "it hangs");
    let fence = s.grant(claim("a")).await;
    s.check_late(force_end(fence)).await;
    s.check_read_only(force_end(fence + 1), "left _").await;
    s.check(force_end(fence), "resolved _ _").await;
    s.check_read_only(force_end(fence), "resolved _ _").await;
    s.check_read_only(undo("a"), "kept").await;

    // The rollback of a takeover restores the grant, still ended.
    s.advance(60);
    s.grant(claim("b")).await;
    s.check(undo("b"), "undone").await;
    s.check(renew("a"), "lost FORCED").await;
    s.check(complete("a", "done"), "completed _").await;
    s.scripts.assert_header_was_seen("force_end_claim");
    s.finish().await;
}

#[tokio::test]
async fn late_command_changes_nothing() {
    let mut s = Runner::start().await;
    let fence = s.grant(claim("a")).await;
    // After the lease, both the holder and an operator could change the claim.
    s.advance(60);
    s.check_late(abandon("a", "NONE")).await;
    s.check_late(checkpoint("a", "late")).await;
    s.check_late(resolve(fence, "complete")).await;
    s.check_late(call!("get_claim")).await;
}

#[tokio::test]
async fn resent_claim_is_not_already_held() {
    let mut s = Runner::start().await;
    let fence = s.grant(claim("a")).await;
    s.check(claim("a"), &format!("claimed 0 {fence} 1 .."))
        .await;
    // Once another call has returned the grant, the first is a retry too.
    for nonce in ["second", "second", "nonce"] {
        s.check(claim("a").nonce(nonce), "claimed 1 ..").await;
    }
}

#[tokio::test]
async fn fence_exceeds_clock_record_and_hint() {
    let mut s = Runner::start().await;
    let first = s.run(claim("a")).await;
    assert_eq!(number(&first, 1), first.now);
    let ahead = first.now + HOUR_US;
    for (holder, next, hint, fence) in [("a", "b", ahead, ahead + 1), ("b", "c", 0, ahead + 2)] {
        s.run(abandon(holder, "NONE")).await;
        s.common.highest_seen = hint;
        assert_eq!(s.grant(claim(next)).await, fence);
    }

    // Lua must not round the largest token.
    (s.key, s.common.highest_seen) = ("largest", (1 << 53) - 3);
    assert_eq!(s.grant(claim("a")).await, (1 << 53) - 2);
    assert_eq!(number(&s.run(renew("a")).await, 1), (1 << 53) - 2);
    s.finish().await;
}
