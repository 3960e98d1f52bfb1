//! Checks of the test support without which other tests could pass vacuously.

use super::redis::{RedisOptions, RedisServer};
use super::{eventually, saw};
use std::collections::HashSet;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, TcpStream};

#[tokio::test]
async fn dump_detects_changes() {
    let redis = RedisServer::start().await;
    for (change, without_expiry) in [
        ("SET k a", 1),
        ("APPEND k b", 1),
        ("EXPIRE k 600", 0),
        ("HSET h field a", 1),
        ("HSET h field b", 1),
    ] {
        let before = redis.dump().await;
        redis.run(change).await;
        assert_ne!(redis.dump().await, before, "{change}");
        assert_eq!(redis.keys_without_expiry().await.len(), without_expiry);
    }
}

fn any_port() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap()
}

#[tokio::test]
async fn killed_server_keeps_its_port() {
    let options = RedisOptions {
        tcp: true,
        ..RedisOptions::default()
    };
    let mut redis = RedisServer::with(options).await;
    redis.kill();
    let refused = TcpStream::connect(redis.tcp_addr()).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);

    // The control. The kernel picks from some 7,000 ports, so nearly all of these come up again.
    let released: HashSet<_> = (0..100).map(|_| any_port()).collect();
    let assigned: HashSet<_> = (0..30_000).map(|_| any_port()).collect();
    assert!(!assigned.is_disjoint(&released));
    assert!(!assigned.contains(&redis.tcp_addr()));
    redis.restart().await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "a 7; last saw:\n  the number: 6")]
async fn timed_out_wait_reports_what_it_saw() {
    eventually("a 7", async || (saw("the number", 6) == 7).then_some(())).await;
}
