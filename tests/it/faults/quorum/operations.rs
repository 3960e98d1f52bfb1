//! Every lock operation on a quorum.

use super::{MAX_LEASE, Quorum, settings, wait_for_readiness};
use crate::support::eventually;
use crate::support::failures::invalid;
use crate::support::locks::Answer;
use crate::support::redis::RedisServer;
use crate::support::requests::{
    acquire, millis, proto_duration, release, renew_lock, share, told_millis,
};
use crate::support::service::Service;
use crate::support::shell::Shell;
use crate::support::stream::{Expect as _, Stream, detach, keep, keep_until_close, lock_ref};
use claimlock::rpc::proto::{AcquireLockRequest, ListLocksRequest, LossReason, RenewLockRequest};
use futures_util::future::join_all;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

const LONG: u64 = 200_000;

fn long(resource: &str, name: &str) -> AcquireLockRequest {
    AcquireLockRequest {
        lease: millis(LONG),
        ..acquire(resource, name)
    }
}

fn waiting(resource: &str, name: &str) -> AcquireLockRequest {
    AcquireLockRequest {
        wait: millis(60_000),
        ..long(resource, name)
    }
}

#[tokio::test]
async fn outcomes_are_those_of_one_redis_with_or_without_a_member() {
    let mut quorum = Quorum::start().await;
    for r in ["all members", "two members"] {
        let locks = &quorum.locks;
        let first = locks.acquire(long(r, "a")).await.acquired();
        assert!(!first.already_held);
        let left = told_millis(first.lease_left);
        assert!((LONG * 9 / 10..=LONG * 99 / 100).contains(&left), "{left}");
        let retried = locks.acquire(long(r, "a")).await.acquired();
        assert!(retried.already_held);
        assert_eq!(retried.fencing_token, first.fencing_token);
        let held = locks.acquire(long(r, "b")).await.held();
        assert_eq!(held.holders[0].holder, "holder a");
        let renewed = locks.renew(renew_lock(r, "a")).await.renewed();
        assert_eq!(renewed.fencing_token, first.fencing_token);

        let not_found = Answer::Lost(LossReason::NotFound);
        assert_eq!(locks.renew(renew_lock(r, "x")).await, not_found);
        assert_eq!(locks.release(release(r, "x")).await, not_found);
        assert_eq!(locks.holders(r).await, ["holder a"]);
        locks.release(release(r, "a")).await.released();
        assert_eq!(locks.get(r).await, None);

        let second = locks.acquire(long(r, "b")).await.acquired();
        assert!(second.fencing_token > first.fencing_token);
        locks.release(release(r, "a")).await.released();
        let released = Answer::Lost(LossReason::Released);
        assert_eq!(locks.renew(renew_lock(r, "a")).await, released);
        for spent in ["a", "x"] {
            assert_eq!(locks.acquire(long(r, spent)).await, released);
        }

        assert_eq!(locks.force_release(r, first.fencing_token).await, 0);
        assert_eq!(locks.force_release(r, second.fencing_token).await, 1);
        let forced = Answer::Lost(LossReason::Forced);
        assert_eq!(locks.renew(renew_lock(r, "b")).await, forced);
        assert_eq!(locks.acquire(long(r, "b")).await, forced);
        assert_eq!(locks.release(release(r, "b")).await, forced);
        locks.acquire(long(r, "c")).await.acquired();
        assert_eq!(quorum.members[1].keys_without_expiry().await, ["cl:q"]);
        quorum.kill(0).await;
    }
    assert_eq!(quorum.locks.redis.list("KEYS cl:l:*").await, [""; 0]);
}

#[tokio::test]
async fn any_holder_name_is_stored_whole() {
    let quorum = Quorum::start().await;
    for (r, holder) in ["a\0b".to_owned(), "€".repeat(85), "7".to_owned()]
        .iter()
        .enumerate()
    {
        let r = &r.to_string();
        let request = AcquireLockRequest {
            holder: holder.clone(),
            ..long(r, "a")
        };
        quorum.locks.acquire(request).await.acquired();
        quorum.locks.renew(renew_lock(r, "a")).await.renewed();
        assert_eq!(quorum.locks.holders(r).await, [holder.as_str()]);
    }
}

#[tokio::test]
async fn lock_delay_and_hold_at_least_keep_the_lock_taken() {
    let quorum = Quorum::start().await;
    let locks = &quorum.locks;
    let holding = AcquireLockRequest {
        hold_at_least: millis(LONG),
        ..long("hold", "a")
    };
    locks.acquire(holding).await.acquired();
    let released = locks.release(release("hold", "a")).await.released();
    assert!(told_millis(released.free_in) > LONG / 2);
    assert_eq!(locks.acquire(long("hold", "b")).await.held().holders, []);
    assert!(told_millis(locks.get("hold").await.unwrap().free_in) > LONG / 2);
    assert_eq!(locks.force_release("hold", 0).await, 0);
    locks.acquire(long("hold", "b")).await.acquired();

    for (r, delay) in [("delay", 60_000), ("no delay", 0)] {
        let short = AcquireLockRequest {
            lease: millis(3000),
            lock_delay: millis(delay),
            ..acquire(r, "a")
        };
        locks.acquire(short).await.acquired();
    }
    locks.acquire(waiting("no delay", "b")).await.acquired();
    let taken_over = locks.renew(renew_lock("no delay", "a")).await;
    assert_eq!(taken_over, Answer::Lost(LossReason::TakenOver));
    locks.leases_over("delay").await;
    let expired = locks.renew(renew_lock("delay", "a")).await;
    assert_eq!(expired, Answer::Lost(LossReason::LeaseOver));
    locks.acquire(long("delay", "b")).await.held();
    locks.release(release("delay", "a")).await.released();
    locks.acquire(long("delay", "b")).await.acquired();
}

