//! Lock calls while members are missing or disagree, and the limits of a quorum.

use super::{MAX_LEASE, kill, start, start_impatient};
use crate::support::builders::*;
use crate::support::cases::cases;
use crate::support::failures::invalid;
use crate::support::outcome::Request as _;
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, release, renew_lock, share, transfer};
use crate::support::shell::Shell;
use crate::support::stores::wait_for_vote;
use crate::support::stream::{Expect as _, Stream, keep, lock_ref};
use crate::support::{Backend, Fixture, Outcome, Stores, eventually};
use claimlock_client::proto::{AcquireLockRequest, ListLocksRequest, LossReason, Released};

pub fn long(resource: &str, name: &str) -> AcquireLockRequest {
    acquire(resource, name).lease(secs(200))
}

#[tokio::test]
async fn two_members_suffice() {
    let mut f = start().await;
    kill(&mut f, 0).await;
    let fence = f.call(long("r", "a")).await.acquired().fencing_token;
    let retried = f.call(long("r", "a")).await.acquired();
    assert_eq!((retried.already_held, retried.fencing_token), (true, fence));
    let held = f.call(long("r", "b")).await.held();
    assert_eq!(held.holders[0].holder, "holder a");
    let renewal = f.call(renew_lock("r", "a")).await;
    renewal.expect_renewed(fence, secs(200));
    let unknown = f.call(release("r", "x")).await;
    assert_eq!(unknown, Outcome::Lost(LossReason::NotFound));
    f.call(release("r", "a")).await.released();
    assert_eq!(f.get_lock("r").await, None);

    let next = f.call(long("r", "b")).await.acquired().fencing_token;
    assert!(next > fence);
    f.call(release("r", "a")).await.released();
    assert_eq!(f.force_release("r", fence).await, 0);
    assert_eq!(f.force_release("r", next).await, 1);
    let (released, forced) = (LossReason::Released, LossReason::Forced);
    for (name, reason) in [("a", released), ("x", released), ("b", forced)] {
        assert_eq!(f.call(long("r", name)).await, Outcome::Lost(reason));
        assert_eq!(f.call(renew_lock("r", name)).await, Outcome::Lost(reason));
    }
    f.call(long("r", "c")).await.acquired();
    assert_eq!(f.redis.list("KEYS cl:l:*").await, [""; 0]);
}

#[tokio::test]
async fn limits() {
    let f = start().await;
    let request = |lease, delay, hold| {
        let request = acquire("r", "a").lease(lease);
        request.lock_delay(delay).hold_at_least(hold)
    };
    for (request, field) in [
        (share("r", "a", 0), "mode"),
        (request(MAX_LEASE + ms(1), ms(0), ms(1)), "lease"),
        (request(MAX_LEASE, ms(1), ms(1)), "lease"),
        (request(ms(1), ms(1), MAX_LEASE + ms(1)), "hold_at_least"),
    ] {
        assert_eq!(f.error(request).await, invalid("INVALID_FIELD", &[field]));
    }
    let longest = request(MAX_LEASE - ms(1), ms(1), MAX_LEASE);
    f.call(longest).await.acquired();
    let too_long = f.error(renew_for("r", "a", MAX_LEASE)).await;
    assert_eq!(too_long, invalid("INVALID_FIELD", &["lease"]));
    f.call(renew_lock("r", "a")).await.renewed();
}

