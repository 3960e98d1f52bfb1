//! Calls whose deadline passes while they wait for Redis.

use super::{LEASE, Proxied, STAGES, long_acquire, long_claim};
use crate::support::builders::*;
use crate::support::raw::{Raw, Sent, framed_message};
use crate::support::requests::{acquire, claim};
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
