//! Cancelled calls and broken streams leave no queue position and no undelivered grant.
//! A delivered grant stands.

use super::backpressure::Unread;
use super::*;
use crate::support::pipeline::Pipelined;
use crate::support::service::{channel, settle};
use futures_util::future::select_all;
use tokio_stream::wrappers::ReceiverStream;

async fn cancel(pipe: &Pipeline, sent: Sent<impl Pipelined>) {
    pipe.cancel(sent.request_id);
    assert_eq!(sent.result().await.unwrap_err().code(), Code::Cancelled);
}

/// Waits until this many claims are in flight and locks are held, in total.
async fn wait_for_grants(f: &Fixture, count: usize) {
    let (mut claims, mut locks) = (ListClaimsRequest::default(), ListLocksRequest::default());
    claims.set_state(ClaimState::InFlight);
    (claims.page_size, locks.page_size) = (1000, 1000);
    eventually(&format!("{count} grants"), async || {
        let claims = f.admin().list_claims(claims.clone()).await.unwrap();
        let locks = f.admin().list_locks(locks.clone()).await.unwrap();
        (claims.get_ref().claims.len() + locks.get_ref().locks.len() == count).then_some(())
    })
    .await;
}

#[behaviour(locks)]
async fn waiter_leaves_the_queue(f: &mut Fixture) {
    let pipe = open(f).await;
    hold_lock(f, "r").await;
    let first = pipe.send(waiting_lock("r", "b"));
    wait_for_queue(f, "r", 1).await;
    let second = pipe.send(waiting_lock("r", "c"));
    cancel(&pipe, first).await;
    pipe.call(release("r", "a")).await.released();
    second.outcome().await.acquired();
    pipe.finish().await.unwrap();
}

#[behaviour(claims, locks)]
async fn late_grant_is_rolled_back(f: &mut Fixture) {
    let pipe = open(f).await;
    pause_redis(f);
    let key = pipe.send(long_claim("k", "a"));
    let lock = pipe.send(waiting_lock("r", "a"));
    cancel(&pipe, key).await;
    cancel(&pipe, lock).await;
    resume_redis(f);
    wait_for_grants(f, 0).await;
    when_free(f, claim("k", "b")).await.claimed();
    when_free(f, acquire("r", "b")).await.acquired();
    pipe.finish().await.unwrap();
}

#[behaviour(claims)]
async fn finished_or_unknown_call(f: &mut Fixture) {
    let pipe = open(f).await;
    let grant = pipe.call(claim("k", "a")).await.claimed();
    for request_id in [1, 4711, 0, -1] {
        pipe.cancel(request_id);
    }
    let retry = pipe.call(claim("k", "a")).await.claimed();
    assert!(retry.already_held);
    assert_eq!(retry.fencing_token, grant.fencing_token);
    pipe.finish().await.unwrap();
}

#[behaviour(claims, locks, redis_claims, redis_locks, single_node)]
async fn broken_stream_rolls_grants_back(f: &mut Fixture) {
    let link = Proxy::start(Upstream::Unix(f.redis.socket_path()));
    let server = f.serve_at(&link.redis_url(), unbatched(patient())).await;
    let proxy = Proxy::start(Upstream::Tcp(server.grpc));
    for way in ["disconnect", "cancel"] {
        let pipe = Pipeline::open(&coordination(proxy.addr()).await).await;
        link.set(Mode::HoldReplies).await;
        for n in 0..20 {
            pipe.send(long_claim(&format!("{way}{n}"), "a"));
            pipe.send(waiting_lock(&format!("{way}{n}"), "a"));
        }
        wait_for_grants(f, 40).await;
        match way {
            "disconnect" => proxy.set(Mode::Cut).await,
            _ => pipe.abort(),
        }
        proxy.set(Mode::Pass).await;
        // A response that reaches the transport before the server notices counts as delivered.
        settle(&channel(proxy.addr()).await).await;
        link.set(Mode::Pass).await;
        wait_for_grants(f, 0).await;
    }
}

