//! The ACL that `claimlock doctor --acl` prints. Every test's server runs with it, which shows that it is sufficient.

use crate::support::redis::minimal_acl_rules;
use crate::support::requests::{acquire, claim, complete, proto_duration, release, share};
use crate::support::service::patient;
use crate::support::{BOUND, Backend, Fixture, Stores, eventually};
use claimlock_client::proto::{AcquireLockRequest, ListClaimsRequest};
use std::collections::{BTreeMap, BTreeSet};

/// The commands since CONFIG RESETSTAT, without the handshake's and the test's own.
async fn commands(f: &Fixture) -> BTreeSet<String> {
    let ignored = ["auth", "config|resetstat", "hello", "client|setinfo"];
    let info: String = f.redis.query("INFO commandstats").await;
    info.lines()
        .filter_map(|line| line.strip_prefix("cmdstat_")?.split_once(":calls="))
        .filter(|(name, counts)| !counts.starts_with("0,") && !ignored.contains(name))
        .map(|(name, _)| name.to_owned())
        .collect()
}

#[tokio::test]
async fn every_permission_is_used() {
    let stores = Stores::start(Backend::Redis).await;
    stores.redis.run("CONFIG RESETSTAT").await;
    let f = Fixture::on(stores, patient()).await;
    // Checked first, because `commands` also sends INFO.
    assert!(commands(&f).await.contains("info"));
    // The capability probe tries every command of the scripts, which is no proof that they need it.
    eventually("a SUBSCRIBE", async || commands(&f).await.take("subscribe")).await;
    let mut at_startup = commands(&f).await;
    at_startup.retain(|name| ["script|load", "subscribe"].contains(&name.as_str()));
    f.redis.run("CONFIG RESETSTAT").await;

    // A large response has its own key.
    f.call(claim("k", "a")).await.claimed();
    f.call(complete("k", "a", &[b'x'; 100_000])).await;
    f.call(claim("k", "b")).await.replay();
    f.admin()
        .list_claims(ListClaimsRequest::default())
        .await
        .unwrap();
    for name in ["a", "b"] {
        f.call(share("r", name, 2)).await.acquired();
    }
    let waiter = AcquireLockRequest {
        wait: proto_duration(BOUND),
        ..acquire("r", "c")
    };
    let (outcome, _) = tokio::join!(f.call(waiter), async {
        let queued = async || f.get_lock("r").await.filter(|lock| lock.queue_length == 1);
        eventually("the waiter", queued).await;
        f.force_release("r", 0).await
    });
    outcome.acquired();
    // More spent tokens than a lock keeps.
    for number in 0..130 {
        f.call(release("r", &number.to_string())).await;
    }
    // Only an idle subscription is pinged.
    eventually("a PING", async || commands(&f).await.take("ping")).await;
    let allowed = minimal_acl_rules()
        .iter()
        .filter_map(|rule| rule.strip_prefix('+'))
        // It needs a replica; see faults::data_loss::recent.
        .filter(|command| *command != "wait");
    let used = &commands(&f).await | &at_startup;
    assert_eq!(used, allowed.map(str::to_owned).collect());

    // CONFIG GET is optional.
    let denials: Vec<BTreeMap<String, redis::Value>> = f.redis.query("ACL LOG").await;
    let denied = denials
        .into_iter()
        .map(|mut entry| entry.remove("object").unwrap());
    let denied: BTreeSet<String> = denied
        .map(|o| redis::from_redis_value(o).unwrap())
        .collect();
    assert_eq!(denied, ["config|get".to_owned()].into());
}

#[test]
fn documented_acl_is_current() {
    let page = include_str!("../../../docs/deployment.md");
    let (_, rest) = page.split_once("\nACL SETUSER claimlock ").unwrap();
    let (rules, _) = rest.split_once("```").unwrap();
    assert_eq!(
        rules.split_whitespace().collect::<Vec<_>>(),
        minimal_acl_rules()
    );
}
