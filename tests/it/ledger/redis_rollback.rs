//! The ledger overrides a cache that has missed or lost writes.

use super::application::{Application, Completion, completion};
use super::common::*;

/// Checks the strict claims `done`, which was completed, and `silent`, which was not.
async fn assert_never_granted(f: &mut Fixture) {
    for key in ["done", "silent"] {
        let early = f.call(strict_claim(key, "early")).await;
        assert!(!matches!(early, Outcome::Claimed(_)), "{early:?}");
    }
    f.advance(MINUTE);
    // A later claim's laxer policy is ignored.
    for request in [strict_claim, claim] {
        let done = f.call(request("done", "late")).await;
        done.expect_replay(Some(&response(b"done")), 1, RETENTION - MINUTE);
        let silent = f.call(request("silent", "late")).await;
        silent.expect_uncertain(1, "holder a", b"");
    }
}

async fn start_with_strict_claims() -> Fixture {
    let f = start_restartable().await;
    for key in ["done", "silent"] {
        f.call(strict_claim(key, "a")).await.expect_grant(FIRST);
    }
    f
}

#[tokio::test]
async fn strict_claim_after_outage_and_flush() {
    let mut f = start_with_strict_claims().await;
    f.redis.kill();
    f.complete_done("done").await;
    f.redis.restart().await;
    assert_never_granted(&mut f).await;

    flush(&f.redis).await;
    f.call(strict_claim("done", "b")).await.replay();
    f.call(strict_claim("silent", "b")).await.uncertain();
}

#[tokio::test]
async fn strict_claim_after_flush() {
    let mut f = start_with_strict_claims().await;
    f.complete_done("done").await;
    flush(&f.redis).await;
    assert_never_granted(&mut f).await;
}

#[tokio::test]
async fn strict_claim_after_old_snapshot() {
    let mut f = start_with_strict_claims().await;
    let in_flight = f.redis.snapshot();
    f.complete_done("done").await;
    f.redis.restore(&in_flight).await;
    assert_never_granted(&mut f).await;

    f.redis.restore(&in_flight).await;
    f.call(claim("silent", "b")).await.uncertain();
}

#[tokio::test]
async fn strict_claim_after_sql_completion() {
    let mut f = start_with_strict_claims().await;
    let app = Application::connect(ledger_url(&f)).await;
    for (key, end) in [("done", "COMMIT"), ("silent", "ROLLBACK")] {
        let done = Completion {
            status: 201,
            body: Some(b"done"),
            ..completion(key, "a")
        };
        app.run("BEGIN").await;
        app.complete(&done).await.unwrap();
        app.run(end).await;
    }
    assert_never_granted(&mut f).await;
}

#[tokio::test]
async fn old_snapshot_does_not_undo_erasure() {
    let mut f = start_restartable().await;
    for key in ["forgotten", "erased", "kept"] {
        f.charge(key).await;
    }
    let snapshot = f.redis.snapshot();
    resolve(&f, "forgotten", FORGET).await;
    resolve(&f, "erased", ERASE).await;
    f.redis.restore(&snapshot).await;

    let later = f.serve(Config::default()).await;
    let later_client = later.coordination().await;
    for client in [&f.client(), &later_client] {
        let erased = client.call(claim("erased", "b")).await.replay();
        assert_eq!(erased.response, None);
        client.assert_replay("kept").await;
        f.redis.restore(&snapshot).await;
    }
    let forgotten = later_client.call(claim("forgotten", "b")).await;
    forgotten.expect_grant(FIRST);
    f.redis.restore(&snapshot).await;
    let forgotten = f.call(claim("forgotten", "c")).await;
    forgotten.expect_in_flight(1, "holder b", LEASE);
}
