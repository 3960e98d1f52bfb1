//! Uses what commit fe242b28 added to the Rust client. It is never edited.

use claimlock_client::{Client, Lock};
use std::time::Duration;

pub async fn run(endpoint: &str) {
    let client = &Client::connect_lazily(endpoint.to_owned()).unwrap().with_load_shedding(false);
    let work = |term: i64| async move {
        let leader = client.observe("scheduler").changed().await;
        leader.map(|leader| leader.unwrap().fencing_token == term)
    };
    assert!(client.lead(&Lock::new("scheduler"), work).await.unwrap());

    let group = client.lock_all(&[Lock::new("b"), Lock::new("a")], Duration::from_secs(60)).await.unwrap();
    let leader = client.leader("b").await.unwrap().unwrap();
    assert_eq!(group.run(async |group| group.fencing_token("b")).await.unwrap(), Some(leader.fencing_token));
}
