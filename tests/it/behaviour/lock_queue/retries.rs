//! A retry takes over the queue position of its token, and the earlier call cannot take it back.

use super::{TwoInstances, outcome, queue_length, turns, wait, wait_for_queue};
use crate::support::metrics::Scrape;
use crate::support::outcome::Request;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::requests::{acquire, renew_lock};
use crate::support::service::{coordination, settle};
use crate::support::{Backend, behaviour};

#[behaviour(locks)]
async fn earlier_call_returns_held(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let mut call = f.join(0, wait("r", "a")).await;
    let behind = f.enqueue("r", 0..1).await;
    // The last two learn it from a heartbeat, which a quorum does not use for that.
    let instances = [1, 1, 0, 0, 1];
    for (round, instance) in instances.into_iter().enumerate() {
        if round == 3 && backend != Backend::Quorum {
            f.block_wake_ups().await;
        }
        let earlier = std::mem::replace(&mut call, f.spawn(instance, wait("r", "a")));
        let held = outcome(earlier).await.held();
        assert_eq!(held.holders[0].holder, "holder holder");
        assert_eq!(queue_length(&f, "r").await, 2);
    }
    assert!(!call.is_finished());
    f.release("holder").await;
    let grant = outcome(call).await.acquired();
    assert!(!grant.already_held);
    f.call(renew_lock("r", "a")).await.renewed();
    f.release("a").await;
    let is_first = turns(behind).await[0].fence > grant.fencing_token;
    assert!(is_first || backend == Backend::Quorum);
    f.finish().await;
}

#[behaviour(locks)]
async fn late_disconnect_is_harmless(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    for (r, cut_while_waiting) in [("waiting", true), ("granted", false)] {
        f.call(wait(r, "holder")).await.acquired();
        let network = Proxy::start(Upstream::Tcp(f.service.grpc));
        let cut = async || {
            network.set(Mode::Cut).await;
            settle(&f.service.channel().await).await;
        };
        let earlier = tokio::spawn(wait(r, "a").send(coordination(network.addr()).await));
        wait_for_queue(&f, r, 1).await;
        network.set(Mode::BlackHole).await;
        let retry = f.spawn(1, wait(r, "a"));
        Scrape::wait_for(&f.service, "claimlock_waiters", 0).await;
        if cut_while_waiting {
            cut().await;
        }
        assert_eq!(queue_length(&f, r).await, 1);
        f.force_release(r, 0).await;
        outcome(retry).await.acquired();
        cut().await;
        assert!(earlier.await.unwrap().is_err());
        f.call(acquire(r, "x")).await.held();
        f.call(renew_lock(r, "a")).await.renewed();
    }
    f.finish().await;
}
