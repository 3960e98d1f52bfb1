//! `--no-ledger-cache`, alone and next to an instance that caches.

use super::common::*;
use crate::support::calls::resolve_claim;
use crate::support::redis::claim_redis_key;
use crate::support::stream::{Expect as _, Stream, claim_ref, keep};
use admin_service_client::AdminServiceClient;

const FLAGS: [&str; 4] = [
    "--no-ledger-cache",
    "--store-timeout=40s",
    "--ledger-timeout=20s",
    "--ledger-connections=4",
];

async fn is_cached(stores: &Stores, key: &str) -> bool {
    let exists = format!("EXISTS {}", claim_redis_key(key));
    stores.redis.query(&exists).await
}

/// Starts an instance, and waits until it knows that the import has finished.
async fn serve(stores: &Stores) -> (Program, Coordination) {
    let flags = [&FLAGS[..], &["--ledger-url", ledger_url(stores)]].concat();
    let server = Program::ready(&stores.redis.url(), &flags).await;
    let client = server.coordination().await;
    eventually("a claim to bypass the cache", async || {
        let key = format!("probe-{}", rand::random::<u64>());
        client.charge(&key).await;
        (!is_cached(stores, &key).await).then_some(())
    })
    .await;
    (server, client)
}

#[tokio::test]
async fn claims_create_no_entries() {
    let stores = Stores::start(Backend::Ledger).await;
    let (_server, client) = serve(&stores).await;
    for_keys("plain", 20, async |key| {
        client.call(waiting_claim(key, "a")).await.claimed();
        client.call(claim(key, "b")).await.in_flight();
        client.call(renew_claim(key, "a")).await.renewed();
        client.complete_done(key).await;
        client.assert_replay(key).await;
    })
    .await;
    assert_eq!(stores.redis.list("KEYS cl:c:*plain*").await, [""; 0]);
}

cases! { subscribers_are_notified:
    neither_caches(false, false),
    subscriber_caches(true, false),
    writer_caches(false, true),
}

/// The clocks are frozen, so a poll would trust a stale entry forever.
async fn subscribers_are_notified(subscriber_caches: bool, writer_caches: bool) {
    let mut f = Fixture::start(Backend::Ledger).await;
    f.freeze();
    let (one, other) = tokio::join!(serve(&f), serve(&f));
    let subscriber = if subscriber_caches { f.client() } else { one.1 };
    let writer = if writer_caches { f.client() } else { other.1 };

    for key in ["completed", "abandoned"] {
        writer.call(long_claim(key)).await.claimed();
        let waiter = tokio::spawn(waiting_claim(key, "b").send(subscriber.clone()));
        eventually("an entry", async || is_cached(&f, key).await.then_some(())).await;
        let outcome = async { tokio::time::timeout(BOUND, waiter).await.unwrap().unwrap() };
        if key == "completed" {
            writer.complete_done(key).await;
            let replay = outcome.await.unwrap().replay();
            assert_eq!(replay.response, Some(response(b"done")));
        } else {
            writer.call(abandon(key, "a", AbandonEffect::None)).await;
            assert_eq!(outcome.await.unwrap().claimed().attempt, 2);
        }
    }

    subscriber.call(claim("k", "a")).await.claimed();
    let (mut stream, lease) = (Stream::open(&subscriber).await, claim_ref("k", "a"));
    stream.call(keep(&lease)).await.renewed();
    f.advance(LEASE + SECOND);
    writer.call(claim("k", "b")).await.expect_grant(TAKEOVER);
    assert_eq!(stream.next_lost().await, (lease, LossReason::TakenOver));
}

#[tokio::test]
async fn operator_removes_cached_copies() {
    let f = start().await;
    let (server, client) = serve(&f).await;
    let mut admin = AdminServiceClient::new(server.channel().await);
    for (key, resolution) in [("erased", ERASE), ("forgotten", FORGET)] {
        let has_copy = async || {
            let get = format!("GET {}", claim_redis_key(key));
            let entry: Vec<u8> = f.redis.query(&get).await;
            String::from_utf8_lossy(&entry).contains("a diagnosis")
        };
        let grant = f.call(claim(key, "a")).await.claimed();
        client.call(complete(key, "a", b"a diagnosis")).await;
        eventually("the refresh", async || has_copy().await.then_some(())).await;
        let request = ResolveClaimRequest {
            resolution: Some(resolution),
            ..resolve_claim(key, grant.fencing_token)
        };
        admin.resolve_claim(request).await.unwrap();
        assert!(!has_copy().await, "{key}");
    }
    // The entry must keep protecting the key through a restore.
    let ttl = format!("TTL {}", claim_redis_key("erased"));
    assert!(f.redis.query::<u64>(&ttl).await > (RETENTION - HOUR).as_secs());
    assert_eq!(f.call(claim("erased", "b")).await.replay().response, None);
    f.call(claim("forgotten", "b")).await.claimed();
}

#[tokio::test]
async fn outstanding_import_needs_redis() {
    let mut f = start_on(crate::support::service::patient()).await;
    f.charge("paid").await;
    f.service.stop().await.unwrap();
    let redis = &mut f.stores.redis;
    redis.kill();
    let url = Database::create().await.url();
    let server = Program::serve(&redis.url(), &[FLAGS[0], "--ledger-url", &url]).await;
    server.wait_for_log("ledger is available").await;
    let (client, duplicate) = (server.coordination().await, claim("paid", "b"));
    (client.assert_unavailable(duplicate.clone(), "STORE_UNAVAILABLE")).await;
    redis.restart().await;
    client.retry(duplicate).await.replay();
}
