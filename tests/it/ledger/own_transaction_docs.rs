//! Runs the examples in docs/guides/complete-in-your-transaction.md.

use super::application::header;
use super::common::*;
use crate::support::pages::{blocks, page};
use crate::support::postgres;
use tokio_postgres::error::SqlState;

fn examples(language: &str) -> Vec<String> {
    let mut blocks = blocks(&page("guides/complete-in-your-transaction.md"));
    blocks.retain(|block| block.language == language);
    blocks.into_iter().map(|block| block.text).collect()
}

#[tokio::test]
async fn sql_pays_once_and_is_replayed() {
    let sql = examples("sql");
    let (setup, pay, give_up) = (&sql[0], &sql[1], &sql[2]);
    let f = start().await;
    execute(&connect(&f).await, setup).await;
    let shop = postgres::connect(&as_user(ledger_url(&f), "shop"))
        .await
        .unwrap();
    for key in ["order-1001", "order-1002"] {
        let mut request = claim(key, "a");
        request.claim_token = "token-of-the-claim".to_owned();
        f.call(request).await.claimed();
    }

    execute(&shop, pay).await;
    flush(&f.redis).await;
    let mut paid = response(br#"{"paid": 4200}"#);
    paid.headers = vec![header(("content-type", "application/json"))];
    let replay = f.call(claim("order-1001", "b")).await;
    replay.expect_replay(Some(&paid), 1, RETENTION);
    let again = shop.batch_execute(pay).await.unwrap_err();
    assert_eq!(again.code(), Some(&SqlState::UNIQUE_VIOLATION));
    execute(&shop, "ROLLBACK").await;

    execute(&shop, give_up).await;
    flush(&f.redis).await;
    f.call(claim("order-1002", "b")).await.claimed();
}
