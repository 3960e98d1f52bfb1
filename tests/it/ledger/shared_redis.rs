//! Two deployments with different ledgers on one Redis database.

use super::common::*;
use crate::support::logs::Logs;

#[tokio::test]
async fn deployments_stay_isolated_and_log_it() {
    let (logs, redis) = (Logs::capture(), RedisServer::start().await);
    let original = Database::create().await;
    let copy = original.backup().await;
    let mut deployments = Vec::new();
    for (database, name) in [(&original, "one"), (&copy, "two")] {
        let service = Service::with(&redis, on_ledger(&database.url())).await;
        wait_for_row(&database.connect().await, IMPORTED).await;
        deployments.push((service.coordination().await, name, service));
    }

    // The second deployment finds the first one's entry: completed, then in flight.
    for (client, name, _) in &deployments {
        client.call(claim("serial", name)).await.claimed();
        let completed = client.call(complete("serial", name, name.as_bytes())).await;
        completed.expect_completed(RETENTION);
        client.call(claim("concurrent", name)).await.claimed();
    }
    for (client, name, _) in &deployments {
        let request = complete("concurrent", name, name.as_bytes());
        client.call(request).await.expect_completed(RETENTION);
    }
    for _ in 0..2 {
        for key in ["serial", "concurrent"] {
            for (client, name, _) in &deployments {
                let replay = client.call(claim(key, "duplicate")).await.replay();
                assert_eq!(replay.response, Some(response(name.as_bytes())));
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