#[tokio::test]
async fn default_delay_fits_the_limit() {
    let f = start().await;
    let delayed = |resource, lease| {
        let request = acquire(resource, "a").lease(lease);
        request.default_lock_delay(secs(60))
    };
    let renewal = |resource, lease| {
        let mut request = renew_for(resource, "a", lease);
        request.has_default_lock_delay = true;
        request
    };
    f.call(delayed("acquired", MAX_LEASE)).await.acquired();
    f.call(delayed("renewed", secs(100))).await.acquired();
    f.call(renewal("renewed", MAX_LEASE)).await.renewed();
    let ticket = acquire("adopted", "web").lease(MAX_LEASE);
    f.call(ticket).await.acquired();
    let adoption = transfer("adopted", "web", "a").default_lock_delay(secs(60));
    f.call(adoption).await.acquired();
    for resource in ["acquired", "renewed", "adopted"] {
        // A plain renewal is rejected if the stored delay does not fit.
        f.call(renew_for(resource, "a", MAX_LEASE)).await.renewed();
    }
    let too_long = invalid("INVALID_FIELD", &["lease"]);
    let lease = MAX_LEASE + ms(1);
    assert_eq!(f.error(delayed("other", lease)).await, too_long);
    assert_eq!(f.error(renewal("renewed", lease)).await, too_long);
}

#[tokio::test]
async fn cli_explains_its_default_delay() {
    let f = start().await;
    let shell = Shell::new(f.service.grpc);
    let program = ["echo $CLAIMLOCK_FENCING_TOKEN"];
    let output = shell.run("lock report -- sh -c", &program).await;
    assert_eq!(output.code, 0, "{output:?}");
    let next = f.call(long("report", "a")).await.acquired();
    assert!(next.fencing_token > output.stdout.trim().parse().unwrap());
    let output = shell.run("lock other --lease 10m -- true", &[]).await;
    let cause = "lease (10m) plus lock_delay (5s) must be at most 10m";
    assert!(output.stderr.contains(cause), "{output:?}");
}

#[tokio::test]
async fn cli_fits_its_default_lease() {
    let stores = Stores::start(Backend::Quorum).await;
    let settings = super::settings(&stores, secs(10));
    let f = Fixture::on(stores, settings).await;
    let shell = Shell::new(f.service.grpc);
    for (line, code) in [
        ("lock a -- true", 0),
        ("lock b --also c -- true", 0),
        ("lead d -- true", 0),
        ("lock e --lease 30s -- true", 2),
        ("lock f --lock-delay 10s -- true", 2),
        ("acquire g", 2),
    ] {
        shell.exits(code, line).await;
    }
}

#[tokio::test]
async fn listing_merges_the_members() {
    let mut f = start().await;
    let held = Vec::from_iter((10..35).map(|number| format!("r{number}")));
    for resource in held.iter().map(String::as_str).chain(["other", "r-free"]) {
        f.call(long(resource, "a")).await.acquired();
    }
    f.call(release("r-free", "a")).await.released();
    f.sync_members().await;
    for (member, resource) in f.members.iter().zip(&held) {
        assert!(
            member
                .delete(&format!("cl:l:{{default/{resource}}}:g"))
                .await
        );
    }
    for page_size in [1000, 7, 3] {
        if page_size == 3 {
            kill(&mut f, 1).await;
        }
        let mut request = ListLocksRequest {
            resource_prefix: "r".to_owned(),
            page_size,
            ..Default::default()
        };
        let mut listed = Vec::new();
        loop {
            let page = f.admin().list_locks(request.clone()).await;
            let page = page.unwrap().into_inner();
            assert!(page.locks.len() <= page_size as usize);
            listed.extend(page.locks.into_iter().map(|lock| lock.resource));
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                break;
            }
        }
        listed.sort();
        assert_eq!(listed, held, "pages of {page_size}");
    }
}

/// Runs the calls, and then restores the member's lock "r", as if it had missed them.
async fn missed_by<T>(f: &Fixture, member: &RedisServer, calls: impl Future<Output = T>) -> T {
    f.sync_members().await;
    member.run("COPY cl:l:{default/r}:g cl:before").await;
    let result = calls.await;
    f.sync_members().await;
    member.run("RENAME cl:before cl:l:{default/r}:g").await;
    result
}

cases! { stale_copy_is_not_reported:
    first_of_three(0, None),
    last_of_three(2, None),
    first_of_two(0, Some(1)),
    last_of_two(2, Some(1)),
}