#[behaviour(claims, locks)]
async fn unsent_grants_are_rolled_back(f: &mut Fixture) {
    store_large(f).await;
    let (calls, receiver) = tokio::sync::mpsc::channel(64);
    let mut unread = Unread::open(f.service.grpc, ReceiverStream::new(receiver)).await;
    // The replays fill the transport, so that later responses stay in the server.
    for _ in 0..4 {
        calls.send(claim("large", "b").into_call()).await.unwrap();
    }
    Scrape::wait_for(&f.service, backpressure::REPLAYS, 4).await;
    unread.next().await.unwrap();
    for name in (0..10).map(|n| n.to_string()) {
        calls
            .send(long_claim(&name, "a").into_call())
            .await
            .unwrap();
        calls.send(long_lock(&name, "a").into_call()).await.unwrap();
    }
    wait_for_grants(f, 20).await;
    drop((unread, calls));
    wait_for_grants(f, 0).await;
}

#[behaviour(claims, locks)]
async fn delivered_grants_stand(f: &mut Fixture) {
    let server = f.serve(patient()).await;
    let client = server.coordination().await;
    let names = (0..20).map(|n| (n.to_string(), n % 2 == 0));
    for (name, half_closes) in names.clone() {
        for call in [
            long_claim(&name, "a").into_call(),
            long_lock(&name, "a").into_call(),
        ] {
            let (requests, receiver) = tokio::sync::mpsc::channel(1);
            requests.send(pipeline_request(1, call)).await.unwrap();
            let _open_until_cancelled = (!half_closes).then_some(requests);
            let responses = client.clone().pipeline(ReceiverStream::new(receiver)).await;
            responses
                .unwrap()
                .into_inner()
                .message()
                .await
                .unwrap()
                .unwrap();
        }
    }
    // A graceful shutdown waits for all rollbacks.
    server.stop().await.unwrap();
    for (name, _) in names {
        f.call(claim(&name, "rival")).await.in_flight();
        f.call(acquire(&name, "rival")).await.held();
    }
}

/// Unlike a drain, which keeps queue positions until they time out.
#[behaviour(locks, redis_locks)]
async fn disconnect_removes_waiters(f: &mut Fixture) {
    const CLIENTS: usize = 30;
    let program = start_program(f, &[]).await;
    let proxy = Proxy::start(Upstream::Tcp(program.grpc));
    hold_lock(f, "r").await;
    let mut pipes = Vec::new();
    for n in 0..CLIENTS {
        let pipe = Pipeline::open(&coordination(proxy.addr()).await).await;
        pipe.send(waiting_lock("r", &n.to_string()));
        pipes.push(pipe);
    }
    wait_for_queue(f, "r", CLIENTS).await;
    proxy.set(Mode::Cut).await;
    let undone = "claimlock_store_duration_seconds_count{script=\"undo_lock\"}";
    eventually("every waiter to be removed", async || {
        (Scrape::at(program.http).await.value(undone) >= CLIENTS as f64).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_full_stream_accepts_cancel_and_release() {
    const FULL: usize = 10_000;
    let f = Fixture::start(Backend::Redis).await;
    let program = start_program(&f, &[]).await;
    let pipe = Pipeline::open(&program.coordination().await).await;
    hold_lock(&f, "r").await;
    let wait = |n: usize| pipe.send(waiting_lock("r", &n.to_string()));
    let mut waiters: Vec<_> = (0..FULL).map(wait).collect();
    wait_for_waiters(program.http, FULL).await;
    cancel(&pipe, waiters.remove(0)).await;
    waiters.push(wait(FULL));
    wait_for_waiters(program.http, FULL).await;
    pipe.call(release("r", "a")).await.released();
    // They arrived concurrently, so any may be first.
    let outcomes = waiters.into_iter().map(|sent| Box::pin(sent.outcome()));
    select_all(outcomes).await.0.acquired();
}
