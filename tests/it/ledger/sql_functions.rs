//! What the schema's functions do to a row.

use super::common::*;
use tokio_postgres::error::SqlState;

const TAKE_OVER: u8 = 1;
const MARK_UNCERTAIN: u8 = 2;
const MAX_RETENTION_MS: &str = "2592000000";

/// Calls a function on the key `k` with a token, and returns the kind of its result.
async fn try_call(
    sql: &Client,
    function: &str,
    token: &str,
    rest: &str,
) -> Result<String, SqlState> {
    let common = format!("9000000000000000, 0, 600000, 'default', '', 'k', 'token-of-{token}'");
    let query = format!("SELECT kind FROM claimlock.{function}({common}, {rest})");
    let row = sql.query_one(&query, &[]).await;
    Ok(row.map_err(|error| error.code().unwrap().clone())?.get(0))
}

/// `call` is a token's name, optionally followed by `/` and a suffix for the nonce.
async fn sql_claim(sql: &Client, call: &str, policy: u8, lease_ms: u64) -> String {
    let token = call.split('/').next().unwrap();
    let rest = format!(
        "'{call}', ARRAY['\\x01'::bytea], 'operation', 'holder {token}', {lease_ms}, 86400000,
        {policy}::smallint, {MAX_RETENTION_MS}, ''"
    );
    try_call(sql, "claim", token, &rest).await.unwrap()
}

async fn grant(sql: &Client) {
    assert_eq!(sql_claim(sql, "a", TAKE_OVER, 30_000).await, "claimed");
}

async fn undo(sql: &Client, token: &str) -> Result<String, SqlState> {
    try_call(sql, "undo", token, &format!("'{token}'")).await
}

#[tokio::test]
async fn rollback_never_revives_or_frees_an_ended_grant() {
    let f = start().await;
    let sql = connect(&f).await;
    assert_eq!(sql_claim(&sql, "a", TAKE_OVER, 1).await, "claimed");
    let fencing_token = f.get_claim("k").await.unwrap().fencing_token;
    assert!(f.end_claim("k", fencing_token).await.ended);
    assert_eq!(undo(&sql, "a").await.unwrap(), "kept");
    execute(&sql, "SELECT pg_sleep(0.002)").await;
    assert_eq!(sql_claim(&sql, "b", TAKE_OVER, 30_000).await, "claimed");
    assert_eq!(undo(&sql, "b").await.unwrap(), "undone");
    assert_eq!(sql_claim(&sql, "a", TAKE_OVER, 30_000).await, "lost");
}

#[tokio::test]
async fn renew_and_complete_are_hot_updates() {
    let f = start().await;
    // Few enough rows to leave free space in their page.
    for key in ["1", "2", "3", "4"] {
        f.call(claim(key, "a")).await.expect_grant(FIRST);
        f.call(renew_claim(key, "a")).await.renewed();
        f.complete_done(key).await;
    }
    // Backends flush their statistics when they exit.
    let sql = connect(&f).await;
    f.service.stop().await.unwrap();
    let query = "SELECT n_tup_upd, n_tup_hot_upd FROM pg_stat_user_tables
        WHERE relid = 'claimlock.claims'::regclass AND n_tup_upd >= 8";
    let row = eventually(query, async || sql.query_opt(query, &[]).await.unwrap()).await;
    assert_eq!(row.get::<_, i64>(0), row.get::<_, i64>(1));
}

/// Commits once the server has had time to find the row locked.
async fn commit_later(sql: &Client) {
    tokio::time::sleep(500 * MILLISECOND).await;
    execute(sql, "COMMIT").await;
}

#[tokio::test]
async fn claim_waits_for_an_uncommitted_grant() {
    let f = start().await;
    let sql = connect(&f).await;
    execute(&sql, "BEGIN").await;
    grant(&sql).await;
    let others = for_keys("b", 20, async |name| f.call(claim("k", name)).await);
    for outcome in tokio::join!(others, commit_later(&sql)).0 {
        outcome.expect_mismatch("operation");
    }
}

