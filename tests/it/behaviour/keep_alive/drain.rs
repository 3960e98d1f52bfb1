//! Streams during a graceful shutdown.

use super::*;
use claimlock::testing::Config;

#[behaviour(locks)]
async fn leases_survive(f: &mut Fixture) {
    let drain_grace = Duration::from_secs(4);
    let server = f
        .serve(Config {
            drain_grace,
            ..patient()
        })
        .await;
    let resources = ["reads", "hangs-up", "never-reads"];
    let (mut reader, mut quitter) = (open(&server).await, open(&server).await);
    reader
        .renew_until_close(&hold_lock(f, resources[0]).await)
        .await;
    quitter
        .renew_until_close(&hold_lock(f, resources[1]).await)
        .await;
    let lease = hold_lock(f, resources[2]).await;
    let unread = never_read(server.coordination().await, &lease).await;
    on_streams(&server, 3, 0).await;

    let stopping = tokio::spawn(timeout(drain_grace + Duration::from_secs(5), server.stop()));
    quitter.next().await.outcome.unwrap().draining();
    drop(quitter);
    assert_eq!(reader.drained().await, []);
    stopping.await.unwrap().unwrap().unwrap();
    drop(unread);
    assert_still_held(f, &resources).await;
    open(&f.service).await.renew(&lock_ref("reads", "a")).await;
}

#[behaviour(locks, redis_locks, single_node)]
async fn renewals_in_flight_finish(f: &mut Fixture) {
    let link = Proxy::start(Upstream::Unix(f.redis.socket_path()));
    let server = f.serve_at(&link.redis_url(), patient()).await;
    let (mut stream, idle) = (open(&server).await, open(&server).await);
    let names: Vec<_> = (0..10).map(|n| format!("resource-{n}")).collect();
    let leases = join_all(names.iter().map(|name| hold_lock(f, name))).await;
    f.redis.stop_process();
    let since = link.passed();
    for lease in &leases {
        stream.send(keep(lease)).await;
    }
    let is_sent = |name: &String| link.has_passed(name.as_bytes(), since);
    let all_sent = async || names.iter().all(is_sent).then_some(());
    eventually("the renewals to reach Redis", all_sent).await;

    let stopping = tokio::spawn(server.stop());
    idle.drained().await;
    f.redis.resume_process();
    let responses = stream.drained().await;
    assert_eq!(responses.len(), names.len(), "{responses:?}");
    for response in responses {
        response.outcome.unwrap().renewed();
    }
    stopping.await.unwrap().unwrap();
}
