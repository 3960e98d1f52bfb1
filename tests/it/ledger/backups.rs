//! A PostgreSQL that was restored from a backup, brought back to work as the documentation says.

use super::world::{ask, flush, on_ledger};
use crate::support::claims::{Answer, FIRST, HOUR, RETENTION, claim_with_body, lasting};
use crate::support::eventually;
use crate::support::postgres::Database;
use crate::support::redis::RedisServer;
use crate::support::requests::{abandon, claim, complete, response};
use crate::support::service::Service;
use claimlock::rpc::proto::resolve_claim_request::Resolution;
use claimlock::rpc::proto::{AbandonEffect, ClaimRequest, Forget, LossReason, ResolveClaimRequest};
use tokio_postgres::Client;

/// What is to be done before services run again.
fn documented_statements() -> &'static str {
    let text = include_str!("../../../docs/ledger.md");
    let (_, section) = text
        .split_once("## Restore from a backup")
        .expect("there is a section on it");
    let (_, statements) = section.split_once("```sql\n").expect("it has statements");
    statements.split_once("```").expect("they end").0
}

/// Waits until the ledger has taken in what Redis knows.
async fn has_heard_of_all(sql: &Client) {
    eventually("the ledger to have heard of all", async || {
        let is_done = "SELECT imported_at IS NOT NULL FROM claimlock.service";
        let row = sql.query_one(is_done, &[]).await;
        row.expect("there is one row")
            .get::<_, bool>(0)
            .then_some(())
    })
    .await;
}

/// Completed after the backup was made: the last one was claimed before.
const DONE: [&str; 4] = [
    "replayed",
    "given up by a stranger",
    "other request",
    "begun before",
];

#[tokio::test]
async fn what_was_done_after_the_backup_is_not_done_again_whoever_asks_for_what_first() {
    let (redis, lost) = (RedisServer::start().await, Database::create().await);
    let service = Service::with(&redis, on_ledger(&lost.url())).await;
    let client = service.coordination().await;
    let [_, _, _, begun] = DONE;
    ask(&client, claim(begun, "a")).await.expect_grant(FIRST);
    service.stop().await.expect("it ends well");
    let backup = lost.backup().await;

    let service = Service::with(&redis, on_ledger(&lost.url())).await;
    let client = service.coordination().await;
    for key in DONE {
        let claimed = ask(&client, claim(key, "a")).await;
        assert!(matches!(claimed, Answer::Claimed(_)), "{claimed:?}");
        let completed = ask(&client, complete(key, "a", b"first")).await;
        completed.expect_completed(RETENTION);
    }
    let long = ClaimRequest {
        lease: lasting(HOUR),
        ..claim("at work", "a")
    };
    let at_work = ask(&client, long).await;
    assert!(matches!(at_work, Answer::Claimed(_)), "{at_work:?}");
    let forgotten = ask(&client, claim("forgotten", "a")).await;
    let forget = ResolveClaimRequest {
        key: "forgotten".to_owned(),
        fencing_token: forgotten.expect_grant(FIRST).fencing_token,
        reason: "a test".to_owned(),
        resolution: Some(Resolution::Forget(Forget {})),
        ..ResolveClaimRequest::default()
    };
    ask(&client, complete("forgotten", "a", b"first")).await;
    let resolved = service.admin().await.resolve_claim(forget).await;
    assert!(resolved.expect("it is answered").into_inner().resolved);
    service.stop().await.expect("it ends well");

    let sql = backup.connect().await;
    let documented = sql.batch_execute(documented_statements()).await;
    documented.expect("they are right");
    let service = Service::with(&redis, on_ledger(&backup.url())).await;
    let client = service.coordination().await;
    for (key, reason) in [
        ("given up by a stranger", LossReason::Completed),
        ("at work", LossReason::TakenOver),
    ] {
        let stranger = ask(&client, abandon(key, "b", AbandonEffect::None)).await;
        assert_eq!(stranger, Answer::Lost(reason), "{key}");
    }
    let other_request = claim_with_body("other request", "b", b"another");
    let mismatch = ask(&client, other_request).await;
    mismatch.expect_mismatch("POST /v1/charges");
    let all_is_known = async || {
        for key in DONE {
            let replay = ask(&client, claim(key, "c")).await;
            replay.expect_replay(Some(&response(b"first")), 1, RETENTION);
        }
        let at_work = ask(&client, claim("at work", "c")).await;
        assert!(matches!(at_work, Answer::InFlight(_)), "{at_work:?}");
    };
    all_is_known().await;

    has_heard_of_all(&sql).await;
    flush(&redis).await;
    all_is_known().await;
    let completed = ask(&client, complete("at work", "a", b"second")).await;
    completed.expect_completed(RETENTION);
    let forgotten = ask(&client, claim("forgotten", "b")).await;
    forgotten.expect_grant(FIRST);

    // What is copied from now on counts again.
    let lost = sql.batch_execute("TRUNCATE claimlock.claims").await;
    lost.expect("it may");
    let second = ask(&client, claim("at work", "b")).await;
    second.expect_replay(Some(&response(b"second")), 1, RETENTION);
}

#[tokio::test]
async fn what_was_done_between_two_restores_of_the_same_backup_is_not_done_again() {
    let (redis, lost) = (RedisServer::start().await, Database::create().await);
    let restored = async || {
        let database = lost.backup().await;
        let sql = database.connect().await;
        let documented = sql.batch_execute(documented_statements()).await;
        documented.expect("they are right");
        database
    };
    let first = restored().await;
    let service = Service::with(&redis, on_ledger(&first.url())).await;
    let client = service.coordination().await;
    ask(&client, claim("k", "a")).await.expect_grant(FIRST);
    let completed = ask(&client, complete("k", "a", b"done")).await;
    completed.expect_completed(RETENTION);
    service.stop().await.expect("it ends well");

    let second = restored().await;
    let service = Service::with(&redis, on_ledger(&second.url())).await;
    has_heard_of_all(&second.connect().await).await;
    flush(&redis).await;
    let client = service.coordination().await;
    let replay = ask(&client, claim("k", "b")).await;
    replay.expect_replay(Some(&response(b"done")), 1, RETENTION);
}
