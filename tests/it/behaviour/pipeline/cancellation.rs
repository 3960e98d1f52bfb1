//! Calls that are taken back, and those whose stream is cut.

use super::*;
use crate::support::blackhole::{Mode, Proxy, Upstream};
use crate::support::metrics::Scrape;
use crate::support::pipeline::Sent;
use crate::support::program::Program;
use crate::support::service::settle;
use crate::support::service::{channel, coordination, one_by_one};
use claimlock::rpc::proto::{ClaimState, ListClaimsRequest, ListLocksRequest};
use futures_util::future::select_all;
use tonic::Code;

async fn is_cancelled<C: crate::support::pipeline::OnStream>(sent: Sent<C>) {
    let answer = sent.comes().await.map(|_| ());
    assert_eq!(answer.expect_err("it is cancelled").code(), Code::Cancelled);
}

#[tokio::test]
async fn a_call_that_waits_is_cancelled_at_once_and_leaves_its_place_to_the_next() {
    let world = World::start().await;
    acquired(world.stream.ask(waits_for("lock", "a")).await);
    let first = world.stream.send(waits_for("lock", "b"));
    eventually("the first to stand in the queue", async || {
        let told = held(
            world
                .client
                .clone()
                .acquire_lock(acquire("lock", "x"))
                .await,
        );
        (told.queue_length == 1).then_some(())
    })
    .await;
    let second = world.stream.send(waits_for("lock", "c"));
    world.stream.cancel(first.request_id);
    is_cancelled(first).await;
    world
        .stream
        .ask(release("lock", "a"))
        .await
        .expect("it is released");
    acquired(second.comes().await);
    world.finish().await;
}

#[tokio::test]
async fn stress_a_stream_that_is_full_of_those_that_wait_can_be_freed_over_itself() {
    const FULL: usize = 10_000;
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &["--store-timeout", "60s"]).await;
    program.is_ready().await;
    let stream = Pipeline::open(&program.coordination().await).await;
    acquired(stream.ask(waits_for("lock", "holder")).await);
    let waits = |number: usize| stream.send(waits_for("lock", &number.to_string()));
    let mut waiting: Vec<_> = (0..FULL).map(waits).collect();
    let all_wait = async || {
        eventually("all of them to wait", async || {
            let scrape = Scrape::at(program.http).await;
            (scrape.value("claimlock_waiters") == FULL as f64).then_some(())
        })
        .await;
    };
    all_wait().await;
    stream.cancel(waiting[0].request_id);
    is_cancelled(waiting.remove(0)).await;
    waiting.push(waits(FULL));
    all_wait().await;
    let released = stream.ask(release("lock", "holder")).await;
    released.expect("it is released");
    // They asked all at once, and so any may be the first.
    let waiting = waiting.into_iter().map(|sent| Box::pin(sent.comes()));
    let (first, ..) = select_all(waiting).await;
    acquired(first);
}

#[tokio::test]
async fn what_a_cancelled_call_was_granted_meanwhile_is_taken_back() {
    let world = World::start().await;
    world.redis.stop_process();
    let claiming = world.stream.send(long_claim("key", "a"));
    let acquiring = world.stream.send(waits_for("lock", "a"));
    for request_id in [claiming.request_id, acquiring.request_id] {
        world.stream.cancel(request_id);
    }
    is_cancelled(claiming).await;
    is_cancelled(acquiring).await;
    world.redis.resume_process();
    nothing_is_held(&world.service).await;
    claimed(world.stream.ask(claim("key", "b")).await);
    acquired(world.stream.ask(acquire("lock", "b")).await);
    world.finish().await;
}

#[tokio::test]
async fn to_cancel_what_has_ended_or_never_was_changes_nothing() {
    let world = World::start().await;
    let sent = world.stream.send(claim("key", "a"));
    let request_id = sent.request_id;
    let grant = claimed(sent.comes().await);
    for request_id in [request_id, 4711, 0, -1] {
        world.stream.cancel(request_id);
    }
    // Nobody is answered who did not ask, and the claim stands.
    let again = claimed(world.stream.ask(claim("key", "a")).await);
    assert!(again.already_held);
    assert_eq!(again.fencing_token, grant.fencing_token);
    world.finish().await;
}