#[tokio::test]
async fn what_a_quarantine_cannot_protect_is_refused() {
    let quorum = Quorum::start().await;
    let (locks, ms) = (&quorum.locks, Duration::from_millis(1));
    let request = |lease, lock_delay, hold_at_least| AcquireLockRequest {
        lease: proto_duration(lease),
        lock_delay: proto_duration(lock_delay),
        hold_at_least: proto_duration(hold_at_least),
        ..acquire("r", "a")
    };
    let refused = |field| Answer::Failed(invalid("INVALID_FIELD", &[field]));
    for (request, field) in [
        (share("r", "a", 0), "mode"),
        (request(MAX_LEASE + ms, Duration::ZERO, ms), "lease"),
        (request(MAX_LEASE, ms, ms), "lease"),
        (request(ms, ms, MAX_LEASE + ms), "hold_at_least"),
    ] {
        assert_eq!(locks.acquire(request).await, refused(field));
    }
    let longest = request(MAX_LEASE - ms, ms, MAX_LEASE);
    locks.acquire(longest).await.acquired();
    let longer = RenewLockRequest {
        lease: proto_duration(MAX_LEASE),
        ..renew_lock("r", "a")
    };
    assert_eq!(locks.renew(longer).await, refused("lease"));
    locks.renew(renew_lock("r", "a")).await.renewed();
}

#[tokio::test]
async fn waiters_on_two_instances_hold_the_lock_one_at_a_time() {
    let quorum = Quorum::start().await;
    let locks = &quorum.locks;
    let other = Service::with(&locks.redis, settings(&quorum.members, MAX_LEASE)).await;
    wait_for_readiness(&other, "ready\n").await;
    let clients = [
        locks.service.coordination().await,
        other.coordination().await,
    ];
    // The last fencing token, negated while the lock is held.
    let state = AtomicI64::new(0);
    let work = async |number: usize| {
        let (mut client, name) = (clients[number % 2].clone(), format!("waiter-{number}"));
        let response = client.acquire_lock(waiting("r", &name)).await.unwrap();
        let fence = Answer::from(response.into_inner()).acquired().fencing_token;
        let previous = state.swap(-fence, Ordering::Relaxed);
        assert!((0..fence).contains(&previous), "{previous} {fence}");
        tokio::time::sleep(Duration::from_millis(5)).await;
        state.store(fence, Ordering::Relaxed);
        let response = client.release_lock(release("r", &name)).await.unwrap();
        Answer::from(response.into_inner()).released();
    };
    join_all((0..30).map(work)).await;
}

#[tokio::test]
async fn a_waiter_leaves_the_queue_when_it_is_cancelled_released_or_out_of_time() {
    let quorum = Quorum::start().await;
    let locks = &quorum.locks;
    let queue_length = async |length| {
        eventually("the queue length", async || {
            (locks.get("r").await?.queue_length == length).then_some(())
        })
        .await;
    };
    locks.acquire(long("r", "a")).await.acquired();
    tokio::select! {
        answer = locks.acquire(waiting("r", "cancelled")) => panic!("{answer:?}"),
        () = queue_length(1) => {}
    }
    queue_length(0).await;
    let (answer, _) = tokio::join!(locks.acquire(waiting("r", "released")), async {
        queue_length(1).await;
        locks.release(release("r", "released")).await
    });
    assert_eq!(answer, Answer::Lost(LossReason::Released));
    let brief = AcquireLockRequest {
        wait: millis(100),
        ..long("r", "brief")
    };
    locks.acquire(brief).await.held();
    queue_length(0).await;
}

#[tokio::test]
async fn a_stream_renews_reports_losses_and_ends_its_leases() {
    let quorum = Quorum::start().await;
    let locks = &quorum.locks;
    let mut stream = Stream::open(&locks.service.coordination().await).await;
    let [forced, ended, detached] = ["forced", "ended", "detached"].map(|r| lock_ref(r, "a"));
    for (r, request) in [
        ("forced", keep(&forced)),
        ("ended", keep_until_close(&ended)),
        ("detached", keep_until_close(&detached)),
    ] {
        let fence = locks.acquire(long(r, "a")).await.acquired().fencing_token;
        assert_eq!(stream.ask(request).await.renewed().fencing_token, fence);
    }
    stream.ask(detach(&detached)).await.renewed();
    locks.force_release("forced", 0).await;
    assert_eq!(stream.next_lost().await, (forced, LossReason::Forced));
    drop(stream);
    locks.acquire(waiting("ended", "b")).await.acquired();
    assert_eq!(locks.holders("detached").await, ["holder a"]);
}

