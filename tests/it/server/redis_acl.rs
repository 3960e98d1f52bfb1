//! The rights that `claimlock doctor --acl` prints: all services of the suite have these alone (support/redis.rs), and none of
//! them is there for nothing.

use crate::support::answers::{claimed, completed, replay};
use crate::support::calls::{Clients, force_release, get_lock};
use crate::support::eventually;
use crate::support::redis::{RedisServer, least_rules};
use crate::support::requests::{acquire, claim, complete, millis, release, share};
use crate::support::service::Service;
use claimlock::rpc::proto::{AcquireLockRequest, ListClaimsRequest};
use std::collections::{BTreeMap, BTreeSet};

/// What tests do on their connections, and what every connection begins with.
const OF_NOBODY: [&str; 5] = [
    "acl|log",
    "auth",
    "config|resetstat",
    "hello",
    "client|setinfo",
];

/// So large that it is kept apart from the record.
static LARGE: [u8; 100_000] = [b'x'; 100_000];
/// More tokens than a lock remembers that never held it.
const FORGOTTEN: usize = 130;

/// Calls that take the scripts through each of their commands.
async fn lives(service: &Service) {
    let Clients {
        mut coordination,
        mut admin,
        ..
    } = Clients::of(service).await;
    claimed(coordination.claim(claim("k", "a")).await);
    completed(coordination.complete(complete("k", "a", &LARGE)).await);
    replay(coordination.claim(claim("k", "b")).await);
    let listed = admin.list_claims(ListClaimsRequest::default()).await;
    assert_eq!(listed.expect("a page").into_inner().claims.len(), 1);

    for name in ["a", "b"] {
        let shared = coordination.acquire_lock(share("r", name, 2)).await;
        shared.expect("there is room");
    }
    let waits = AcquireLockRequest {
        wait: millis(10_000),
        ..acquire("r", "c")
    };
    let mut other = coordination.clone();
    let waiting = tokio::spawn(async move { other.acquire_lock(waits).await });
    eventually("somebody to wait", async || {
        let lock = admin
            .get_lock(get_lock("r"))
            .await
            .ok()?
            .into_inner()
            .lock?;
        (lock.queue_length == 1).then_some(())
    })
    .await;
    let released = admin.force_release_lock(force_release("r")).await;
    released.expect("an operator may");
    let answer = waiting.await.expect("no panic");
    answer.expect("the lock is free");
    for number in 0..FORGOTTEN {
        let spent = release("r", &number.to_string());
        let answer = coordination.release_lock(spent).await;
        answer.expect("a token may be given up before it is used");
    }
}

/// The commands that were called since the server's counts began.
async fn called(redis: &RedisServer) -> BTreeSet<String> {
    let mut info = redis::cmd("INFO");
    let info = info.arg("commandstats");
    let told: String = info
        .query_async(&mut redis.connect().await)
        .await
        .expect("INFO is answered");
    told.lines()
        .filter_map(|line| line.strip_prefix("cmdstat_")?.split_once(":calls="))
        .filter(|(_, counts)| !counts.starts_with("0,"))
        .map(|(name, _)| name.to_owned())
        .filter(|name| !OF_NOBODY.contains(&name.as_str()))
        .collect()
}

#[tokio::test]
async fn the_service_uses_each_right_that_the_doctor_prints_and_is_refused_nothing_it_needs() {
    let redis = RedisServer::start().await;
    let mut connection = redis.connect().await;
    let mut reset = redis::cmd("CONFIG");
    let reset = reset.arg("RESETSTAT").exec_async(&mut connection).await;
    reset.expect("the counts begin anew");

    let service = Service::start(&redis).await;
    // Checked first, because `called` also sends INFO.
    assert!(called(&redis).await.contains("info"));
    lives(&service).await;
    // Only a subscription that has heard nothing for a while is asked whether it is alive.
    eventually("a PING", async || {
        called(&redis).await.contains("ping").then_some(())
    })
    .await;
    let allowed = least_rules()
        .iter()
        .filter_map(|rule| rule.strip_prefix('+'));
    let allowed: BTreeSet<_> = allowed.map(str::to_owned).collect();
    assert_eq!(called(&redis).await, allowed);

    let refusals: Vec<BTreeMap<String, redis::Value>> = redis::cmd("ACL")
        .arg("LOG")
        .query_async(&mut connection)
        .await
        .expect("ACL LOG is answered");
    let refused = refusals.into_iter().map(|mut refusal| {
        let object = refusal.remove("object").expect("it says what was refused");
        redis::from_redis_value::<String>(object).expect("a text")
    });
    // To see how Redis is set up is welcome, not needed.
    assert_eq!(
        refused.collect::<BTreeSet<_>>(),
        ["config|get".to_owned()].into()
    );
}

#[test]
fn the_documentation_has_the_line_that_the_doctor_prints() {
    let text = include_str!("../../../docs/deployment.md");
    let (_, line) = text
        .split_once("\nACL SETUSER claimlock ")
        .expect("it is there");
    let (line, _) = line.split_once("```").expect("it ends");
    assert_eq!(line.split_whitespace().collect::<Vec<_>>(), least_rules());
}
