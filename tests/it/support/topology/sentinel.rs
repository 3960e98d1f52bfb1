//! Three Sentinels that monitor one primary.

use crate::support::eventually;
use crate::support::redis::{self, ADMIN, RedisOptions, RedisServer, ServerMode};
use futures_util::future::join_all;
use std::collections::HashMap;

/// The name of the monitored primary.
pub const NAME: &str = "main";
/// The server's credentials on the Sentinels, which the data nodes do not accept.
pub const USER: &str = "discovery";
pub const PASSWORD: &str = "s3ntinel-s3cret";

/// Returns once each Sentinel knows the others and the replicas. `nodes[0]` is the primary.
pub(super) async fn start(nodes: &[RedisServer], options: RedisOptions) -> Vec<RedisServer> {
    let (port, admin_password) = (nodes[0].port(), redis::PASSWORD);
    let config = format!(
        "user default off
         user {ADMIN} on >{admin_password} &* +@all
         user {USER} on >{PASSWORD} +sentinel|master +sentinel|get-master-addr-by-name
         sentinel sentinel-user {ADMIN}
         sentinel sentinel-pass {admin_password}
         sentinel monitor {NAME} 127.0.0.1 {port} 2
         sentinel auth-user {NAME} {ADMIN}
         sentinel auth-pass {NAME} {admin_password}
         sentinel down-after-milliseconds {NAME} 3600000\n"
    );
    let options = RedisOptions {
        mode: ServerMode::Sentinel(config),
        ..options
    };
    let sentinels = join_all((0..3).map(|_| RedisServer::with(options.clone()))).await;
    for sentinel in &sentinels {
        // Speeds up discovery. A stall must not trigger TILT, which suspends failovers for 30 s.
        let timers = "SENTINEL DEBUG publish-period 50 tilt-trigger 3600000";
        sentinel.run(timers).await;
    }
    for sentinel in &sentinels {
        wait_for(sentinel, "num-other-sentinels", 2).await;
        wait_for(sentinel, "num-slaves", nodes.len() - 1).await;
    }
    for sentinel in &sentinels {
        // Restores the default: after four periods, a Sentinel reverts an unannounced promotion.
        sentinel.run("SENTINEL DEBUG publish-period 2000").await;
    }
    sentinels
}

/// Forces a failover on the last Sentinel, so the others may be down.
pub(super) async fn fail_over(sentinels: &[RedisServer], replica: &RedisServer) {
    let leader = sentinels.last().expect("three Sentinels");
    let command = format!("SENTINEL FAILOVER {NAME}");
    eventually("Sentinel to find an eligible replica", async || {
        leader.try_query::<()>(&command).await.ok()
    })
    .await;
    wait_for(leader, "port", replica.port().into()).await;
}

/// Waits until a field of `SENTINEL MASTER` has a value.
async fn wait_for(sentinel: &RedisServer, field: &str, value: usize) {
    let command = format!("SENTINEL MASTER {NAME}");
    eventually(&format!("Sentinel to report {field} {value}"), async || {
        let fields: HashMap<String, String> = sentinel.query(&command).await;
        (fields[field] == value.to_string()).then_some(())
    })
    .await;
}
