//! A receipt lets a holder complete a claim whose record was lost.

use super::*;
use crate::support::failures::invalid;
use crate::support::receipts::with_forged_receipt;
use prost::bytes::Bytes;

fn complete_with(grant: &Claimed, key: &str, name: &str) -> CompleteRequest {
    complete(key, name, b"done").receipt(&grant.receipt)
}

#[behaviour(claims)]
async fn rebuilds_lost_record(f: &mut Fixture) {
    let retention = 2 * RETENTION;
    prepare(f, "k", State::LeaseOver).await;
    let second = f.call(claim("k", "b").retention(retention)).await.claimed();
    f.lose_data().await;
    check(f, complete("k", "b", b"done"), LOST_NOT_FOUND).await;
    check(f, complete_with(&second, "k", "b"), completed(retention)).await;

    let info = f.get_claim("k").await.unwrap();
    assert!(info.completed_at.is_some(), "{info:?}");
    assert_about(to_millis(info.retention_left), retention);
    // A receipt has no operation, holder or claim time.
    let expected = ClaimInfo {
        tenant: "default".to_owned(),
        key: "k".to_owned(),
        state: ClaimState::Completed.into(),
        attempt: 2,
        fencing_token: second.fencing_token,
        on_lease_over: LeaseOverPolicy::TakeOver.into(),
        completed_at: info.completed_at,
        retention_left: info.retention_left,
        response_status: 201,
        response_bytes: 4,
        ..ClaimInfo::default()
    };
    assert_eq!(info, expected);
    check(f, claim("k", "c"), replay(b"done", 2, retention)).await;
    let other = f.call(claim_with_body("k", "c", b"other")).await;
    other.expect_mismatch("");
    check(f, complete_with(&second, "k", "b"), completed(retention)).await;
    let other = complete("k", "b", b"other").receipt(&second.receipt);
    check(f, other, LOST_COMPLETED).await;
}

#[behaviour(claims)]
async fn completion_sets_own_retentions(f: &mut Fixture) {
    let first = grant(f, claim("k", "a")).await;
    f.lose_data().await;
    let completion = complete_with(&first, "k", "a").retention(2 * HOUR);
    check(f, completion.response_retention(HOUR), completed(2 * HOUR)).await;
    check(f, claim("k", "b"), replay(b"done", 1, 2 * HOUR)).await;
    f.advance(HOUR);
    check(f, claim("k", "b"), bare_replay(1, HOUR)).await;
}

#[behaviour(claims)]
async fn foreign_or_corrupt_is_rejected(f: &mut Fixture) {
    let own = grant(f, claim("k", "a")).await.receipt;
    let mut bad = vec![
        ("b", own.clone()),
        ("a", grant(f, claim("k", "a").tenant("x")).await.receipt),
        ("a", grant(f, claim("k", "a").scope("x")).await.receipt),
        ("a", grant(f, claim("x", "a")).await.receipt),
        ("a", own.slice(..own.len() - 1)),
        ("a", Bytes::from("not a receipt")),
    ];
    for i in [0, 1, own.len() / 2, own.len() - 1] {
        let mut flipped = own.to_vec();
        flipped[i] ^= 1;
        bad.push(("a", flipped.into()));
    }
    // With the record, then without.
    for _ in 0..2 {
        let before = records(f).await;
        for (name, receipt) in &bad {
            let error = f.error(complete("k", name, b"x").receipt(receipt)).await;
            assert_eq!(error, invalid("INVALID_FIELD", &["receipt"]));
        }
        assert_eq!(records(f).await, before);
        f.lose_data().await;
    }
    let completion = complete("k", "a", b"done").receipt(&own);
    check(f, completion, completed(RETENTION)).await;
}

#[behaviour(claims)]
async fn at_most_256_bytes(f: &mut Fixture) {
    let longest = ClaimRequest {
        holder: "h".repeat(255),
        claim_token: "_".repeat(64),
        request: Some(claim_request::Request::Fingerprint(vec![0xff; 64].into())),
        ..strict_claim(&"%".repeat(255), "a")
            .tenant(&"t".repeat(64))
            .scope(&"~".repeat(255))
            .operation(&"\u{1f600}".repeat(63))
            .retention(MAX_RETENTION)
            .lease(HOUR)
    };
    let shortest = ClaimRequest {
        key: "k".to_owned(),
        ..ClaimRequest::default()
    };
    for (request, retention) in [(longest, MAX_RETENTION), (shortest, RETENTION)] {
        let granted = grant(f, request.clone()).await;
        assert!((1..=256).contains(&granted.receipt.len()));
        let mut completion = complete_with(&granted, &request.key, "a");
        (completion.tenant, completion.scope) = (request.tenant, request.scope);
        completion.claim_token = granted.claim_token;
        check(f, completion, completed(retention)).await;
    }
}

