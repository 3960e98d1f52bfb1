//! Checks of the test support without which other tests could pass vacuously.

use super::redis::RedisServer;

#[tokio::test]
async fn dump_detects_changes() {
    let redis = RedisServer::start().await;
    for (change, without_expiry) in [("SET k a", 1), ("APPEND k b", 1), ("EXPIRE k 600", 0)] {
        let before = redis.dump().await;
        redis.run(change).await;
        assert_ne!(redis.dump().await, before, "{change}");
        assert_eq!(redis.keys_without_expiry().await.len(), without_expiry);
    }
}
