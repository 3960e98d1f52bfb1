//! A listing returns every record once, in pages that are bounded for the caller and for Redis.

use super::*;
use crate::support::filling::{acquire_all, claim_all};
use crate::support::listings::*;
use crate::support::redis::{RedisServer, admin_auth_command, claim_redis_key};
use std::collections::BTreeSet;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

fn names(numbers: impl IntoIterator<Item = usize>) -> Vec<String> {
    numbers.into_iter().map(|n| format!("key-{n:05}")).collect()
}

fn sorted(names: impl Iterator<Item = String>) -> Vec<String> {
    let mut names = Vec::from_iter(names);
    names.sort_unstable();
    names
}

async fn keys(f: &Fixture, request: ListClaimsRequest) -> Vec<String> {
    sorted(list_claims(f, request).await.into_iter().map(|c| c.key))
}

async fn resources(f: &Fixture, request: ListLocksRequest) -> Vec<String> {
    sorted(list_locks(f, request).await.into_iter().map(|l| l.resource))
}

#[track_caller]
fn assert_none_missed(listed: Vec<ClaimInfo>, mut expected: Vec<String>) {
    let listed = BTreeSet::from_iter(listed.into_iter().map(|claim| claim.key));
    expected.retain(|key| !listed.contains(key));
    assert_eq!(expected, [""; 0]);
}

#[behaviour(claims)]
async fn stress_claims_at_any_page_size(backend: Backend) {
    let f = on_real_clock(backend, patient()).await;
    claim_all(&f.client(), names(0..3000)).await;
    let unfiltered = [(0, ""), (999, ""), (1000, ""), (7, "key-01")];
    let sparse = [
        (1, "key-011"),
        (2, "key-0222"),
        (1000, "key-02999"),
        (1000, "none"),
    ];
    for (size, prefix) in unfiltered.into_iter().chain(sparse) {
        let mut expected = names(0..3000);
        expected.retain(|key| key.starts_with(prefix));
        assert_eq!(
            keys(&f, claims_page(size, prefix)).await,
            expected,
            "{size}"
        );
    }
    f.finish().await;
}

#[behaviour(locks)]
async fn locks_at_any_page_size(backend: Backend) {
    check_lock_pages(
        backend,
        150,
        &[(0, ""), (7, ""), (1000, ""), (1, "key-0011"), (1, "none")],
    )
    .await;
}

#[behaviour(locks)]
async fn stress_locks_at_max_page_size(backend: Backend) {
    check_lock_pages(backend, 1200, &[(999, ""), (1000, ""), (1, "key-011")]).await;
}

async fn check_lock_pages(backend: Backend, count: usize, pages: &[(i32, &str)]) {
    let f = on_real_clock(backend, patient()).await;
    acquire_all(&f.client(), names(0..count)).await;
    for &(size, prefix) in pages {
        let mut expected = names(0..count);
        expected.retain(|name| name.starts_with(prefix));
        assert_eq!(
            resources(&f, locks_page(size, prefix)).await,
            expected,
            "{size}"
        );
    }
    f.finish().await;
}

#[behaviour(claims)]
async fn stress_none_missed_during_churn(backend: Backend) {
    let f = on_real_clock(backend, patient()).await;
    let (stable, deleted): (Vec<_>, Vec<_>) = (0..2000).partition(|n| n % 10 == 0);
    for size in [1, 40] {
        claim_all(&f.client(), names(0..2000)).await;
        let mut deletions = deleted.chunks(10);
        let churn = async |page: usize| {
            if let Some(chunk) = deletions.next() {
                for key in names(chunk.iter().copied()) {
                    f.evict(&claim_redis_key(&key)).await;
                }
            } else if page < 300 {
                let first = 10_000 * (page + 1);
                claim_all(&f.client(), names(first..first + 2)).await;
            }
        };
        let listed = list_claims_while(&f, claims_page(size, ""), churn).await;
        assert_none_missed(listed, names(stable.clone()));
    }
}

/// Each doubling of the keyspace makes Redis rehash, which changes the order of SCAN.
#[behaviour(claims)]
async fn none_missed_during_rehash(backend: Backend) {
    let f = on_real_clock(backend, patient()).await;
    claim_all(&f.client(), names(0..60)).await;
    let grow = async |page: usize| {
        if page < 8 {
            let first = 1000 + 50 * page;
            claim_all(&f.client(), names(first..first + 50)).await;
        }
    };
    let listed = list_claims_while(&f, claims_page(5, ""), grow).await;
    assert_none_missed(listed, names(0..60));
}

#[behaviour(claims)]
async fn filter_by_state(f: &mut Fixture) {
    let states = [
        (State::Failed, ClaimState::LeaseOver),
        (State::FailedStrict, ClaimState::Uncertain),
        (State::Completed, ClaimState::Completed),
        (State::Abandoned, ClaimState::Abandoned),
        (State::InFlight, ClaimState::InFlight),
    ];
    let keys_in = |state| Vec::from_iter((10..22).map(|n| format!("{state:?}-{n}")));
    for (state, _) in states {
        prepare_all(f, &keys_in(state), state).await;
    }
    for (state, filter) in states {
        for size in [3, 1000] {
            let mut request = claims_page(size, "");
            request.set_state(filter);
            assert_eq!(keys(f, request).await, keys_in(state), "{size}");
        }
    }
    let all = list_claims(f, claims_page(0, "")).await;
    assert_eq!(all.len(), 60);
    for listed in all.into_iter().step_by(6) {
        let info = f.get_claim(&listed.key).await.unwrap();
        assert_eq!(without_countdowns(listed), without_countdowns(info));
    }
}