#[behaviour(claims)]
async fn forged_fence_stays_in_its_tenant(f: &mut Fixture) {
    const AHEAD: i64 = 23 * 3600 * 1_000_000;
    let first = grant(f, claim("k", "a")).await.fencing_token;
    let mut highest = first;
    for key in ["x", "y", "z"] {
        let completion = complete(key, "a", b"done").tenant("evil").retention(SECOND);
        let forged = with_forged_receipt(completion, highest + AHEAD);
        check(f, forged, completed(SECOND)).await;
        f.advance(SECOND);
        highest = grant(f, claim(key, "b").tenant("evil")).await.fencing_token;
    }
    let next = grant(f, claim("next", "a")).await.fencing_token;
    assert!(first < next && next < first + AHEAD, "{next} after {first}");
}

#[behaviour(claims)]
async fn expires_with_its_record(f: &mut Fixture) {
    let early = grant(f, claim("early", "a").retention(HOUR)).await;
    let late = grant(f, claim("late", "a").retention(HOUR)).await;
    let retry = f.call(claim("late", "a").lease(HOUR)).await.claimed();
    f.lose_data().await;
    f.advance(LEASE + HOUR - MINUTE);
    check(f, complete_with(&early, "early", "a"), completed(HOUR)).await;
    f.advance(MINUTE);
    check(f, complete_with(&late, "late", "a"), LOST_NOT_FOUND).await;
    assert_eq!(f.get_claim("late").await, None);
    // The retry extended the lease, and so its own receipt.
    check(f, complete_with(&retry, "late", "a"), completed(HOUR)).await;
}

#[behaviour(claims)]
async fn ignored_if_key_is_known(f: &mut Fixture) {
    for lost in [LOST_TAKEN_OVER, LOST_COMPLETED, LOST_RELEASED] {
        let first = grant(f, claim("k", "a")).await;
        f.lose_data().await;
        if lost == LOST_RELEASED {
            check(f, abandon("k", "a", NONE), ABANDONED).await;
        } else {
            grant(f, claim("k", "b")).await;
        }
        if lost == LOST_COMPLETED {
            check(f, complete("k", "b", b"done"), completed(RETENTION)).await;
        }
        let before = records(f).await;
        check(f, complete_with(&first, "k", "a"), lost).await;
        assert_eq!(records(f).await, before);
        f.lose_data().await;
    }

    // The abandoned record outlives its spent token.
    let first = grant(f, claim("k", "a")).await;
    check(f, abandon("k", "a", NONE), ABANDONED).await;
    f.advance(TOKEN_RETENTION);
    check(f, complete_with(&first, "k", "a"), LOST_NOT_FOUND).await;
}

#[behaviour(claims)]
async fn forget_outlasts_receipt(f: &mut Fixture) {
    let first = grant(f, claim("k", "a").retention(2 * HOUR)).await;
    f.advance(LEASE);
    resolve(f, "k", &first, FORGET).await;
    f.advance(2 * HOUR - MINUTE);
    check(f, complete_with(&first, "k", "a"), LOST_FORCED).await;
    f.advance(MINUTE);
    check(f, complete_with(&first, "k", "a"), LOST_NOT_FOUND).await;
}

#[behaviour(claims)]
async fn forget_outlasts_shorter_retention(f: &mut Fixture) {
    let first = grant(f, claim("k", "a").retention(2 * HOUR)).await;
    f.advance(LEASE);
    let second = f.call(claim("k", "b").retention(2 * HOUR)).await.claimed();
    let completion = complete("k", "b", b"wrong").retention(MINUTE);
    check(f, completion, completed(MINUTE)).await;
    resolve(f, "k", &second, FORGET).await;
    f.advance(2 * HOUR - MINUTE);
    check(f, complete_with(&first, "k", "a"), LOST_NOT_FOUND).await;
    check(f, complete_with(&second, "k", "b"), LOST_NOT_FOUND).await;
    assert_eq!(f.get_claim("k").await, None);
}
