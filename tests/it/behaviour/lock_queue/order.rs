//! Waiters are served in order of arrival, across instances and their failures.

use super::{Turn, TwoInstances, outcome, process, take_turn, turns, wait, wait_for_queue};
use crate::support::builders::*;
use crate::support::calls::list_waiters;
use crate::support::failures::error_details;
use crate::support::metrics::Scrape;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::requests::{acquire, millis, release, to_millis};
use crate::support::service::{Coordination, coordination, patient};
use crate::support::{Backend, Outcome, behaviour, eventually};
use claimlock_client::proto::{ListLocksRequest, LossReason};
use nix::sys::signal::Signal;
use std::error::Error as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Instant;
use tonic::{Code, Status};

/// Queues `count` waiters on "r", each made by `waiter` from its number.
async fn enqueue_with<F>(
    f: &TwoInstances,
    count: usize,
    waiter: impl Fn(usize) -> F,
) -> Vec<super::Waiter>
where
    F: Future<Output = Result<Turn, Status>> + Send + 'static,
{
    let mut waiters = Vec::new();
    for number in 0..count {
        waiters.push(tokio::spawn(waiter(number)));
        wait_for_queue(f, "r", number + 1).await;
    }
    waiters
}

#[behaviour(locks, multi_thread)]
async fn across_instances(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let waiters = f.enqueue("r", 0..30).await;

    let held = f.call(acquire("r", "x")).await.held();
    assert_eq!(held.queue_length, 30);
    assert_eq!(held.holders[0].holder, "holder holder");
    let page = f.admin().list_locks(ListLocksRequest::default()).await;
    assert_eq!(page.unwrap().into_inner().locks[0].queue_length, 30);
    for service in [&f.service, &f.second] {
        Scrape::wait_for(service, "claimlock_waiters", 15).await;
    }

    let listed = eventually("every waiter to outlast a heartbeat", async || {
        let response = f.admin().list_lock_waiters(list_waiters("r")).await;
        let waiters = response.unwrap().into_inner().waiters;
        (to_millis(waiters.last()?.waiting_for) > 1000).then_some(waiters)
    });
    let names = Vec::from_iter(listed.await.into_iter().map(|waiter| waiter.holder));
    assert_eq!(
        names,
        Vec::from_iter((0..30).map(|n| format!("holder {n}")))
    );

    let started = Instant::now();
    f.release("holder").await;
    f.assert_order(&turns(waiters).await, 0..30);
    // Without wake-ups, each instance would serve one waiter per heartbeat, and need over 10 s.
    assert!(started.elapsed() < secs(7), "{:?}", started.elapsed());
    assert_eq!(f.get_lock("r").await, None);
    f.finish().await;
}

#[behaviour(locks)]
async fn survives_departures(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let network = Proxy::start(Upstream::Tcp(f.second.grpc));
    let proxied = coordination(network.addr()).await;
    let (cancels, disconnects) = (|n| n % 5 == 0, |n| n % 5 == 3);
    let mut waiters = enqueue_with(&f, 15, |n| match disconnects(n) {
        true => take_turn(proxied.clone(), "r", n),
        false => take_turn(f.client(n), "r", n),
    })
    .await;
    for n in (0..15).rev().filter(|n| cancels(*n) || disconnects(*n)) {
        let waiter = waiters.remove(n);
        if cancels(n) {
            waiter.abort();
        }
    }
    network.set(Mode::Cut).await;
    wait_for_queue(&f, "r", 9).await;
    f.release("holder").await;
    let rest = (0..15).filter(|n| !cancels(*n) && !disconnects(*n));
    f.assert_order(&turns(waiters).await, rest);
    f.finish().await;
}

#[behaviour(locks)]
async fn killed_instance_delays_others_once(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let program = process(&f, &[]).await;
    let clients = [program.coordination().await, f.client(0)];
    let waiters = enqueue_with(&f, 10, |n| take_turn(clients[n % 2].clone(), "r", n)).await;
    program.signal(Signal::SIGKILL);
    let killed_at = Instant::now();
    f.release("holder").await;

    let turns = turns(waiters.into_iter().skip(1).step_by(2)).await;
    f.assert_order(&turns, (1..10).step_by(2));
    // The dead waiters expire together after 3 s, not one after the other.
    assert!(killed_at.elapsed() < secs(5), "{:?}", killed_at.elapsed());
    f.finish().await;
}