/// A page token carries names, which must not reach a caller who may not read them.
#[behaviour(claims)]
async fn page_token_leaks_nothing(f: &mut Fixture) {
    for tenant in ["one", "other"] {
        for key in names(0..15) {
            grant(f, claim(&key, "a").tenant(tenant)).await;
        }
    }
    let page = async |mut request: ListClaimsRequest, token: &str| {
        request.page_token = token.to_owned();
        f.admin().list_claims(request).await.unwrap().into_inner()
    };
    let mut token = String::new();
    loop {
        let own = page(claims_page(1, "").tenant("one"), &token).await;
        token = own.next_page_token;
        if token.is_empty() {
            break;
        }
        for (tenant, prefix) in [("other", ""), ("one", "none")] {
            let foreign = page(claims_page(1000, prefix).tenant(tenant), &token).await;
            let matches = |c: &ClaimInfo| c.tenant == tenant && c.key.starts_with(prefix);
            assert!(foreign.claims.iter().all(matches), "{foreign:?}");
        }
    }
}

/// Writes another application's keys, some of which resemble ours.
async fn add_foreign_keys(redis: &RedisServer) {
    let lookalikes: [&[u8]; 17] = [
        b"cl:c:{}",
        b"cl:c:{default}",
        b"cl:c:{default/}",
        b"cl:c:{default/key}",
        b"cl:c:{default//}",
        b"cl:c:{default//key/more}",
        b"cl:c:{default//key-x}:r",
        b"cl:c:{default//key-x",
        b"cl:c:{no tenant//key}",
        b"cl:c:{//key}",
        b"cl:c:{default//key\xff}",
        b"cl:c:{default//key%FF}",
        b"cl:c:{default//key%0A}",
        b"cl:c:default//key",
        b"CL:C:{default//key}",
        b"cl:l:{default/}:e",
        b"cl:l:{default/\xff}:e",
    ];
    let mut pipeline = redis::pipe();
    for n in 0..5000 {
        pipeline.set(format!("session:{n}"), n);
    }
    for key in lookalikes {
        pipeline.set(key, "foreign");
    }
    pipeline.hset("cl:l:{default/lock}:x", "a", "b");
    pipeline.rpush("a list", "b");
    // Each shard stores its own keys and rejects the rest.
    let mut written = 0;
    for shard in redis.shards() {
        let mut connection = shard.connect().await;
        let replies = pipeline.ignore_errors().query_async(&mut connection).await;
        let replies: Vec<redis::RedisResult<redis::Value>> = replies.unwrap();
        written += replies.iter().flatten().count();
    }
    assert_eq!(written, pipeline.len());
}

#[behaviour(claims, locks, redis_locks)]
async fn foreign_keys_are_skipped(backend: Backend) {
    let f = on_real_clock(backend, patient()).await;
    add_foreign_keys(&f.redis).await;
    claim_all(&f.client(), names(0..20)).await;
    f.call(acquire("lock", "a")).await.acquired();
    for size in [1, 50, 1000] {
        let claims = keys(&f, claims_page(size, "").all_tenants(true)).await;
        let locks = resources(&f, locks_page(size, "").all_tenants(true)).await;
        assert_eq!((claims, locks), (names(0..20), vec!["lock".to_owned()]));
    }
}

#[behaviour(claims, locks, redis_locks)]
async fn scan_steps_are_bounded(backend: Backend) {
    let f = on_real_clock(backend, patient()).await;
    add_foreign_keys(&f.redis).await;
    claim_all(&f.client(), names(0..100)).await;
    let mut monitor = UnixStream::connect(f.redis.socket_path()).await.unwrap();
    let commands = admin_auth_command() + "MONITOR\r\n";
    monitor.write_all(commands.as_bytes()).await.unwrap();
    let mut lines = BufReader::new(monitor).lines();
    let mut next_line = async || lines.next_line().await.unwrap().unwrap();
    assert_eq!([next_line().await, next_line().await], ["+OK"; 2]);

    for (size, prefix) in [
        (1000, ""),
        (1, "key-00001"),
        (1000, "none"),
        (50, "key-000"),
    ] {
        list_claims(&f, claims_page(size, prefix)).await;
        list_locks(&f, locks_page(size, prefix)).await;
    }
    let mut connection = f.connection();
    redis::cmd("ECHO")
        .arg("end")
        .exec_async(&mut connection)
        .await
        .unwrap();

    let mut scans = 0;
    loop {
        // 1764513600.123456 [0 unix:redis.sock] "SCAN" "0" "MATCH" "..." "COUNT" "10"
        let line = next_line().await;
        match Vec::from_iter(line.split('"').skip(1).step_by(2))[..] {
            ["ECHO", "end"] => break,
            ["SCAN", .., "COUNT", count] => {
                scans += 1;
                assert!((1..=1000).contains(&count.parse().unwrap()), "{line}");
            }
            // Reading a record, and the server's health checks.
            ["EVALSHA" | "TIME" | "GET" | "ZCOUNT", ..] => {}
            ["CONFIG" | "HELLO" | "INFO" | "PING", ..] => {}
            // The background checks for uncertain claims and lost data.
            [_, key, ..]
                if ["cl:u", "cl:m", "cl:s", "cl:i"]
                    .iter()
                    .any(|it| key.starts_with(it)) => {}
            // Discovery, which reconnects every 5 s, and the health check of a shard.
            ["AUTH" | "CLUSTER" | "EXISTS", ..] if backend == Backend::Cluster => {}
            _ => panic!("{line}"),
        }
    }
    assert!(scans > 8, "{scans}");
}
