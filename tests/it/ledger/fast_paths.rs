//! The set-based functions of group commit.

use super::common::*;
use crate::support::logs::Logs;
use crate::support::postgres::create_worker;

#[tokio::test]
async fn match_the_general_functions() {
    let server = Postgres::pooled(true).await;
    let sql = server.database().await.connect().await;
    execute(&sql, include_str!("fast_paths.sql")).await;
    let run = async |completed: Option<&Vec<i32>>, end| -> (Vec<i32>, Option<i64>, Vec<String>) {
        execute(&sql, "BEGIN").await;
        let row = sql.query_one("SELECT * FROM run($1)", &[&completed]).await;
        execute(&sql, end).await;
        row.map(|row| (row.get(0), row.get(1), row.get(2))).unwrap()
    };
    let (mut claims, mut completions, mut seen) = (0, 0, String::new());
    for round in 0..200 {
        server.freeze_clock(round * SECOND / 2);
        execute(&sql, &format!("SELECT generate({round})")).await;
        let (completed, inserted, fast) = run(None, "ROLLBACK").await;
        assert_eq!(fast, run(Some(&completed), "COMMIT").await.2, "{round}");
        claims += inserted.unwrap();
        completions += completed.len();
        seen.extend(fast);
    }
    assert!(claims > 100 && completions > 50, "{claims} {completions}");
    for word in "none in_flight given_up abandoned replay mismatch uncertain lost late".split(' ') {
        assert!(seen.contains(&format!(": \"{word}\"")), "{word}");
    }
}

/// A batch of one claim, to be followed by a condition on the kind of its reply.
fn claim_batch(not_after: &str) -> String {
    let rest = "'{0}', '{9}', '{t}', '{s}', '{k}', '{token-of-a-test-a}', '{n}', '{f}', '{0,1}',
        '{o}', '{h}', '{600000}', '{9}', '{1}', '{9}', '{o}'";
    format!("SELECT FROM claimlock.claim_batch(ARRAY[{not_after}], {rest}) WHERE (told).kind")
}

#[tokio::test]
async fn slow_insert_grants_nothing() {
    let sql = Database::create().await.connect().await;
    let delay = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_sleep(1); RETURN NEW; END';
        CREATE TRIGGER slow BEFORE INSERT ON claimlock.claims FOR EACH ROW EXECUTE FUNCTION slow()";
    execute(&sql, delay).await;
    let late = claim_batch("claimlock.us(now()) + 900000") + " = 'late'";
    assert_eq!(count_rows(&sql, &late).await, 1);
    assert_eq!(count_rows(&sql, "SELECT FROM claimlock.claims").await, 0);
}

#[tokio::test]
async fn do_not_wait_for_an_application() {
    let database = Database::create().await;
    let (sql, app) = (database.connect().await, database.connect().await);
    let claim = claim_batch("9000000000000000");
    assert_eq!(count_rows(&sql, &format!("{claim} = 'claimed'")).await, 1);
    let abandon = "BEGIN; SELECT claimlock.abandon('t', 's', 'k', 'token-of-a-test-a')";
    execute(&app, abandon).await;
    assert_eq!(count_rows(&sql, &format!("{claim} = 'open'")).await, 1);
    let complete = "SELECT FROM claimlock.complete_batch('{9000000000000000}', '{t}', '{s}', '{k}',
        '{token-of-a-test-a}', '{d}', '{0,1}', '{f}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}')";
    assert_eq!(count_rows(&sql, complete).await, 0);
    execute(&app, "ROLLBACK").await;
    assert_eq!(count_rows(&sql, complete).await, 1);
}

/// Completes keys concurrently with different responses, and replays them from the ledger.
async fn load(f: &Fixture) {
    let prefix = claimlock_client::new_token();
    let stored = for_keys(&prefix, 40, async |key| {
        f.call(claim(key, "a")).await.expect_grant(FIRST);
        let mut request = complete(key, "a", key.as_bytes());
        let headers = (0..key.bytes().last().unwrap() % 3).map(|number| Header {
            name: format!("h{number}"),
            value: key.to_owned().into(),
        });
        request.response.as_mut().unwrap().headers = headers.collect();
        f.call(request.clone()).await;
        (claim(key, "b"), request.response)
    });
    let replays = stored.await.into_iter().map(async |(claim, response)| {
        assert_eq!(f.call(claim).await.replay().response, response);
    });
    flush(&f.redis).await;
    join_all(replays).await;
}

#[tokio::test]
async fn need_a_grant() {
    let (logs, database) = (Logs::capture(), Database::create().await);
    let (sql, user) = (database.connect().await, database.name());
    create_worker(&sql, user).await;
    let function = "FUNCTION claimlock.claim_batch";
    execute(&sql, &format!("REVOKE ALL ON {function} FROM {user}")).await;
    let f = start_on(on_ledger(&as_user(&database.url(), user))).await;
    load(&f).await;

    let record = "ALTER TABLE claimlock.claims ADD query text;
        ALTER TABLE claimlock.claims ALTER query SET DEFAULT current_query()";
    execute(&sql, record).await;
    execute(&sql, &format!("GRANT EXECUTE ON {function} TO {user}")).await;
    eventually("the fast paths to run", async || {
        load(&f).await;
        let fast = "SELECT FROM claimlock.claims WHERE query LIKE '%claim_batch%'";
        (count_rows(&sql, fast).await > 0).then_some(())
    })
    .await;

    let warnings = || logs.count("ledger fast paths are disabled");
    assert_eq!(warnings(), 1);
    let revoke = format!("REVOKE ALL ON FUNCTION claimlock.complete_batch FROM {user}");
    execute(&sql, &revoke).await;
    load(&f).await;
    eventually("a warning", async || (warnings() == 2).then_some(())).await;
}
