//! What a stream is told when the service shuts down.

use super::*;
use crate::support::failures::told;
use crate::support::program::Program;
use nix::sys::signal::Signal;
use std::time::Instant;
use tonic::{Code, Status};

fn is_draining(status: &Status) -> bool {
    let told = told(status);
    told.code == Code::Unavailable && told.reason == "DRAINING" && told.retry_after.is_some()
}

#[tokio::test]
async fn calls_in_flight_finish_at_a_drain_and_those_that_wait_or_are_new_are_told() {
    const CALLS: usize = 1_000;
    let World {
        redis,
        service,
        stream,
        ..
    } = World::start().await;
    acquired(stream.ask(waits_for("lock", "a")).await);
    let waiter = stream.send(waits_for("lock", "b"));
    let idle = Pipeline::open(&service.coordination().await).await;
    acquired(idle.ask(acquire("another", "a")).await);
    redis.stop_process();
    let in_flight: Vec<_> = (0..CALLS)
        .map(|number| {
            stream.send(crate::support::requests::renew_lock(
                "lock",
                &number.to_string(),
            ))
        })
        .collect();
    // Answered without the store, and so after all of them were taken.
    stream
        .ask(claim("", ""))
        .await
        .expect_err("it is malformed");
    let stopping = tokio::spawn(service.stop());
    let end = idle.ends().await.expect_err("it does not end well");
    assert!(is_draining(&end), "{end:?}");
    let status = waiter.comes().await.expect_err("it waits no longer");
    assert!(is_draining(&status), "{status:?}");
    let new = stream.ask(claim("new", "a")).await;
    let status = new.expect_err("it comes too late");
    assert!(is_draining(&status), "{status:?}");
    redis.resume_process();
    for sent in in_flight {
        sent.comes().await.expect("an outcome");
    }
    let end = stream.ends().await.expect_err("it does not end well");
    assert!(is_draining(&end), "{end:?}");
    stopping
        .await
        .expect("no panic")
        .expect("the service drains");
}

#[tokio::test]
async fn stress_a_program_with_full_streams_ends_within_its_grace() {
    const GRACE: Duration = Duration::from_secs(4);
    /// The client never takes what they were answered.
    const UNREAD: usize = 3_000;
    const LOCKS: usize = 20;
    const WAITERS: usize = 1_000;
    let redis = RedisServer::start().await;
    let flags = [
        "--drain-grace",
        "4s",
        "--redis-calls-at-once",
        "1",
        "--store-timeout",
        "60s",
    ];
    let mut program = Program::serve(&redis.url(), &flags).await;
    program.is_ready().await;
    // The service does not read this one any more.
    let full = backpressure::full_of_replays(&redis, &program).await;
    let unread = backpressure::unread_claims(program.grpc, UNREAD).await;
    let stream = Pipeline::open(&program.coordination().await).await;
    for lock in 0..LOCKS {
        acquired(stream.ask(waits_for(&format!("l{lock}"), "a")).await);
    }
    let waiting: Vec<_> = (0..WAITERS)
        .map(|number| {
            let lock = format!("l{}", number % LOCKS);
            stream.send(waits_for(&lock, &number.to_string()))
        })
        .collect();
    eventually(
        "all of them to wait, and the other stream to have been asked",
        async || {
            let asked = redis.calls("evalsha").await;
            (asked >= (UNREAD + LOCKS + WAITERS) as u64).then_some(())
        },
    )
    .await;
    let started = Instant::now();
    program.signal(Signal::SIGTERM);
    let mut told_so = 0;
    for waiter in waiting {
        if let Some(answer) = waiter.comes_if_ever().await {
            assert!(is_draining(&answer.expect_err("it waits no longer")));
            told_so += 1;
        }
    }
    assert_eq!(told_so, WAITERS);
    let status = program.ends().await;
    eprintln!(
        "{told_so} waiters were told, and it ended after {:?}",
        started.elapsed()
    );
    assert!(status.success(), "{status:?}");
    assert!(started.elapsed() < GRACE + Duration::from_secs(10));
    drop((full, unread));
}
