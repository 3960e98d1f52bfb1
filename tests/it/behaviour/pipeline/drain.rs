//! Streams during a graceful shutdown.

use super::backpressure::{Unread, claims, replays};
use super::*;
use crate::support::stream::assert_draining;
use nix::sys::signal::Signal;

#[behaviour(locks)]
async fn only_calls_in_flight_finish(f: &mut Fixture) {
    let server = f.serve(patient()).await;
    let pipe = Pipeline::open(&server.coordination().await).await;
    let idle = Pipeline::open(&server.coordination().await).await;
    hold_lock(f, "r").await;
    // On a quorum, an instance's first waiter polls, so it may have a store call in flight.
    let first = pipe.send(waiting_lock("r", "b"));
    wait_for_queue(f, "r", 1).await;
    let waiter = pipe.send(waiting_lock("r", "c"));
    wait_for_queue(f, "r", 2).await;
    pause_redis(f);
    let in_flight: Vec<_> = (0..300).map(|_| pipe.send(renew_lock("r", "a"))).collect();
    // Its error needs no store, and shows that the earlier calls were read.
    pipe.try_call(claim("", "")).await.unwrap_err();

    let stopping = tokio::spawn(server.stop());
    assert_draining(idle.closed().await);
    assert_draining(waiter.result().await);
    assert_draining(pipe.try_call(claim("new", "a")).await);
    resume_redis(f);
    assert_draining(first.result().await);
    for sent in in_flight {
        sent.outcome().await.renewed();
    }
    assert_draining(pipe.closed().await);
    stopping.await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_full_streams_do_not_delay_exit() {
    const UNREAD: usize = 3000;
    const WAITERS: usize = 1000;
    let f = Fixture::start(Backend::Redis).await;
    let mut program = start_program(&f, &["--drain-grace=4s", "--redis-calls-at-once=1"]).await;
    store_large(&f).await;
    let _full = Unread::open(program.grpc, replays(1000, claim)).await;
    let _unread = Unread::open(program.grpc, claims(UNREAD)).await;
    let pipe = Pipeline::open(&program.coordination().await).await;
    for n in 0..20 {
        hold_lock(&f, &n.to_string()).await;
    }
    let wait = |n: usize| pipe.send(waiting_lock(&(n % 20).to_string(), &n.to_string()));
    let waiters: Vec<_> = (0..WAITERS).map(wait).collect();
    let all_ran = async || (scripts_run(&f).await >= UNREAD + WAITERS + 80).then_some(());
    eventually("all calls to run", all_ran).await;

    program.signal(Signal::SIGTERM);
    let exit = timeout(Duration::from_secs(4 + 10), program.wait());
    for waiter in waiters {
        assert_draining(waiter.result().await);
    }
    assert!(exit.await.unwrap().success());
}
