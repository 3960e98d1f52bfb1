//! When the Redis clock jumps or data is lost, fencing tokens increase and nothing is granted late.

use crate::support::builders::*;
use crate::support::failures::error_details;
use crate::support::metrics::Scrape;
use crate::support::outcome::Request;
use crate::support::requests::{abandon, acquire, claim, release};
use crate::support::service::{assert_absent, patient, store_timeout, tolerant, unbatched};
use crate::support::{Backend, Fixture, eventually};
use claimlock_client::proto::AbandonEffect;
use futures_util::future::join_all;
use std::cell::Cell;
use tonic::Code;

const HOUR: f64 = 3600.0;

#[tokio::test]
async fn fencing_tokens_increase() {
    let mut f = Fixture::with(Backend::Redis, tolerant(patient())).await;
    let mut fences = vec![0];
    // The clock offset, and how the data is lost.
    let faults = [
        (0.0, ""),
        (0.0, "flush"),
        (0.0, "restart"),
        (-HOUR, ""),
        (-HOUR, ""),
        (-HOUR, "flush"),
        (-HOUR, "restart"),
        (HOUR, ""),
        (0.0, "flush"),
    ];
    for (step, (offset, loss)) in faults.into_iter().enumerate() {
        f.redis.set_clock_offset(offset);
        match loss {
            "flush" => f.redis.run("FLUSHALL").await,
            "restart" => f.redis.restart().await,
            _ => {}
        }
        let name = &step.to_string();
        // Also for a key and a resource that have never been used.
        for id in ["same", name] {
            fences.push(f.call(claim(id, name)).await.claimed().fencing_token);
            fences.push(f.call(acquire(id, name)).await.acquired().fencing_token);
            f.call(abandon(id, name, AbandonEffect::None)).await;
            f.call(release(id, name)).await.released();
        }
        assert!(fences.is_sorted_by(|a, b| a < b), "step {step}: {fences:?}");
    }
    let span = fences.last().unwrap() - fences[1];
    assert!(span > 3_500_000_000, "tokens follow the clock: {span}");
    f.finish().await;
}

#[tokio::test]
async fn forward_jump_costs_one_retry() {
    let mut f = Fixture::start(Backend::Redis).await;
    let series = "claimlock_store_duration_seconds_count{script=\"claim\"}";
    let claims = async |f: &Fixture| Scrape::of(&f.service).await.value(series) as u64;
    let mut retries = 0;
    for jump in 0..8 {
        let before = claims(&f).await;
        f.advance(secs(3600));
        f.call(claim(&jump.to_string(), "a")).await.claimed();
        // One, if a clock check has just seen the jump.
        let calls = claims(&f).await - before;
        assert!((1..=2).contains(&calls), "{calls}");
        retries += calls - 1;
    }
    assert!(retries > 0);
    f.finish().await;
}

#[tokio::test]
async fn no_call_fails_during_forward_jumps() {
    let f = Fixture::start(Backend::Redis).await;
    let is_done = Cell::new(false);
    let jumps = async {
        for jump in 1..=10 {
            f.redis.set_clock_offset(f64::from(jump) * HOUR);
            tokio::time::sleep(ms(100)).await;
        }
        is_done.set(true);
    };
    let calls = join_all((0..30).map(async |caller| {
        for round in (0..).take_while(|_| !is_done.get()) {
            let key = format!("{caller}-{round}");
            f.call(claim(&key, "a")).await.claimed();
        }
    }));
    tokio::join!(jumps, calls);
    f.finish().await;
}

#[tokio::test]
async fn no_late_grant_after_backward_jump() {
    // The second jump is small compared with the first.
    for offsets in [&[-24.0 * HOUR][..], &[-24.0 * HOUR, -24.1 * HOUR]] {
        // With one connection that has never broken, only clock checks send HELLO. TIME is also
        // sent by probes, whose replies are discarded.
        let mut settings = unbatched(store_timeout(secs(2)));
        settings.redis_connections = 1;
        let f = Fixture::with(Backend::Redis, settings).await;
        let wait_for_calls = async |command, count| {
            let has_run = async || (f.redis.calls(command).await >= count).then_some(());
            eventually(command, has_run).await;
        };
        for offset in offsets {
            f.redis.set_clock_offset(*offset);
            // The server has processed one clock check once it sends the next.
            wait_for_calls("hello", f.redis.calls("hello").await + 2).await;
        }
        let scripts = f.redis.calls("evalsha").await;
        let names = Vec::from_iter((0..10).map(|number| format!("{} {number}", offsets.len())));
        f.redis.stop_process();
        join_all(names.iter().map(async |name| {
            let claimed = claim(name, "a").send(f.client());
            let acquired = acquire(name, "a").send(f.client());
            for result in <[_; 2]>::from(tokio::join!(claimed, acquired)) {
                let error = error_details(&result.unwrap_err());
                assert_eq!(
                    (error.code, &*error.reason),
                    (Code::Unavailable, "STORE_UNAVAILABLE")
                );
            }
        }))
        .await;
        f.redis.resume_process();
        wait_for_calls("evalsha", scripts + 1).await;
        f.service.wait_until_ready().await;
        for name in &names {
            assert_absent(&mut f.admin(), name).await;
        }
        f.finish().await;
    }
}
