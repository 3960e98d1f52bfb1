//! `watch_claim.lua`, and the notifications for instances that have waiters.

use super::*;
use crate::support::stream::Notifications;

const ENDED: [&str; 1] = ["ended {k}"];
const NOTHING: [&str; 0] = [];
/// How long an instance stays subscribed to a claim, in seconds.
const SUBSCRIPTION: u64 = 8;

/// Also returns the notifications for the instance `one`.
async fn start() -> (Runner, Notifications) {
    let mut s = Runner::start().await;
    s.freeze();
    let notices = Notifications::by("one", &s.scripts).await;
    (s, notices)
}

async fn wait_at(s: &mut Runner, instance: &str, token: &str) {
    let claim = claim(token).argv(14, instance);
    s.check(claim, "in_flight ..").await;
}

fn watch(instance: &str) -> Call {
    call!("watch_claim", instance)
}

#[tokio::test]
async fn watch_replies() {
    let mut s = Runner::start().await;
    s.check_read_only(watch("one"), "ended").await;
    let in_flight = format!(
        "in_flight {} trace holder",
        number(&s.run(claim("a")).await, 3)
    );
    s.check_late(watch("one")).await;
    s.check(watch("one"), &in_flight).await;
    s.advance(60);
    s.check(watch("one"), "ended").await;
    s.run(complete("a", "done")).await;
    s.check(watch("one"), "ended").await;
    s.scripts.assert_header_was_seen("watch_claim");
    s.finish().await;
}

#[tokio::test]
async fn every_ending_notifies_once() {
    let (mut s, mut one) = start().await;
    let mut two = Notifications::by("two", &s.scripts).await;
    for key in [
        "complete", "NONE", "UNKNOWN", "undo", "end", "resolve", "forget",
    ] {
        s.key = key;
        let fence = s.grant(claim("a")).await;
        let ending = match key {
            "complete" => complete("a", "done"),
            "NONE" | "UNKNOWN" => abandon("a", key),
            "undo" => undo("a"),
            "end" => {
                s.run(renew_on("s.1", 1, "a")).await;
                end("s.1", "a")
            }
            "resolve" => resolve(fence, "complete"),
            _ => resolve(fence, key),
        };
        s.advance(59);
        wait_at(&mut s, "one", "b").await;
        wait_at(&mut s, "one", "c").await;
        s.check(watch("two"), "in_flight ..").await;
        assert_eq!(one.take_new().await, NOTHING, "{key}");
        if ending.script == "resolve_claim" {
            s.advance(1);
        }
        s.run(ending.clone()).await;
        s.run(ending).await;
        for notices in [&mut one, &mut two] {
            assert_eq!(notices.take_new().await, [format!("ended {{{key}}}")]);
        }
    }
    s.finish().await;
}

#[tokio::test]
async fn subscription_survives_takeover() {
    let (mut s, mut notices) = start().await;
    s.grant(claim("a")).await;
    s.advance(59);
    wait_at(&mut s, "one", "b").await;
    s.advance(1);
    s.grant(claim("c")).await;
    s.run(abandon("c", "NONE")).await;
    assert_eq!(notices.take_new().await, ENDED);

    // An undo notifies the waiters, and does not restore them with the old record.
    s.grant(claim("d")).await;
    wait_at(&mut s, "one", "b").await;
    s.check(undo("d"), "undone").await;
    assert_eq!(notices.take_new().await, ENDED);
    s.grant(claim("e")).await;
    s.run(abandon("e", "NONE")).await;
    assert_eq!(notices.take_new().await, NOTHING);
}

#[tokio::test]
async fn spent_token_is_announced() {
    let (mut s, mut notices) = start().await;
    s.grant(claim("a")).await;
    wait_at(&mut s, "one", "b").await;
    s.run(abandon("b", "NONE")).await;
    assert_eq!(notices.take_new().await, ["spent {k} b"]);
    s.run(complete("a", "done")).await;
    assert_eq!(notices.take_new().await, ENDED);
}

#[tokio::test]
async fn subscription_is_rarely_rewritten() {
    let (mut s, _) = start().await;
    s.grant(claim("a")).await;
    wait_at(&mut s, "one", "b").await;
    let before = s.redis.dump().await;
    wait_at(&mut s, "one", "b").await;
    s.check(watch("one"), "in_flight ..").await;
    assert_eq!(s.redis.dump().await, before);
    s.advance(SUBSCRIPTION / 2);
    s.check(watch("one"), "in_flight ..").await;
    assert_ne!(s.redis.dump().await, before);
}

#[tokio::test]
async fn subscription_expires() {
    let (mut s, mut one) = start().await;
    let mut two = Notifications::by("two", &s.scripts).await;
    s.grant(claim("a")).await;
    wait_at(&mut s, "one", "b").await;
    s.advance(SUBSCRIPTION);
    wait_at(&mut s, "two", "c").await;
    s.run(complete("a", "done")).await;
    assert_eq!(one.take_new().await, NOTHING);
    assert_eq!(two.take_new().await, ENDED);
}

#[tokio::test]
async fn completion_drops_subscriptions() {
    let (mut s, _) = start().await;
    for key in ["plain", "watched"] {
        s.key = key;
        s.grant(claim("a")).await;
        if key == "watched" {
            wait_at(&mut s, "one", "b").await;
        }
        s.run(complete("a", "done")).await;
    }
    let records = s.strings().await;
    assert_eq!(records["{plain}"].len(), records["{watched}"].len());
}

#[tokio::test]
async fn old_record_format() {
    let (mut s, mut notices) = start().await;
    s.grant(claim("a")).await;
    s.downgrade_record().await;
    wait_at(&mut s, "one", "b").await;
    s.check(renew("a"), "renewed ..").await;
    s.run(complete("a", "done")).await;
    assert_eq!(notices.take_new().await, ENDED);
    s.check(claim("b"), "replay 1 done ..").await;
}
