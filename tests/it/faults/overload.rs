//! More requests than Redis can serve.

use crate::support::leases::{long_claim, long_lock};
use crate::support::metrics::Scrape;
use crate::support::outcome::Request as _;
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim, complete, millis, renew_lock};
use crate::support::responses::assert_unavailable;
use crate::support::{BOUND, Outcome, eventually};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use std::cell::Cell;
use std::time::{Duration, Instant};
use tonic_types::StatusExt as _;

const CONNECTIONS: usize = 6;
const CALLERS: usize = 5400;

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
                    // Released clients read the message.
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
            _ = slow_down(&redis) => {}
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
