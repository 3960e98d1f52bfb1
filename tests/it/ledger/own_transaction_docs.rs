//! What docs/own-transaction.md says is done as it stands there.

use super::application::World;
use crate::support::claims::{Answer, RETENTION};
use crate::support::pages::{blocks, page, repository};
use crate::support::postgres::connect;
use crate::support::requests::claim;
use claimlock::rpc::proto::{ClaimRequest, Header, StoredResponse};
use std::fs;
use tokio_postgres::error::SqlState;

#[tokio::test]
async fn the_sql_of_the_page_pays_once_and_has_the_response_replayed() {
    let page = page("own-transaction.md");
    let blocks = blocks(&page);
    let mut sql = blocks.iter().filter(|block| block.language == "sql");
    let mut next = || sql.next().expect("the page has three").text.as_str();
    let (once, each_time, give_up) = (next(), next(), next());

    let world = World::start().await;
    let owner = world.database.connect().await;
    let made = format!("DROP TABLE payments; {once}");
    owner.batch_execute(&made).await.expect("it may");
    let as_shop = world.database.url().replace("postgres@", "shop@");
    let shop = connect(&as_shop).await.expect("the page made the user");

    let of_the_page = |key: &str| ClaimRequest {
        claim_token: "token-of-the-claim".to_owned(),
        ..claim(key, "a")
    };
    for key in ["order-1001", "order-1002"] {
        let granted = world.ask(of_the_page(key)).await;
        assert!(matches!(granted, Answer::Claimed(_)), "{granted:?}");
    }
    shop.batch_execute(each_time).await.expect("it may");
    world.lose_redis().await;
    let response = StoredResponse {
        status: 201,
        headers: vec![Header {
            name: "content-type".to_owned(),
            value: "application/json".into(),
        }],
        body: r#"{"paid": 4200}"#.into(),
    };
    let answer = world.ask(claim("order-1001", "b")).await;
    answer.expect_replay(Some(&response), 1, RETENTION);

    let again = shop.batch_execute(each_time).await;
    let error = again.expect_err("it is paid for");
    assert_eq!(error.code(), Some(&SqlState::UNIQUE_VIOLATION));
    shop.batch_execute("ROLLBACK").await.expect("it may");

    shop.batch_execute(give_up).await.expect("it may");
    world.lose_redis().await;
    let next = world.ask(claim("order-1002", "b")).await;
    assert!(matches!(next, Answer::Claimed(_)), "{next:?}");
}

#[test]
fn the_program_of_the_page_is_the_one_that_is_run() {
    let page = page("own-transaction.md");
    let blocks = blocks(&page);
    let quoted = blocks.iter().find(|block| block.language == "python");
    let program = repository().join("examples/own-transaction/pay.py");
    let program = fs::read_to_string(program).expect("the page names it");
    assert!(program.contains(&quoted.expect("the page has one").text));
}