#[tokio::test]
async fn holder_retry_waits_for_its_locked_row() {
    let f = start().await;
    f.call(claim("k", "a")).await.expect_grant(FIRST);
    let sql = connect(&f).await;
    execute(&sql, "BEGIN; SELECT FROM claimlock.claims FOR UPDATE").await;
    let (retry, ()) = tokio::join!(f.call(claim("k", "a")), commit_later(&sql));
    retry.expect_grant(Grant {
        already_held: true,
        ..FIRST
    });
}

#[tokio::test]
async fn undo_races_with_its_claim() {
    let database = Database::create().await;
    let (sql, other) = (database.connect().await, database.connect().await);
    // An undo of an unknown claim leaves no tombstone.
    assert_eq!(undo(&sql, "a").await.unwrap(), "kept");
    assert_eq!(count_rows(&sql, "SELECT FROM claimlock.claims").await, 0);

    execute(&sql, "BEGIN").await;
    grant(&sql).await;
    assert_eq!(undo(&other, "a").await, Err(SqlState::LOCK_NOT_AVAILABLE));
    execute(&sql, "COMMIT").await;
    assert_eq!(undo(&other, "a").await.unwrap(), "undone");

    // A delayed duplicate of the undone call is refused, and a new call is not.
    assert_eq!(sql_claim(&sql, "a", TAKE_OVER, 30_000).await, "lost");
    assert_eq!(sql_claim(&sql, "a/2", TAKE_OVER, 30_000).await, "claimed");
}

#[tokio::test]
async fn undo_restores_the_previous_state() {
    let sql = Database::create().await.connect().await;
    // Versions, fencing tokens and nonces stay used.
    let query = "SELECT jsonb_pretty(to_jsonb(c) - '{version,last_fencing_token,nonce}'::text[])
        FROM claimlock.claims c";
    let row = async || sql.query_one(query, &[]).await.unwrap().get::<_, String>(0);
    let renew = async |arguments: &str| try_call(&sql, "renew", "a", arguments).await.unwrap();
    let save = format!("NULL, 'half done', 0, {MAX_RETENTION_MS}, 's.1', 7, 7");
    let extend = format!("NULL, NULL, 0, {MAX_RETENTION_MS}, NULL, NULL, NULL");

    // The policy, the last holder, and its abandon's effect and `keep_checkpoint`.
    for case @ (policy, holder, abandon) in [
        (TAKE_OVER, "a", None),
        (TAKE_OVER, "a", Some("'UNKNOWN', false")),
        (TAKE_OVER, "a", Some("'NONE', false")),
        (TAKE_OVER, "a", Some("'NONE', true")),
        (TAKE_OVER, "b", Some("'NONE', false")),
        (MARK_UNCERTAIN, "a", Some("'NONE', false")),
    ] {
        truncate(&sql).await;
        assert_eq!(sql_claim(&sql, "a", policy, 0).await, "claimed");
        assert_eq!(renew(&save).await, "renewed");
        if holder != "a" {
            assert_eq!(sql_claim(&sql, holder, policy, 0).await, "claimed");
        }
        if let Some(abandon) = abandon {
            let rest = format!("{abandon}, 'a reason', {MAX_RETENTION_MS}");
            let result = try_call(&sql, "abandon_claim", holder, &rest).await;
            assert_eq!(result.unwrap(), "abandoned");
        }

        let before = row().await;
        assert_eq!(sql_claim(&sql, "gone", policy, 60_000).await, "claimed");
        assert_ne!(row().await, before, "{case:?}");
        assert_eq!(undo(&sql, "gone").await.unwrap(), "undone", "{case:?}");
        assert_eq!(row().await, before, "{case:?}");
        let expected = abandon.map_or("renewed", |_| "lost");
        assert_eq!(renew(&extend).await, expected, "{case:?}");
        assert_eq!(sql_claim(&sql, "next", policy, 0).await, "claimed");
    }
}