#[behaviour(locks, fifo)]
async fn paused_instance_regains_positions(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let program = process(&f, &["--store-timeout=30s"]).await;
    let clients = [program.coordination().await, f.client(0)];
    let mut waiters = enqueue_with(&f, 6, |n| take_turn(clients[n % 2].clone(), "r", n)).await;
    program.signal(Signal::SIGSTOP);
    wait_for_queue(&f, "r", 3).await;
    waiters.extend(f.enqueue("r", 6..7).await);
    program.signal(Signal::SIGCONT);
    wait_for_queue(&f, "r", 7).await;
    f.release("holder").await;
    f.assert_order(&turns(waiters).await, 0..7);
    f.finish().await;
}

/// Retries on the next address when its instance drains or closes the connection, and counts that.
async fn fail_over(
    addresses: Vec<SocketAddr>,
    number: usize,
    retries: Arc<AtomicUsize>,
) -> Result<Turn, Status> {
    loop {
        let address = addresses[retries.load(Relaxed) % addresses.len()];
        let client: Coordination = coordination(address).await;
        match take_turn(client, "r", number).await {
            Ok(turn) => return Ok(turn),
            // A transport error: the connection closed before the request was sent.
            Err(status) if status.source().is_some() => {}
            Err(status) => {
                let error = error_details(&status);
                assert_eq!(
                    (error.code, &*error.reason),
                    (Code::Unavailable, "DRAINING")
                );
                tokio::time::sleep(error.retry_after.unwrap()).await;
            }
        }
        retries.fetch_add(1, Relaxed);
    }
}

#[behaviour(locks)]
async fn survives_rolling_restart(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let old = [f.serve(patient()).await, f.serve(patient()).await];
    let addresses = [old[0].grpc, old[1].grpc, f.second.grpc];
    let waiter = |n: usize| fail_over(addresses[n % 2..].to_vec(), n, Arc::default());
    let waiters = enqueue_with(&f, 12, waiter).await;
    let [first, second] = old;
    first.stop().await.unwrap();
    Scrape::wait_for(&second, "claimlock_waiters", 12).await;
    second.stop().await.unwrap();
    Scrape::wait_for(&f.second, "claimlock_waiters", 12).await;
    f.release("holder").await;
    f.assert_order(&turns(waiters).await, 0..12);
    f.finish().await;
}

#[behaviour(locks)]
async fn survives_connection_rotation(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let mut settings = patient();
    settings.max_connection_age = Some(ms(300));
    let rotating = f.serve(settings).await;
    let retries: [Arc<AtomicUsize>; 6] = Default::default();
    let waiter = |n: usize| fail_over(vec![rotating.grpc], n, retries[n].clone());
    let waiters = enqueue_with(&f, 6, waiter).await;
    eventually("three rotations", async || {
        retries.iter().all(|n| n.load(Relaxed) > 2).then_some(())
    })
    .await;
    f.release("holder").await;
    f.assert_order(&turns(waiters).await, 0..6);
    f.finish().await;
}

#[behaviour(locks)]
async fn release_ends_the_wait(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let first = f.join(1, wait("r", "a")).await;
    let behind = f.enqueue("r", 0..1).await;
    let released = f.call(release("r", "a")).await;
    assert_eq!(released, Outcome::Lost(LossReason::NotFound));
    assert_eq!(outcome(first).await, Outcome::Lost(LossReason::Released));
    assert_eq!(f.call(acquire("r", "x")).await.held().queue_length, 1);
    f.release("holder").await;
    turns(behind).await;
    assert_eq!(f.call(acquire("r", "x")).await.acquired().waited, millis(0));
    f.finish().await;
}

#[behaviour(locks)]
async fn forced_release_keeps_waiters(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let waiters = f.enqueue("r", 0..3).await;
    assert_eq!(f.force_release("r", 0).await, 1);
    f.assert_order(&turns(waiters).await, 0..3);
    f.finish().await;
}
