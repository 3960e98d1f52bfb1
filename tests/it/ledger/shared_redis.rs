//! Two deployments with different ledgers on one Redis database.

use super::world::{flush, on_ledger, wait_for_row};
use crate::support::answers::{claimed, completed, replay};
use crate::support::logs::Logs;
use crate::support::postgres::Database;
use crate::support::redis::RedisServer;
use crate::support::requests::{claim, complete, response};
use crate::support::service::Service;

#[tokio::test]
async fn each_deployment_serves_only_its_own_claims_and_logs_the_mistake() {
    let (logs, redis) = (Logs::capture(), RedisServer::start().await);
    let original = Database::create().await;
    let copy = original.backup().await;
    let mut deployments = Vec::new();
    for (database, name) in [(&original, "one"), (&copy, "two")] {
        let service = Service::with(&redis, on_ledger(&database.url())).await;
        let imported = "SELECT FROM claimlock.service WHERE imported_at IS NOT NULL";
        wait_for_row(&database.connect().await, imported).await;
        deployments.push((service.coordination().await, name, service));
    }

    // The second deployment finds the first one's entry: completed, then in flight.
    for (client, name, _) in &mut deployments {
        claimed(client.claim(claim("serial", name)).await);
        completed(
            client
                .complete(complete("serial", name, name.as_bytes()))
                .await,
        );
        claimed(client.claim(claim("concurrent", name)).await);
    }
    for (client, name, _) in &mut deployments {
        completed(
            client
                .complete(complete("concurrent", name, name.as_bytes()))
                .await,
        );
    }
    for _ in 0..2 {
        for key in ["serial", "concurrent"] {
            for (client, name, _) in &mut deployments {
                let replayed = replay(client.claim(claim(key, "duplicate")).await);
                assert_eq!(replayed.response, Some(response(name.as_bytes())));
            }
        }
        flush(&redis).await;
        deployments.reverse();
    }

    let advice = "give each deployment its own redis database";
    let mut errors = logs.all();
    errors.retain(|line| line["level"] == "ERROR" && line.to_string().contains(advice));
    assert_eq!(errors.len(), 2, "one for each deployment");
}