#[tokio::test]
async fn a_listing_has_each_held_lock_once() {
    let mut quorum = Quorum::start().await;
    let held = Vec::from_iter((10..35).map(|number| format!("r{number}")));
    for resource in held.iter().map(String::as_str).chain(["free", "r-free"]) {
        quorum.locks.acquire(long(resource, "a")).await.acquired();
    }
    quorum
        .locks
        .release(release("r-free", "a"))
        .await
        .released();
    for (member, resource) in quorum.members.iter().zip(&held) {
        let key = format!("cl:l:{{default/{resource}}}:g");
        eventually("the grant", async || {
            member.delete(&key).await.then_some(())
        })
        .await;
    }
    for page_size in [1000, 7, 3] {
        let (mut listed, mut page_token) = (Vec::new(), String::new());
        loop {
            let request = ListLocksRequest {
                resource_prefix: "r".to_owned(),
                page_size,
                page_token,
                ..ListLocksRequest::default()
            };
            let page = quorum.locks.list(request).await;
            assert!(page.locks.len() <= page_size as usize);
            listed.extend(page.locks.into_iter().map(|lock| lock.resource));
            page_token = page.next_page_token;
            if page_token.is_empty() {
                break;
            }
        }
        listed.sort();
        assert_eq!(listed, held, "pages of {page_size}");
        if page_size == 7 {
            quorum.kill(1).await;
        }
    }
}

#[tokio::test]
async fn the_lock_command_runs_a_program() {
    let quorum = Quorum::start().await;
    let shell = Shell::new(quorum.locks.service.grpc);
    let program = ["echo $CLAIMLOCK_FENCING_TOKEN"];
    let ran = shell.run("lock report -- sh -c", &program).await;
    assert_eq!(ran.code, 0, "{ran:?}");
    let next = quorum.locks.acquire(long("report", "a")).await.acquired();
    assert!(next.fencing_token > ran.stdout.trim().parse().unwrap());
    let ran = shell.run("lock other --lease 10m -- true", &[]).await;
    let cause = "lease (10m) plus lock_delay (5s) must be at most 10m";
    assert!(ran.stderr.contains(cause), "{ran:?}");
}

#[tokio::test]
async fn a_retry_takes_over_the_queue_position_of_its_token() {
    let quorum = Quorum::start().await;
    let locks = &quorum.locks;
    locks.acquire(long("r", "a")).await.acquired();
    let first = async {
        locks.acquire(waiting("r", "b")).await.held();
        locks.release(release("r", "a")).await.released();
    };
    let retry = async {
        eventually("a waiter", async || {
            (locks.get("r").await?.queue_length == 1).then_some(())
        })
        .await;
        locks.acquire(waiting("r", "b")).await.acquired();
    };
    tokio::join!(first, retry);
}

/// Runs a request, and then returns a member's lock to its earlier state, as if it had missed that.
async fn missed_by<T>(member: &RedisServer, expected: &str, request: impl Future<Output = T>) -> T {
    let state = async |text: &str| {
        eventually(text, async || {
            let grant: Option<Vec<u8>> = member.query("HGET cl:l:{default/r}:g !grant").await;
            String::from_utf8_lossy(&grant?)
                .contains(text)
                .then_some(())
        })
        .await;
    };
    state("HELD").await;
    member.run("COPY cl:l:{default/r}:g cl:before").await;
    let result = request.await;
    state(expected).await;
    member.run("RENAME cl:before cl:l:{default/r}:g").await;
    result
}

#[tokio::test]
async fn a_missed_release_is_repaired_when_the_member_is_needed() {
    let mut quorum = Quorum::start().await;
    quorum.locks.acquire(long("r", "a")).await.acquired();
    let releasing = quorum.locks.release(release("r", "a"));
    missed_by(&quorum.members[0], "RELEASED", releasing)
        .await
        .released();
    quorum.kill(1).await;
    quorum.locks.acquire(long("r", "b")).await.acquired();
}

#[tokio::test]
async fn a_grant_that_one_member_remembers_does_not_keep_its_fencing_token() {
    let mut quorum = Quorum::start().await;
    let locks = &quorum.locks;
    locks.acquire(long("r", "a")).await.acquired();
    let later = missed_by(&quorum.members[0], "holder b", async {
        locks.force_release("r", 0).await;
        locks.acquire(long("r", "b")).await.acquired()
    });
    let later = later.await.fencing_token;
    quorum.kill(1).await;
    // The record expires on the member that knew better.
    quorum.members[2].run("DEL cl:l:{default/r}:g").await;
    let retried = quorum.locks.acquire(long("r", "a")).await.acquired();
    assert!(retried.fencing_token > later);
}
