//! Lock calls while members are missing or disagree, and the limits of a quorum.

use super::{MAX_LEASE, kill, start};
use crate::support::builders::*;
use crate::support::failures::invalid;
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, release, renew_lock, share};
use crate::support::shell::Shell;
use crate::support::{Fixture, Outcome};
use claimlock::rpc::proto::{AcquireLockRequest, ListLocksRequest, LossReason};

fn long(resource: &str, name: &str) -> AcquireLockRequest {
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