#[tokio::test]
async fn a_stream_that_is_cut_leaves_no_grant_that_nobody_heard_of() {
    const CALLS: usize = 200;
    let redis = RedisServer::start().await;
    let to_redis = Proxy::start(Upstream::Unix(redis.socket_path()));
    let service = Service::at(&to_redis.redis_url(), one_by_one(patient())).await;
    service.is_ready().await;
    let elsewhere = Service::with(&redis, patient()).await;
    let to_service = Proxy::start(Upstream::Tcp(service.grpc));
    for is_cut in [true, false] {
        let stream = Pipeline::open(&coordination(to_service.addr()).await).await;
        let before = redis.calls("evalsha").await;
        to_redis.set(Mode::HoldReplies).await;
        let claims = (0..CALLS).map(|n| stream.send(long_claim(&format!("k{n}"), "gone")));
        let claims: Vec<_> = claims.collect();
        let locks = (0..CALLS).map(|n| stream.send(waits_for(&format!("l{n}"), "gone")));
        let locks: Vec<_> = locks.collect();
        eventually("some to be granted", async || {
            (redis.calls("evalsha").await > before + 50).then_some(())
        })
        .await;
        if is_cut {
            to_service.set(Mode::Cut).await;
        } else {
            stream.hang_up();
        }
        drop((claims, locks));
        to_service.set(Mode::Pass).await;
        // An answer that comes before that is handed on, and stands.
        settle(&channel(to_service.addr()).await).await;
        to_redis.set(Mode::Pass).await;
        nothing_is_held(&elsewhere).await;
    }
    assert_eq!(redis.keys_without_expiry().await, [""; 0]);
}

#[tokio::test]
async fn answers_that_a_client_never_read_grant_nothing_once_it_is_gone() {
    const CALLS: usize = 2_000;
    let world = World::with(one_by_one(patient())).await;
    let unread = backpressure::unread_claims(world.service.grpc, CALLS).await;
    eventually("all to be granted", async || {
        (world.redis.calls("evalsha").await >= CALLS as u64).then_some(())
    })
    .await;
    drop(unread);
    // Those that were handed to the transport stand, since their client may have read them.
    let mut admin = world.service.admin().await;
    let mut before = usize::MAX;
    let left = eventually("the others to be taken back", async || {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let mut held = 0;
        let mut page_token = String::new();
        loop {
            let list = ListClaimsRequest {
                page_size: 1000,
                page_token,
                ..ListClaimsRequest::default()
            };
            let page = admin
                .list_claims(list)
                .await
                .expect("an answer")
                .into_inner();
            held += page.claims.len();
            page_token = page.next_page_token;
            if page_token.is_empty() {
                break;
            }
        }
        (std::mem::replace(&mut before, held) == held).then_some(held)
    })
    .await;
    eprintln!("{left} of {CALLS} claims had been handed on");
    assert!(left < CALLS / 2, "{left}");
    world.finish().await;
}

#[tokio::test]
async fn those_that_waited_for_a_client_that_was_killed_leave_the_queue_at_once() {
    const CLIENTS: usize = 30;
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &["--store-timeout", "30s"]).await;
    program.is_ready().await;
    let to_service = Proxy::start(Upstream::Tcp(program.grpc));
    let mut holder = program.coordination().await;
    acquired(holder.acquire_lock(waits_for("lock", "holder")).await);
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        let stream = Pipeline::open(&coordination(to_service.addr()).await).await;
        let waiting = stream.send(waits_for("lock", &number.to_string()));
        clients.push((stream, waiting));
    }
    let scrape = async |series: &str| Scrape::at(program.http).await.value(series);
    eventually("all of them to wait", async || {
        let told = held(holder.acquire_lock(acquire("lock", "x")).await);
        (told.queue_length == CLIENTS as i32).then_some(())
    })
    .await;
    to_service.set(Mode::Cut).await;
    // Whoever is told of a drain keeps its place, which holds the lock up until it has been silent for long enough.
    eventually("each to be taken out of the queue", async || {
        let undone = "claimlock_store_duration_seconds_count{script=\"undo_lock\"}";
        (scrape(undone).await >= CLIENTS as f64).then_some(())
    })
    .await;
}

/// Waits until there is neither a claim in flight nor a lock.
async fn nothing_is_held(service: &Service) {
    let mut admin = service.admin().await;
    eventually("every grant to be taken back", async || {
        let claims = admin.list_claims(ListClaimsRequest {
            state: ClaimState::InFlight.into(),
            page_size: 1000,
            ..Default::default()
        });
        let claims = claims.await.expect("an answer").into_inner().claims;
        let locks = admin.list_locks(ListLocksRequest {
            page_size: 1000,
            ..Default::default()
        });
        let locks = locks.await.expect("an answer").into_inner().locks;
        (claims.is_empty() && locks.is_empty()).then_some(())
    })
    .await;
}
