//! More requests than Redis can serve.

use crate::support::leases::{long_claim, long_lock};
use crate::support::metrics::Scrape;
use crate::support::outcome::Request as _;
use crate::support::pipeline::Pipeline;
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim, complete, millis, renew_lock};
use crate::support::responses::assert_unavailable;
use crate::support::{BOUND, Outcome, eventually};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use std::cell::Cell;
use std::time::{Duration, Instant};
use tonic::{Request, Status};
use tonic_types::StatusExt as _;

const CONNECTIONS: usize = 6;
const CALLERS: usize = 5400;
const SECOND: Duration = Duration::from_secs(1);

/// Makes Redis the bottleneck without using CPU time.
async fn slow_down(redis: &RedisServer, period: Duration) -> ! {
    loop {
        redis.stop_process();
        tokio::time::sleep(period * 9 / 10).await;
        redis.resume_process();
        tokio::time::sleep(period / 10).await;
    }
}

#[tokio::test]
#[ignore = "make test-rest"]
async fn realtime_sheds_only_new_requests_without_wait() {
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &["--store-timeout", "5s"]).await;
    program.wait_until_ready().await;
    let holder = program.coordination().await;
    long_lock("r", "a").send(holder.clone()).await.unwrap();
    long_claim("k", "a").send(holder.clone()).await.unwrap();
    let clients = join_all((0..CONNECTIONS).map(|_| program.coordination())).await;
    let (shed, is_done) = (Cell::new(0_u32), Cell::new(false));
    let unused = Cell::new(None);

    let caller = async |n: usize| {
        let wait = millis(60_000).filter(|_| n.is_multiple_of(7));
        for round in (0..).take_while(|_| !is_done.get()) {
            let (client, name) = (clients[n % CONNECTIONS].clone(), format!("{n}-{round}"));
            let (mut key, mut lock) = (claim(&name, "b"), acquire(&name, "b"));
            (key.wait, lock.wait) = (wait, wait);
            let result = match (n + round) % 2 {
                0 => key.send(client).await,
                _ => lock.send(client).await,
            };
            match result {
                Ok(Outcome::Claimed(_) | Outcome::Acquired(_)) => {}
                Err(status) if wait.is_none() => {
                    assert_unavailable(&status, "OVERLOADED");
                    shed.set(shed.get() + 1);
                    let info = status.get_details_error_info().unwrap();
                    let not_executed = info
                        .metadata
                        .get("not_executed")
                        .is_some_and(|value| value == "true");
                    assert_eq!(
                        status.message().ends_with("; the request was not executed"),
                        not_executed
                    );
                    if not_executed {
                        unused.set(Some(name));
                    }
                }
                other => panic!("with wait {wait:?}: {other:?}"),
            }
        }
    };
    let holding = async {
        let deadline = Instant::now() + BOUND;
        while shed.get() < 500 {
            assert!(Instant::now() < deadline, "{} were shed", shed.get());
            let renewal = renew_lock("r", "a").send(holder.clone()).await;
            renewal.unwrap().renewed();
        }
        let completion = complete("k", "a", b"paid").send(holder.clone()).await;
        assert!(matches!(completion, Ok(Outcome::Completed(_))));
        is_done.set(true);
    };
    let callers = FuturesUnordered::from_iter((0..CALLERS).map(caller)).count();
    tokio::join!(callers, async {
        tokio::select! {
            _ = slow_down(&redis, SECOND) => {}
            () = holding => redis.resume_process(),
        }
    });

    let name = unused.take().expect("some were rejected in the queue");
    claim(&name, "c")
        .send(holder.clone())
        .await
        .unwrap()
        .claimed();
    acquire(&name, "c").send(holder).await.unwrap().acquired();
    let metrics = Scrape::at(program.http).await;
    assert_eq!(
        metrics.value("claimlock_shed_requests_total"),
        f64::from(shed.get())
    );
    let lines = eventually("the overload to be logged", async || {
        Some(program.log().matches("server overloaded").count()).filter(|lines| *lines > 0)
    });
    assert!(lines.await <= 200, "{}", program.log());
}

fn within_a_second<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(SECOND);
    request
}

/// Only the message distinguishes this from a rejection in a store's queue.
fn is_shed_on_arrival<T>(result: Result<T, Status>) -> bool {
    let status = result.err();
    let status = status.filter(|status| status.message().starts_with("server overloaded;"));
    status
        .inspect(|status| assert_unavailable(status, "OVERLOADED"))
        .is_some()
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_sheds_only_new_stub_calls_on_arrival() {
    let redis = RedisServer::start().await;
    let program = Program::ready(&redis.url(), &[]).await;
    let clients = join_all((0..CONNECTIONS).map(|_| program.coordination())).await;
    let stub = || clients[0].clone();
    long_lock("r", "a").send(stub()).await.unwrap().acquired();
    long_claim("k", "a").send(stub()).await.unwrap().claimed();
    let pipeline = Pipeline::open(&stub()).await;

    let caller = async |n: usize| {
        let mut client = clients[n % CONNECTIONS].clone();
        for round in 0..u32::MAX {
            let request = within_a_second(acquire(&format!("{n}-{round}"), "b"));
            let _ = tokio::join!(client.acquire_lock(request), tokio::time::sleep(SECOND));
        }
    };
    let checks = async {
        let (mut unary, mut pipelined) = (0, 0);
        while unary < 5 || pipelined < 5 {
            let new = || claim(&uuid::Uuid::new_v4().to_string(), "b");
            let [mut waiter, mut other_tenant, mut resumable] =
                [new(), new(), new()].map(within_a_second);
            waiter.get_mut().wait = millis(500);
            other_tenant.get_mut().tenant = "other".to_owned();
            resumable
                .metadata_mut()
                .insert("claimlock-resumable", "true".parse().unwrap());
            let calls = [
                (stub(), within_a_second(new())),
                (stub(), within_a_second(long_claim("k", "a"))),
                (stub(), waiter),
                (stub(), other_tenant),
                (stub(), resumable),
            ];
            let calls =
                calls.map(async |(mut client, call)| is_shed_on_arrival(client.claim(call).await));
            let shed = join_all(calls).await;
            assert_eq!(shed[1..], [false; 4]);
            unary += u32::from(shed[0]);
            let retry = within_a_second(long_lock("r", "a"));
            assert!(!is_shed_on_arrival(stub().acquire_lock(retry).await));
            let sent = pipeline.send_within(new(), Some(SECOND));
            pipelined += u32::from(is_shed_on_arrival(sent.result().await));
        }
    };
    tokio::select! {
        _ = slow_down(&redis, SECOND / 5) => {}
        _ = FuturesUnordered::from_iter((0..CALLERS / 2).map(caller)).count() => {}
        checked = tokio::time::timeout(SECOND * 90, checks) => checked.expect("calls are shed"),
    }
    redis.resume_process();
}