async fn stale_copy_is_not_reported(stale: usize, killed: Option<usize>) {
    let mut f = start().await;
    if let Some(member) = killed {
        kill(&mut f, member).await;
    }
    let stale = &f.members[stale];
    let holders = async || {
        let refused = f.call(long("r", "b")).await.held();
        [refused.holders, f.get_lock("r").await.unwrap().holders]
    };
    let holding = long("r", "a").hold_at_least(MAX_LEASE);
    f.call(holding).await.acquired();
    missed_by(&f, stale, f.call(renew_for("r", "a", MAX_LEASE))).await;
    for holders in holders().await {
        assert!(holders[0].lease_left.unwrap().seconds > 200, "{holders:?}");
    }
    missed_by(&f, stale, f.call(release("r", "a"))).await;
    assert_eq!(holders().await, [[], []]);
    assert_eq!(missed_by(&f, stale, f.force_release("r", 0)).await, 0);
    let retried = f.call(release("r", "a")).await;
    let free_in = Some(prost_types::Duration::default());
    assert_eq!(retried, Outcome::Released(Released { free_in }));
}

#[tokio::test]
async fn watch_needs_a_majority() {
    let mut f = start_impatient().await;
    f.call(long("r", "a")).await.acquired();
    missed_by(&f, &f.members[0], f.call(release("r", "a"))).await;
    assert_eq!(f.watch_lock("r", 0, ms(0)).await.unwrap(), 0);
    kill(&mut f, 1).await;
    // The server rereads the members until the store timeout expires.
    let split = f.watch_lock("r", 0, ms(0)).await.unwrap_err();
    assert_eq!(split.code(), tonic::Code::Unavailable);
    let fence = f.call(long("r", "b")).await.acquired().fencing_token;
    assert_eq!(f.watch_lock("r", 0, secs(60)).await.unwrap(), fence);
}

#[tokio::test]
async fn missed_release_is_repaired() {
    let mut f = start().await;
    f.call(long("r", "a")).await.acquired();
    let releasing = f.call(release("r", "a"));
    missed_by(&f, &f.members[0], releasing).await.released();
    kill(&mut f, 1).await;
    f.call(long("r", "b")).await.acquired();
}

#[tokio::test]
async fn next_grant_is_not_a_takeover() {
    let mut f = start().await;
    let hold_and_release = async |name| {
        f.call(long("r", name)).await.acquired();
        f.call(release("r", name)).await.released();
    };
    hold_and_release("previous").await;
    missed_by(&f, &f.members[0], hold_and_release("a")).await;
    missed_by(&f, &f.members[2], f.call(long("r", "b")))
        .await
        .acquired();
    f.call(release("r", "a")).await.released();
    kill(&mut f, 1).await;
    let undecided = release("r", "a").send(f.client()).await;
    assert_eq!(undecided.unwrap_err().code(), tonic::Code::Unavailable);
}

#[tokio::test]
async fn missed_forced_release_is_repaired() {
    let mut f = start().await;
    let holding = long("r", "a").hold_at_least(MAX_LEASE);
    f.call(holding).await.acquired();
    f.call(release("r", "a")).await.released();
    missed_by(&f, &f.members[0], f.force_release("r", 0)).await;
    kill(&mut f, 1).await;
    f.call(long("r", "b")).await.acquired();
}

#[tokio::test]
async fn minority_grant_gets_a_new_fence() {
    let mut f = start().await;
    f.call(long("r", "a")).await.acquired();
    let later = missed_by(&f, &f.members[0], async {
        f.force_release("r", 0).await;
        f.call(long("r", "b")).await.acquired().fencing_token
    })
    .await;
    kill(&mut f, 1).await;
    // The record expires on the only member that knows of the later grant.
    f.members[2].run("DEL cl:l:{default/r}:g").await;
    assert!(f.call(long("r", "a")).await.acquired().fencing_token > later);
}

