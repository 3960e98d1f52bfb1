//! A response is replayed until its retention ends, and is then deleted from Redis.

use super::*;

const BODY: &[u8] = b"personal data";

/// The response expires after one hour and the key after two.
fn completion(key: &str) -> CompleteRequest {
    let request = complete(key, "a", BODY).retention(2 * HOUR);
    request.response_retention(HOUR)
}

/// Returns the grant and the Redis key of the response.
async fn store_separately(f: &Fixture, key: &str) -> (Claimed, String) {
    let granted = grant(f, claim(key, "a")).await;
    check(f, completion(key), completed(2 * HOUR)).await;
    let [stored] = f.keys_with(BODY).await.try_into().unwrap();
    (granted, stored)
}

#[behaviour(claims)]
async fn response_expires_before_key(f: &mut Fixture) {
    let (_, stored) = store_separately(f, "k").await;
    let record = stored.strip_suffix(":r").unwrap();
    let keys = Vec::from_iter(f.strings().await.into_keys());
    assert_eq!(keys, [record, &stored]);

    // A retry changes neither retention.
    f.advance(HOUR / 2);
    let (before, left) = (records(f).await, 3 * HOUR / 2);
    for other in [8 * HOUR, MINUTE] {
        let retry = completion("k").retention(other).response_retention(other);
        check(f, retry, completed(left)).await;
    }
    assert_eq!(records(f).await, before);
    check(f, claim("k", "b"), replay(BODY, 1, left)).await;

    f.advance(HOUR / 2);
    assert_eq!(f.keys_with(BODY).await, [""; 0]);
    check(f, claim("k", "b"), bare_replay(1, HOUR)).await;
    let info = f.get_claim("k").await.unwrap();
    assert_eq!(
        (info.state(), info.response_bytes),
        (ClaimState::Completed, 0)
    );
    check(f, completion("k"), completed(HOUR)).await;
    check(f, complete("k", "a", b"other"), LOST_COMPLETED).await;
}

#[behaviour(claims)]
async fn response_never_outlives_key(f: &mut Fixture) {
    // With the short retention, the record stays for its tokens, so the response needs its own Redis key.
    for (retention, redis_keys, left_over) in [(RETENTION, 3, 0), (MINUTE, 6, 3)] {
        for (key, own) in [
            ("none", None),
            ("equal", Some(retention)),
            ("longer", Some(2 * retention)),
        ] {
            grant(f, claim(key, "a")).await;
            let mut completion = complete(key, "a", BODY).retention(retention);
            completion.response_retention = own.and_then(proto_duration);
            check(f, completion, completed(retention)).await;
            check(f, claim(key, "b"), replay(BODY, 1, retention)).await;
        }
        assert_eq!(f.strings().await.len(), redis_keys);
        f.advance(retention + SECOND);
        assert_eq!(f.keys_with(BODY).await, [""; 0]);
        assert_eq!(f.strings().await.len(), left_over);
    }
}

#[behaviour(claims)]
async fn late_spent_token_keeps_no_response(f: &mut Fixture) {
    grant(f, claim("k", "a").retention(HOUR)).await;
    check(f, complete("k", "a", BODY), completed(HOUR)).await;
    f.advance(HOUR - MINUTE);
    check(f, abandon("k", "b", NONE), LOST_COMPLETED).await;
    check(f, claim("k", "c"), replay(BODY, 1, MINUTE)).await;
    f.advance(MINUTE);
    check(f, claim("k", "b"), LOST_COMPLETED).await;
    assert_eq!(f.keys_with(BODY).await, [""; 0]);
}

#[behaviour(claims)]
async fn resolution_deletes_response(f: &mut Fixture) {
    for (key, how) in [
        ("forget", FORGET),
        ("erase", ERASE),
        ("replace", complete_manually()),
    ] {
        let (separate, _) = store_separately(f, key).await;
        resolve(f, key, &separate, how.clone()).await;
        assert_eq!(f.keys_with(BODY).await, [""; 0], "{key}");

        let key = &format!("{key} inline");
        let inline = grant(f, claim(key, "a")).await;
        check(f, complete(key, "a", BODY), completed(RETENTION)).await;
        resolve(f, key, &inline, how).await;
        assert_eq!(f.keys_with(BODY).await, [""; 0], "{key}");
    }
    for (key, retention) in [("replace", 2 * HOUR), ("replace inline", RETENTION)] {
        check(f, claim(key, "b"), replay(b"manual", 1, retention)).await;
    }
}

#[behaviour(claims)]
async fn evicted_response(f: &mut Fixture) {
    let (_, stored) = store_separately(f, "k").await;
    assert!(f.evict(&stored).await);
    for name in ["a", "b"] {
        if f.backend == Backend::Ledger {
            check(f, claim("k", name), replay(BODY, 1, 2 * HOUR)).await;
        } else {
            let error = f.error(claim("k", name)).await;
            assert_eq!(error.code, tonic::Code::Unavailable);
            // A retry would not bring it back.
            assert_eq!((&*error.reason, error.retry_after), ("RESPONSE_LOST", None));
        }
    }
    check(f, completion("k"), completed(2 * HOUR)).await;
    check(f, renew_claim("k", "a"), LOST_COMPLETED).await;
    check(f, claim_with_body("k", "b", b"other"), mismatch()).await;
    f.advance(HOUR);
    check(f, claim("k", "b"), bare_replay(1, HOUR)).await;

    let (granted, stored) = store_separately(f, "erased").await;
    assert!(f.evict(&stored).await);
    resolve(f, "erased", &granted, ERASE).await;
    check(f, claim("erased", "b"), bare_replay(1, 2 * HOUR)).await;
}
