//! What the functions of the schema do to a row, as PostgreSQL sees it.

use super::world::{ask, on_ledger};
use crate::support::claims::{Answer, FIRST, Grant, RETENTION};
use crate::support::eventually;
use crate::support::postgres::Database;
use crate::support::redis::RedisServer;
use crate::support::requests::{claim, complete, renew_claim};
use crate::support::service::Service;
use futures_util::future::{join, join_all};
use std::time::Duration;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

#[tokio::test]
async fn renewing_and_completing_a_claim_touches_no_index() {
    // So few that their page has room.
    const CLAIMS: i64 = 4;

    let (redis, ledger) = (RedisServer::start().await, Database::create().await);
    let service = Service::with(&redis, on_ledger(&ledger.url())).await;
    let client = service.coordination().await;
    for number in 0..CLAIMS {
        let key = number.to_string();
        ask(&client, claim(&key, "a")).await.expect_grant(FIRST);
        let renewed = ask(&client, renew_claim(&key, "a")).await;
        assert!(matches!(renewed, Answer::Renewed(_)), "{renewed:?}");
        let completed = ask(&client, complete(&key, "a", b"done")).await;
        completed.expect_completed(RETENTION);
    }
    // Its connections tell what they have counted when they end, if not before.
    service.stop().await.expect("it ends well");
    let sql = ledger.connect().await;
    let updates = "SELECT n_tup_upd, n_tup_hot_upd FROM pg_stat_user_tables WHERE relid = 'claimlock.claims'::regclass";
    let (all, without_index) = eventually("the updates to be counted", async || {
        let row = sql.query_one(updates, &[]).await.expect("an answer");
        let (all, without_index) = (row.get::<_, i64>(0), row.get::<_, i64>(1));
        (all >= 2 * CLAIMS).then_some((all, without_index))
    })
    .await;
    assert_eq!(without_index, all);
}

/// A Claim by the call of this nonce: the kind of the answer.
async fn claimed(sql: &Client, nonce: &[u8]) -> String {
    let claim = "SELECT kind FROM claimlock.claim(9000000000000000, 0, 600000, 'default', '', 'k', 'a-token-of-a-caller', $1, \
                 ARRAY['\\x01'::bytea], '', '', 30000, 86400000, 1::smallint, 2592000000, '')";
    let row = sql.query_one(claim, &[&nonce]).await;
    row.expect("it is answered").get(0)
}

/// A busy machine takes its time to commit what it grants.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoever_claims_a_key_that_is_just_being_granted_is_told_of_that_grant() {
    const CALLERS: usize = 50;
    let (redis, ledger) = (RedisServer::start().await, Database::create().await);
    let service = Service::with(&redis, on_ledger(&ledger.url())).await;
    let client = &service.coordination().await;
    let sql = ledger.connect().await;
    sql.batch_execute("BEGIN").await.expect("it is answered");
    assert_eq!(claimed(&sql, b"first").await, "claimed");

    let others = join_all((0..CALLERS).map(async |number| {
        let other = ask(client, claim("k", &number.to_string())).await;
        let Answer::Mismatch { .. } = other else {
            panic!("the other request is not known: {other:?}");
        };
    }));
    let grant = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        sql.batch_execute("COMMIT").await.expect("it is answered");
    };
    join(others, grant).await;
}

/// Somebody else is just writing to the row: a policy that he asks for, say.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_that_asks_again_while_its_row_is_locked_is_not_told_that_another_has_the_key() {
    let (redis, ledger) = (RedisServer::start().await, Database::create().await);
    let service = Service::with(&redis, on_ledger(&ledger.url())).await;
    let client = &service.coordination().await;
    ask(client, claim("k", "a")).await.expect_grant(FIRST);
    let sql = ledger.connect().await;
    let lock = "BEGIN; SELECT FROM claimlock.claims WHERE key = 'k' FOR UPDATE";
    sql.batch_execute(lock).await.expect("it is locked");

    let again = ask(client, claim("k", "a"));
    let unlocked = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        sql.batch_execute("COMMIT").await.expect("it is answered");
    };
    let (again, ()) = join(again, unlocked).await;
    again.expect_grant(Grant {
        already_held: true,
        ..FIRST
    });
}

const UNDO: &str = "SELECT kind FROM claimlock.undo(9000000000000000, 0, 600000, 'default', '', 'k', 'a-token-of-a-caller', $1)";

async fn undone(sql: &Client, nonce: &[u8]) -> String {
    let row = sql.query_one(UNDO, &[&nonce]).await;
    row.expect("it is answered").get(0)
}

#[tokio::test]
async fn a_copy_of_a_claim_that_comes_after_its_undo_is_granted_nothing() {
    let ledger = Database::create().await;
    let sql = ledger.connect().await;
    assert_eq!(claimed(&sql, b"first").await, "claimed");
    assert_eq!(undone(&sql, b"first").await, "undone");
    assert_eq!(claimed(&sql, b"first").await, "lost");
    assert_eq!(claimed(&sql, b"second").await, "claimed");
}

#[tokio::test]
async fn a_grant_that_is_about_to_be_committed_is_undone_all_the_same() {
    let ledger = Database::create().await;
    let (sql, other) = (ledger.connect().await, ledger.connect().await);
    sql.batch_execute("BEGIN").await.expect("it is answered");
    assert_eq!(claimed(&sql, b"first").await, "claimed");
    let too_early = other.query_one(UNDO, &[&b"first".as_slice()]).await;
    let too_early = too_early.expect_err("it is told to try again");
    assert_eq!(too_early.code(), Some(&SqlState::LOCK_NOT_AVAILABLE));
    sql.batch_execute("COMMIT").await.expect("it is answered");
    assert_eq!(undone(&other, b"first").await, "undone");
}

#[tokio::test]
async fn an_undo_of_a_claim_that_the_ledger_never_saw_leaves_no_row_that_says_so() {
    let ledger = Database::create().await;
    let sql = ledger.connect().await;
    assert_eq!(undone(&sql, b"first").await, "kept");
    let rows = sql.query_one("SELECT count(*) FROM claimlock.claims", &[]);
    assert_eq!(rows.await.expect("it is answered").get::<_, i64>(0), 0);
}
