//! More requests than Redis can serve.

use crate::support::answers::{acquired, assert_unavailable, claimed, completed, lock_renewed};
use crate::support::metrics::Scrape;
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim, complete, millis, renew_lock};
use crate::support::{BOUND, eventually};
use claimlock::rpc::proto::{AcquireLockRequest, ClaimRequest};
use futures_util::future::join_all;
use std::cell::Cell;
use std::time::{Duration, Instant};

const CONNECTIONS: usize = 6;
const CALLERS: usize = 5400;
const HOUR_MILLIS: u64 = 3_600_000;

/// Makes Redis the bottleneck without using CPU time.
async fn slow_down(redis: &RedisServer) -> ! {
    loop {
        redis.stop_process();
        tokio::time::sleep(Duration::from_millis(900)).await;
        redis.resume_process();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn realtime_an_overload_sheds_only_new_requests_that_cannot_wait() {
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &["--store-timeout", "5s"]).await;
    program.is_ready().await;
    let mut holder = program.coordination().await;
    let lock = AcquireLockRequest {
        lease: millis(HOUR_MILLIS),
        ..acquire("held", "a")
    };
    acquired(holder.acquire_lock(lock).await);
    claimed(holder.claim(claim("held", "a")).await);
    let clients = join_all((0..CONNECTIONS).map(|_| program.coordination())).await;
    let (shed, is_over) = (Cell::new(0_u32), Cell::new(false));

    let caller = async |number: usize| {
        let mut client = clients[number % CONNECTIONS].clone();
        let wait = number.is_multiple_of(7).then(|| millis(60_000)).flatten();
        for round in (0..).take_while(|_| !is_over.get()) {
            let name = format!("{number}-{round}");
            let result = if round % 2 == number % 2 {
                let request = ClaimRequest {
                    wait,
                    ..claim(&name, "b")
                };
                client
                    .claim(request)
                    .await
                    .map(|response| drop(claimed(Ok(response))))
            } else {
                let request = AcquireLockRequest {
                    wait,
                    ..acquire(&name, "b")
                };
                client
                    .acquire_lock(request)
                    .await
                    .map(|response| drop(acquired(Ok(response))))
            };
            if let Err(status) = result {
                assert_eq!(wait, None, "a request that may wait failed: {status:?}");
                assert_unavailable(&status, "OVERLOADED");
                shed.set(shed.get() + 1);
            }
        }
    };
    let holding = async {
        let deadline = Instant::now() + BOUND;
        while shed.get() < 500 {
            assert!(Instant::now() < deadline, "{} were shed", shed.get());
            lock_renewed(holder.renew_lock(renew_lock("held", "a")).await);
        }
        completed(holder.complete(complete("held", "a", b"paid")).await);
        is_over.set(true);
    };
    let callers: futures_util::stream::FuturesUnordered<_> = (0..CALLERS).map(caller).collect();
    let callers = futures_util::StreamExt::count(callers);
    tokio::select! {
        _ = slow_down(&redis) => {}
        _ = async { tokio::join!(callers, holding) } => {}
    }
    redis.resume_process();

    let counted = Scrape::at(program.http)
        .await
        .value("claimlock_shed_requests_total");
    assert_eq!(counted, f64::from(shed.get()));
    let lines = eventually("the overload to be logged", async || {
        Some(program.log().matches("server overloaded").count()).filter(|lines| *lines > 0)
    });
    assert!(lines.await <= 200, "{}", program.log());
}
