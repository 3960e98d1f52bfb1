//! The Pipeline stream: many concurrent calls, each with the result of its unary RPC.

mod backpressure;
mod cancellation;
mod drain;
mod malformed;
mod parity;
mod store_faults;

use crate::support::failures::error_details;
use crate::support::leases::*;
use crate::support::metrics::Scrape;
use crate::support::pipeline::{Pipeline, Pipelined as _, Sent, pipeline_request};
use crate::support::program::Program;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::requests::*;
use crate::support::service::{coordination, patient, store_timeout, unbatched};
use crate::support::{BOUND, Backend, Fixture, behaviour, eventually};
use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as CallResult;
use claimlock_client::proto::*;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::Code;

async fn open(f: &Fixture) -> Pipeline {
    Pipeline::open(&f.client()).await
}

/// Sends claims of the keys `{prefix}0`, `{prefix}1` and so on.
fn send_claims(pipe: &Pipeline, prefix: &str, count: usize) -> Vec<Sent<ClaimRequest>> {
    let send = |n| pipe.send(long_claim(&format!("{prefix}{n}"), "a"));
    (0..count).map(send).collect()
}

async fn assert_new_grants(claims: Vec<Sent<ClaimRequest>>) {
    for sent in claims {
        assert!(!sent.outcome().await.claimed().already_held);
    }
}

/// Excludes the health checks' script for the list of instances, which alone calls HGETALL.
async fn scripts_run(f: &Fixture) -> usize {
    let background = f.redis.calls("hgetall").await;
    (f.redis.calls("evalsha").await - background) as usize
}

/// Completes the key `large` with a response of 1 MiB.
async fn store_large(f: &Fixture) {
    f.call(long_claim("large", "a")).await.claimed();
    f.call(complete("large", "a", &vec![7; 1 << 20])).await;
}

/// A server process with a long store timeout.
async fn start_program(f: &Fixture, flags: &[&str]) -> Program {
    let flags = [&["--store-timeout=60s"], flags].concat();
    let program = Program::serve(&f.redis.url(), &flags).await;
    program.wait_until_ready().await;
    program
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_ten_thousand_calls() {
    let f = Fixture::start(Backend::Redis).await;
    let pipe = open(&f).await;
    assert_new_grants(send_claims(&pipe, "k", 10_000)).await;
    assert!(scripts_run(&f).await < 5000, "calls were not batched");
    pipe.finish().await.unwrap();
}

/// One script that returned them all would block Redis.
#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_large_replays_are_not_batched() {
    let f = Fixture::start(Backend::Redis).await;
    let pipe = open(&f).await;
    store_large(&f).await;
    let before = scripts_run(&f).await;
    for outcome in join_all((0..32).map(|_| pipe.call(claim("large", "b")))).await {
        outcome.replay();
    }
    assert!(scripts_run(&f).await >= before + 32);
}

#[behaviour(claims, locks)]
async fn waiters_do_not_block_other_calls(f: &mut Fixture) {
    let pipe = open(f).await;
    hold_lock(f, "r").await;
    hold_claim(f, "k").await;
    let lock = pipe.send(waiting_lock("r", "b"));
    let key = pipe.send(waiting_claim("k", "b"));
    assert_new_grants(send_claims(&pipe, "k", 20)).await;
    assert!(lock.is_pending() && key.is_pending());
    pipe.call(release("r", "a")).await.released();
    pipe.call(complete("k", "a", b"done")).await;
    assert!(!lock.outcome().await.acquired().already_held);
    key.outcome().await.replay();
    pipe.finish().await.unwrap();
}

#[behaviour(locks, fifo)]
async fn waiters_are_served_in_order(f: &mut Fixture) {
    let pipe = open(f).await;
    pipe.call(long_lock("r", "0")).await.acquired();
    let mut waiters = Vec::new();
    for n in 1..=8 {
        waiters.push(pipe.send(waiting_lock("r", &n.to_string())));
        wait_for_queue(f, "r", n).await;
    }
    for (holder, waiter) in waiters.into_iter().enumerate() {
        pipe.call(release("r", &holder.to_string()))
            .await
            .released();
        waiter.outcome().await.acquired();
    }
}
