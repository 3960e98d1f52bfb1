//! Leases, and the checkpoints that a renewal saves.

use super::*;

#[behaviour(claims)]
async fn extended_but_never_shortened(f: &mut Fixture) {
    let first = grant(f, claim("k", "a")).await;
    let renew = |lease| renew_claim("k", "a").lease(lease);
    let most = LEASE - 11 * SECOND;
    f.advance(most);
    check(f, claim("k", "a"), FIRST.held()).await;
    f.advance(most);
    check(f, renew_claim("k", "a"), renewed(&first, LEASE)).await;
    f.advance(most);
    check(f, renew(HOUR), renewed(&first, HOUR)).await;

    check(f, claim("k", "a").lease(SECOND), FIRST.held().lease(HOUR)).await;
    check(f, renew(SECOND), renewed(&first, HOUR)).await;
    check(f, claim("k", "b"), in_flight(1, "a", HOUR)).await;
    f.advance(HOUR - MINUTE);
    check(f, renew(SECOND), renewed(&first, MINUTE)).await;
    check(f, claim("k", "b"), in_flight(1, "a", MINUTE)).await;
}

#[behaviour(claims)]
async fn renewal_defaults_to_granted_lease(f: &mut Fixture) {
    let first = grant(f, claim("k", "a").lease(2 * MINUTE)).await;
    check(f, claim("k", "a").lease(HOUR), FIRST.held().lease(HOUR)).await;
    check(f, renew_claim("k", "a").lease(HOUR), renewed(&first, HOUR)).await;
    f.advance(HOUR);
    check(f, renew_claim("k", "a"), renewed(&first, 2 * MINUTE)).await;

    f.advance(2 * MINUTE);
    let lease = 5 * MINUTE;
    let second = check(f, claim("k", "b").lease(lease), TAKEOVER.lease(lease)).await;
    f.advance(4 * MINUTE);
    check(f, renew_claim("k", "b"), renewed(&second.claimed(), lease)).await;
}

#[behaviour(claims)]
async fn one_millisecond_lease(f: &mut Fixture) {
    grant(f, claim("k", "a").lease(SECOND / 1000)).await;
    f.advance(SECOND / 1000);
    check(f, claim("k", "b"), TAKEOVER).await;
}

#[behaviour(claims)]
async fn retry_after_is_capped_by_lease(f: &mut Fixture) {
    f.freeze();
    grant(f, claim("k", "a")).await;
    let early = f.call(claim("k", "b")).await.in_flight();
    assert_eq!(to_millis(early.retry_after), 1000);
    f.advance(LEASE - SECOND / 2);
    let late = f.call(claim("k", "b")).await.in_flight();
    // One is rounded up and the other down.
    let (retry_after, left) = (to_millis(late.retry_after), to_millis(late.lease_left));
    assert!((left..=left + 1).contains(&retry_after), "{late:?}");
    assert!(left <= 501, "{late:?}");
}

#[behaviour(claims)]
async fn checkpoint_sequence(f: &mut Fixture) {
    const BINARY: &[u8] = &[0, 255, 128, 10];
    let first = grant(f, claim("k", "a")).await;
    for (checkpoint, sequence, expected) in [
        (&b"one"[..], 1, &b"one"[..]),
        (b"again", 1, b"one"),
        (b"five", 5, b"five"),
        (b"late", 4, b"five"),
        (b"again", 5, b"five"),
        (b"six", 6, b"six"),
        // 0 replaces the checkpoint and leaves the sequence number.
        (b"zero", 0, b"zero"),
        (b"late", 6, b"zero"),
        (b"seven", 7, b"seven"),
        (b"", 8, b""),
        (b"zero again", 0, b"zero again"),
        (b"", 0, b""),
        (BINARY, 9, BINARY),
    ] {
        let renewal = save("k", "a", checkpoint, sequence);
        check(f, renewal, renewed(&first, LEASE)).await;
        check(f, claim("k", "a"), FIRST.held().checkpoint(expected)).await;
    }

    // Without a checkpoint, the sequence number is ignored.
    let mut renewal = renew_claim("k", "a");
    renewal.checkpoint_sequence = 100;
    check(f, renewal, renewed(&first, LEASE)).await;
    check(f, claim("k", "a"), FIRST.held().checkpoint(BINARY)).await;
    check(f, save("k", "a", b"ten", 10), renewed(&first, LEASE)).await;

    // A stale checkpoint still renews the lease.
    f.advance(LEASE - SECOND);
    check(f, save("k", "a", b"stale", 1), renewed(&first, LEASE)).await;
    f.advance(LEASE - 11 * SECOND);
    check(f, claim("k", "b"), in_flight(1, "a", 11 * SECOND)).await;
    check(f, claim("k", "a"), FIRST.held().checkpoint(b"ten")).await;
}

#[behaviour(claims)]
async fn sequence_restarts_with_each_grant(f: &mut Fixture) {
    grant(f, claim("k", "a")).await;
    f.call(save("k", "a", b"by a", 9)).await.renewed();
    f.advance(LEASE);
    check(f, claim("k", "b"), TAKEOVER.checkpoint(b"by a")).await;
    f.call(save("k", "b", b"by b", 1)).await.renewed();
    check(f, save("k", "a", b"late", 10), LOST_TAKEN_OVER).await;
    check(f, abandon("k", "b", NONE), ABANDONED).await;
    let third = TAKEOVER.attempt(3);
    check(f, claim("k", "c"), third.checkpoint(b"by b")).await;
    f.call(save("k", "c", b"by c", 1)).await.renewed();
    check(f, claim("k", "c"), third.held().checkpoint(b"by c")).await;
}

#[behaviour(claims)]
async fn completion_deletes_checkpoint(f: &mut Fixture) {
    prepare(f, "k", State::InFlight).await;
    assert_eq!(f.keys_with(b"half").await.len(), 1);
    check(f, complete("k", "a", b"done"), completed(KEPT)).await;
    assert_eq!(f.keys_with(b"half").await, [""; 0]);
}
