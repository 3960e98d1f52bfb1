//! The sweep deletes what has expired, and nothing else.

use super::common::*;
use crate::support::ledger::TimedLedger;

const INSERT: &str = "INSERT INTO claimlock.claims (tenant, scope, key, version, sweep_at)";

fn swept(what: &str) -> String {
    format!("claimlock_ledger_swept_total{{what=\"{what}\"}}")
}

#[tokio::test]
async fn removes_expired_rows_and_responses() {
    let f = start().await;
    for key in ["expired", "erased", "live"] {
        f.charge(key).await;
    }
    let sql = connect(&f).await;
    let age = "UPDATE claimlock.claims SET ended = ended - interval '1 year',
            lease_end = lease_end - interval '1 year', expires = expires - interval '1 year'
            WHERE key = 'expired';
        UPDATE claimlock.claims SET response_until = ended WHERE key = 'erased';
        UPDATE claimlock.claims SET sweep_at = now()";
    execute(&sql, age).await;
    for what in ["deleted", "erased", "postponed"] {
        wait_until_above(&f.service, &swept(what), 0.0).await;
    }

    let query = "SELECT key, response_body IS NOT NULL FROM claimlock.claims ORDER BY key";
    let rows = sql.query(query, &[]).await.unwrap();
    let rows: Vec<(&str, bool)> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
    assert_eq!(rows, [("erased", false), ("live", true)]);
    flush(&f.redis).await;
    f.call(claim("expired", "b")).await.expect_grant(FIRST);
    let erased = f.call(claim("erased", "b")).await;
    erased.expect_replay(None, 1, RETENTION);
    f.assert_replay("live").await;
}

cases! { clock_jump_deletes_no_completed_claim:
    running_instance(false),
    new_instance(true),
}

async fn clock_jump_deletes_no_completed_claim(restarts: bool) {
    let ledger = TimedLedger::start().await;
    let mut f = start_on(on_ledger(&ledger.url)).await;
    f.charge("k").await;
    let sql = crate::support::postgres::connect(&ledger.url)
        .await
        .unwrap();
    let has_swept = "SELECT FROM claimlock.service WHERE swept_at IS NOT NULL";
    wait_for_row(&sql, has_swept).await;

    ledger.set_clock_offset(365.0 * 86_400.0);
    if restarts {
        f.service.stop().await.unwrap();
        f = Fixture::on(f.stores, on_ledger(&ledger.url)).await;
    }
    // A row that has expired by any clock shows that the sweep still runs.
    execute(
        &sql,
        &format!("{INSERT} VALUES ('t', '', 'old', 1, '2000-01-01')"),
    )
    .await;
    wait_until_above(&f.service, &swept("deleted"), 0.0).await;

    ledger.set_clock_offset(0.0);
    flush(&f.redis).await;
    f.assert_replay("k").await;
}

#[tokio::test]
async fn pause_after_full_batch_is_shared_and_bounded() {
    let database = Database::create().await;
    let (one, other) = (database.connect().await, database.connect().await);
    let rows = "SELECT 't', '', n::text, 1, '2000-01-01' FROM generate_series(1, 1000) n";
    execute(&one, &format!("{INSERT} {rows}")).await;
    let sweep = async |sql: &Client| -> Option<i64> {
        let sweep = "SELECT deleted FROM claimlock.sweep(500, 600000, 4000000000000000)";
        sql.query_one(sweep, &[]).await.unwrap().get(0)
    };
    assert_eq!(sweep(&one).await, Some(500));

    // The first extension allows for a slow machine. The second is like a backward clock jump.
    for (extension, deleted) in [("50 seconds", None), ("1 day", Some(500))] {
        let later = format!("sweep_not_before = sweep_not_before + interval '{extension}'");
        execute(&one, &format!("UPDATE claimlock.service SET {later}")).await;
        assert_eq!(sweep(&other).await, deleted);
    }
}