/// Disconnects a member, or reconnects it, without a restart.
pub async fn set_reachable(f: &Fixture, member: usize, is_reachable: bool) {
    let (member, rule) = (&f.members[member], if is_reachable { "+" } else { "-" });
    member
        .run(&format!("ACL SETUSER claimlock {rule}evalsha"))
        .await;
    wait_for_vote(&f.service, member, is_reachable).await;
}

cases! { lock_outlives_successive_outages:
    missed_grant(None, 0),
    missed_grant_long_ago(None, 12),
    missed_renewals(Some("a"), 2),
    missed_release_and_grant(Some("previous"), 0),
}

async fn lock_outlives_successive_outages(first_holder: Option<&str>, renewals: usize) {
    let mut f = start().await;
    if let Some(holder) = first_holder {
        f.call(long("r", holder)).await.acquired();
        f.sync_members().await;
    }
    set_reachable(&f, 2, false).await;
    f.call(release("r", "previous")).await;
    let fence = f.call(long("r", "a")).await.acquired().fencing_token;
    for _ in 0..renewals {
        f.advance(secs(150));
        f.call(renew_lock("r", "a")).await.renewed();
    }
    set_reachable(&f, 2, true).await;
    kill(&mut f, 0).await;
    f.call(long("r", "b")).await.held();
    f.call(renew_lock("r", "a"))
        .await
        .expect_renewed(fence, secs(200));
}

#[tokio::test]
async fn first_lease_needs_no_confirmation() {
    let mut f = start().await;
    f.call(long("r", "a")).await.acquired();
    f.sync_members().await;
    f.members[2].run("DEL cl:l:{default/r}:g").await;
    kill(&mut f, 0).await;
    f.call(renew_lock("r", "a")).await.renewed();
}

#[tokio::test]
async fn failed_renewals_keep_no_lock() {
    let mut f = start().await;
    let client = f.service.coordination().await;
    set_reachable(&f, 2, false).await;
    f.call(long("r", "a")).await.acquired();
    set_reachable(&f, 0, false).await;
    for is_reachable in [false, true] {
        f.advance(secs(150));
        set_reachable(&f, 2, is_reachable).await;
        let renewal = renew_lock("r", "a").send(client.clone()).await;
        assert_eq!(renewal.unwrap_err().code(), tonic::Code::Unavailable);
    }
}

#[tokio::test]
async fn ended_lease_is_not_repaired() {
    let mut f = start().await;
    let client = f.service.coordination().await;
    set_reachable(&f, 2, false).await;
    f.call(long("r", "a")).await.acquired();
    let (mut stream, mut request) = (Stream::open(&client).await, keep(&lock_ref("r", "a")));
    request.end_on_close = true;
    stream.call(request).await.renewed();
    set_reachable(&f, 2, true).await;
    set_reachable(&f, 0, false).await;
    drop(stream);
    eventually("the end", async || {
        f.members[2].list("KEYS cl:l:*").await.pop()
    })
    .await;
    set_reachable(&f, 0, true).await;
    kill(&mut f, 1).await;
    let renewal = renew_lock("r", "a").send(client).await;
    assert_eq!(renewal.unwrap_err().code(), tonic::Code::Unavailable);
}

#[tokio::test]
async fn waiter_is_not_overtaken() {
    let mut f = start().await;
    f.freeze();
    // The first lock is freed by the end of hold_at_least, and the second by that of its lease.
    for (resource, releasing) in [("r", "a"), ("s", "nobody")] {
        f.call(long(resource, "a").lease(secs(1)).hold_at_least(secs(1)))
            .await
            .acquired();
        f.call(release(resource, releasing)).await;
        let waiter = long(resource, "w").wait(secs(60));
        let waiter = tokio::spawn(waiter.send(f.service.coordination().await));
        for member in &f.members {
            eventually("a queue", async || {
                member.list(&format!("KEYS *{resource}}}:g:o")).await.pop()
            })
            .await;
        }
        f.advance(secs(1));
        f.call(long(resource, "b")).await.held();
        waiter.await.unwrap().unwrap().acquired();
    }
}
