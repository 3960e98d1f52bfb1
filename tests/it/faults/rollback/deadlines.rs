//! Calls whose deadline passes while they wait for Redis.

use super::{LEASE, Proxied, STAGES, long_acquire, long_claim};
use crate::support::builders::*;
use crate::support::leases::when_free;
use crate::support::raw::{Raw, Sent, framed_message};
use crate::support::requests::{acquire, claim};
use crate::support::{Backend, Fixture};
use futures_util::future::join_all;
use tonic::Code;

#[tokio::test]
async fn grants_and_waiters_are_rolled_back() {
    let (f, mut p) = Proxied::start().await;
    for stage in STAGES {
        let [key, free, busy] = &["key", "free", "busy"].map(|s| format!("{s}-{stage:?}"));
        f.call(acquire(busy, "holder")).await.acquired();
        let waiter = long_acquire(busy, "late").wait(LEASE);
        let requests = [
            (key, "Claim", framed_message(&long_claim(key, "late"))),
            (
                free,
                "AcquireLock",
                framed_message(&long_acquire(free, "late")),
            ),
            (busy, "AcquireLock", framed_message(&waiter)),
        ];
        p.stall(&f, stage).await;
        let mut calls = Vec::new();
        for (name, method, message) in requests {
            // A raw client has no timer, so only the server enforces the deadline.
            let raw = Raw::to(&p.service).await;
            let headers = [("grpc-timeout", "2S")];
            let mut call =
                Box::pin(async move { raw.call(method, &headers, Sent::all(message)).await });
            p.drive(&f, name, &mut call).await;
            calls.push(call);
        }
        for status in join_all(calls).await {
            assert_eq!(status.code(), Code::DeadlineExceeded, "{status:?}");
        }
        p.resume(&f, 3).await;

        f.call(claim(key, "next")).await.claimed();
        f.call(acquire(free, "next")).await.acquired();
        assert_eq!(f.call(acquire(busy, "next")).await.held().queue_length, 0);
    }
    f.finish().await;
}

/// Redis replies in time, but the server has no CPU time until after the deadline.
#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "stalls the in-process server")]
async fn late_response_carries_no_grant() {
    let f = Fixture::start(Backend::Redis).await;
    let raw = Raw::to(&f.service).await;
    let requests = [
        ("Claim", framed_message(&long_claim("k", "late"))),
        ("AcquireLock", framed_message(&long_acquire("r", "late"))),
    ];
    let headers = [("grpc-timeout", "1S")];
    let calls = requests.map(|(method, message)| raw.call(method, &headers, Sent::all(message)));
    f.redis.stop_process();
    let (statuses, ()) = tokio::join!(join_all(calls), async {
        // These need no store, and are read after the calls because they share the connection.
        for _ in 0..10 {
            raw.call("Claim", &[], Sent::nothing()).await;
        }
        f.redis.resume_process();
        std::thread::sleep(secs(1));
    });
    for status in statuses {
        assert_eq!(status.code(), Code::DeadlineExceeded, "{status:?}");
    }
    when_free(&f, claim("k", "next")).await.claimed();
    when_free(&f, acquire("r", "next")).await.acquired();
    f.finish().await;
}
