//! Readers, writers and semaphores in one queue. `lua::locks::wake_ups` checks who is woken.

use super::{LONG, TwoInstances, outcome, wait};
use crate::support::builders::*;
use crate::support::outcome::Request;
use crate::support::requests::{acquire, release, share};
use crate::support::{Backend, behaviour};
use claimlock_client::proto::AcquireLockRequest;
use futures_util::future::join_all;
use std::cell::Cell;

fn wait_shared(name: &str, max_holders: i32) -> AcquireLockRequest {
    share("r", name, max_holders).wait(LONG).lease(LONG)
}

#[behaviour(locks, shared)]
async fn readers_wait_behind_writer(backend: Backend) {
    for writer_cancels in [false, true] {
        let f = TwoInstances::start(backend).await;
        f.release("holder").await;
        f.call(wait_shared("reader", 0)).await.acquired();
        let writer = f.join(1, wait("r", "writer")).await;
        let mut readers = Vec::new();
        for n in 0..4 {
            readers.push(f.join(n, wait_shared(&n.to_string(), 0)).await);
        }
        assert_eq!(f.call(share("r", "x", 0)).await.held().holders.len(), 1);

        if writer_cancels {
            writer.abort();
        } else {
            f.release("reader").await;
            outcome(writer).await.acquired();
            assert_eq!(f.call(acquire("r", "x")).await.held().queue_length, 4);
            assert_eq!(f.holders("r").await, ["holder writer"]);
            f.release("writer").await;
        }
        for reader in readers {
            outcome(reader).await.acquired();
        }
        assert_eq!(f.holders("r").await.len(), 4 + usize::from(writer_cancels));
        f.finish().await;
    }
}

#[behaviour(locks, shared)]
async fn semaphore_admits_one_per_release(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    f.release("holder").await;
    let mut waiters = Vec::new();
    for n in 0..9 {
        let request = wait_shared(&n.to_string(), 3);
        match n {
            0..3 => _ = f.call(request).await.acquired(),
            _ => waiters.push(f.join(n, request).await),
        }
    }
    for (n, waiter) in waiters.into_iter().enumerate() {
        f.release(&n.to_string()).await;
        outcome(waiter).await.acquired();
        let expected = [1, 2, 3].map(|i| format!("holder {}", n + i));
        assert_eq!(f.holders("r").await, expected);
    }
    f.finish().await;
}

#[behaviour(locks, shared)]
async fn neither_mode_starves(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    f.release("holder").await;
    let total = Cell::new(0);
    // Six readers, so that some always hold the lock, and two writers.
    let turns = join_all((0..8).map(async |caller| {
        let mut turns = 0;
        while total.replace(total.get() + 1) < 160 {
            let name = format!("{caller}-{turns}");
            let request = match caller {
                0..6 => wait_shared(&name, 0),
                _ => wait("r", &name),
            };
            request.send(f.client(caller)).await.unwrap().acquired();
            let released = release("r", &name).send(f.client(caller)).await;
            released.unwrap().released();
            turns += 1;
        }
        turns
    }))
    .await;
    let (least, most) = (turns.iter().min().unwrap(), turns.iter().max().unwrap());
    assert!(*least > 5 && least * 3 > *most, "{turns:?}");
    f.finish().await;
}
