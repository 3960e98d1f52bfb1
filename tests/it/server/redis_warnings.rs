//! Warnings about a Redis that may lose data, refuses writes or is unreachable.

use crate::support::eventually;
use crate::support::outcome::Request as _;
use crate::support::program::Program;
use crate::support::redis::{RedisOptions, RedisServer};
use crate::support::requests::claim;
use crate::support::responses::assert_store_unavailable;
use crate::support::service::http_status;

#[tokio::test]
async fn unsafe_configuration() {
    // Redis's arguments, whether the user may run CONFIG, and the text of the one warning.
    let cases: [(&[&str], _, &[&str]); _] = [
        (&["--appendonly", "yes"], true, &[]),
        (&["--appendonly", "yes"], false, &["CONFIG"]),
        (&[], true, &["appendonly"]),
        (&["--save", "3600 1"], true, &["snapshot", "3600 1"]),
        (
            &["--appendonly", "yes", "--maxmemory-policy", "allkeys-lru"],
            true,
            &["allkeys-lru", "noeviction"],
        ),
    ];
    for (args, is_admin, expected) in cases {
        let options = RedisOptions {
            args: args.iter().map(|arg| (*arg).to_owned()).collect(),
            ..RedisOptions::default()
        };
        let redis = RedisServer::with(options).await;
        let url = if is_admin {
            redis.admin_url()
        } else {
            redis.url()
        };
        let program = Program::serve(&url, &["--store-timeout", "30s"]).await;
        program.wait_until_ready().await;
        let connected =
            async || Some(program.log()).filter(|log| log.contains("INFO claimlock::store"));
        let log = eventually("the connection", connected).await;
        let warnings: String = log.lines().filter(|line| line.contains("WARN")).collect();
        assert_eq!(
            warnings.matches("WARN").count(),
            expected.len().min(1),
            "{log}"
        );
        assert!(expected.iter().all(|text| warnings.contains(text)), "{log}");
        assert_eq!(
            warnings.contains("snapshot"),
            expected.contains(&"snapshot")
        );
    }
}

#[tokio::test]
async fn not_ready_while_writes_are_refused() {
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &[]).await;
    program.wait_until_ready().await;
    let call = async || claim("k", "a").send(program.coordination().await).await;
    redis.run("CONFIG SET min-replicas-to-write 1").await;
    assert_store_unavailable(&call().await.unwrap_err());
    let not_ready = async || {
        http_status(program.http, "/readyz")
            .await
            .filter(|s| *s == 503)
    };
    eventually("/readyz to fail", not_ready).await;
    redis.run("CONFIG SET min-replicas-to-write 0").await;
    program.wait_until_ready().await;
    call().await.unwrap().claimed();
}

#[tokio::test]
async fn connection_error_names_its_cause_once() {
    let options = RedisOptions {
        tcp: true,
        ..RedisOptions::default()
    };
    let redis = RedisServer::with(options).await;
    redis.run("CONFIG SET requirepass right").await;
    for (address, cause) in [
        (redis.host(), "Authentication required"),
        (
            format!(":wrong@{}", redis.host()),
            "invalid username-password pair",
        ),
        ("127.0.0.1:1".to_owned(), "refused"),
    ] {
        let program = Program::serve(&format!("redis://{address}"), &["--store-timeout=1s"]).await;
        let line = program.redis_outage(cause).await;
        assert_eq!(line.matches(cause).count(), 1, "{line}");
    }
}
