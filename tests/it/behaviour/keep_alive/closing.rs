//! `end_on_close`: leases that end with their stream.

use super::*;
use crate::support::program::{Program, claimlock};
use nix::sys::signal::Signal;
use std::fs;
use std::process::Stdio;

#[behaviour(locks)]
async fn waiter_gets_the_lock(f: &mut Fixture) {
    for way in ["disconnect", "cancel", "half-close"] {
        let lease = hold_lock(f, way).await;
        let proxy = Proxy::start(Upstream::Tcp(f.service.grpc));
        let client = coordination(proxy.addr()).await;
        let mut stream = Stream::open(&client).await;
        stream.renew_until_close(&lease).await;
        // Neither kind of plain renewal clears the flag.
        stream.renew(&lease).await;
        f.call(renew_lock(way, "a")).await.renewed();
        let waiter = tokio::spawn(waiting_lock(way, "b").send(f.client()));
        wait_for_queue(f, way, 1).await;
        match way {
            "disconnect" => proxy.set(Mode::Cut).await,
            "cancel" => drop(stream),
            _ => stream.finish().await.1.unwrap(),
        }
        promptly(waiter).await.unwrap().unwrap().acquired();
        let late = f.call(renew_lock(way, "a")).await;
        assert_eq!(late, Outcome::Lost(LossReason::TakenOver), "{way}");
    }
}

#[tokio::test]
async fn client_process_killed() {
    let f = Fixture::start(Backend::Redis).await;
    let home = tempfile::tempdir().unwrap();
    let mut client = claimlock(&home)
        .args("lock r --end-on-close --lease 2m --lock-delay 0s --holder a".split(' '))
        .arg(format!("--endpoint=http://{}", f.service.grpc))
        .args(["--", "/bin/cat"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    on_streams(&f.service, 1, 0).await;
    assert_eq!(f.holders("r").await, ["a"]);
    client.start_kill().unwrap();
    promptly(when_free(&f, acquire("r", "b"))).await.acquired();
}

#[behaviour(locks)]
async fn undecodable_message(f: &mut Fixture) {
    let renewal = keep_until_close(&hold_lock(f, "r").await);
    let body = Sent::all([framed_message(&renewal), framed(b"\xff")].concat());
    let raw = Raw::to(&f.service).await;
    raw.call("KeepAlive", &[], body).await;
    promptly(when_free(f, acquire("r", "b"))).await.acquired();
}

#[behaviour(locks)]
async fn lock_delay_starts_at_close(f: &mut Fixture) {
    let mut request = long_lock("r", "a");
    request.lock_delay = millis(40_000);
    f.call(request).await.acquired();
    let mut stream = open(&f.service).await;
    stream.renew_until_close(&lock_ref("r", "a")).await;
    f.elapse(Duration::from_secs(50)).await;
    drop(stream);
    let ended = async || f.holders("r").await.is_empty().then_some(());
    eventually("the lease to end", ended).await;
    f.elapse(Duration::from_secs(25)).await;
    f.call(acquire("r", "b")).await.held();
    f.elapse(Duration::from_secs(16)).await;
    f.call(acquire("r", "b")).await.acquired();
}

#[behaviour(claims)]
async fn claims_follow_their_policy(f: &mut Fixture) {
    let mut strict = long_claim("strict", "a");
    strict.set_on_lease_over(LeaseOverPolicy::MarkUncertain);
    f.call(strict).await.claimed();
    let mut stream = open(&f.service).await;
    stream.renew_until_close(&claim_ref("strict", "a")).await;
    stream.renew_until_close(&hold_claim(f, "k").await).await;
    f.call(claim("k", "b")).await.in_flight();
    drop(stream);
    let next = promptly(when_free(f, claim("k", "b"))).await;
    assert!(next.claimed().taken_over);
    let next = promptly(when_free(f, claim("strict", "b"))).await;
    next.uncertain();
}

#[behaviour(claims, locks)]
async fn only_flagged_leases_end(f: &mut Fixture) {
    let mut stream = open(&f.service).await;
    stream.renew_until_close(&hold_lock(f, "ends").await).await;
    stream.renew(&hold_lock(f, "plain").await).await;
    let reattached = hold_lock(f, "reattached").await;
    let (lock, key) = (hold_lock(f, "detached").await, hold_claim(f, "k").await);
    for lease in [&reattached, &lock, &key] {
        stream.renew_until_close(lease).await;
        stream.call(detach(lease)).await.renewed();
    }
    stream.renew(&reattached).await;
    drop(stream);
    when_free(f, acquire("ends", "b")).await.acquired();
    assert_still_held(f, &["plain", "reattached", "detached"]).await;
    f.call(claim("k", "b")).await.in_flight();
}

#[behaviour(claims, locks)]
async fn old_stream_spares_moved_leases(f: &mut Fixture) {
    let other = f.serve(patient()).await;
    let (mut old, mut new) = (open(&other).await, open(&f.service).await);
    old.renew_until_close(&hold_lock(f, "left").await).await;
    let moved = [hold_lock(f, "moved").await, hold_claim(f, "moved").await];
    for lease in &moved {
        old.renew_until_close(lease).await;
        new.renew_until_close(lease).await;
    }
    drop(old);
    when_free(f, acquire("left", "b")).await.acquired();
    assert_still_held(f, &["moved"]).await;
    f.call(claim("moved", "b")).await.in_flight();
    drop(new);
    promptly(when_free(f, acquire("moved", "b")))
        .await
        .acquired();
}

#[tokio::test]
async fn pings_close_only_dead_connections() {
    let f = Fixture::start(Backend::Redis).await;
    let mut idle = open(&f.service).await;
    let (mut dead, proxy) = open_via_proxy(&f.service).await;
    dead.renew_until_close(&hold_lock(&f, "r").await).await;
    proxy.set(Mode::Strand).await;
    when_free(&f, acquire("r", "b")).await.acquired();
    idle.renew(&lock_ref("r", "b")).await;
}

#[behaviour(claims, locks)]
async fn close_during_redis_outage(f: &mut Fixture) {
    let server = f.serve(store_timeout(Duration::from_millis(300))).await;
    let (mut stream, proxy) = open_via_proxy(&server).await;
    let leases = [hold_lock(f, "r").await, hold_claim(f, "k").await];
    for lease in &leases {
        renew_with_retry(&mut stream, keep_until_close(lease)).await;
    }
    pause_redis(f);
    // A renewal in flight must not revive the lease.
    stream.send(keep_until_close(&leases[0])).await;
    proxy.set(Mode::Cut).await;
    sleep(Duration::from_secs(1)).await;
    resume_redis(f);
    let next = timeout(Duration::from_secs(5), when_free(f, acquire("r", "b")));
    next.await.unwrap().acquired();
    when_free(f, claim("k", "b")).await.claimed();
}

#[behaviour(locks, redis_locks, single_node)]
async fn renewal_with_a_lost_reply(f: &mut Fixture) {
    let link = Proxy::start(Upstream::Unix(f.redis.socket_path()));
    let settings = store_timeout(Duration::from_millis(500));
    let server = f.serve_at(&link.redis_url(), settings).await;
    let renewal = keep_until_close(&hold_lock(f, "r").await);
    let mut stream = open(&server).await;
    link.set(Mode::SwallowReplies).await;
    stream.call(renewal).await.unavailable();
    link.set(Mode::Pass).await;
    drop(stream);
    when_free(f, acquire("r", "b")).await.acquired();
}

#[behaviour(locks)]
async fn close_after_the_original_lease(f: &mut Fixture) {
    let mut stream = open(&f.service).await;
    let mut request = acquire("r", "a");
    request.lease = millis(1500);
    f.call(request).await.acquired();
    let extension = with_lease(LONG, keep_until_close(&lock_ref("r", "a")));
    stream.call(extension).await.renewed();
    // The server tracks the lease on its own clock.
    sleep(Duration::from_millis(1500)).await;
    drop(stream);
    promptly(when_free(f, acquire("r", "b"))).await.acquired();
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_thousands_of_leases() {
    let f = Fixture::start(Backend::Redis).await;
    let names: Vec<_> = (0..5000).map(|n| format!("r{n}")).collect();
    let mut stream = open(&f.service).await;
    for chunk in names.chunks(100) {
        for lease in join_all(chunk.iter().map(|name| hold_lock(&f, name))).await {
            stream.send(keep_until_close(&lease)).await;
        }
        for _ in chunk {
            stream.next().await.outcome.unwrap().renewed();
        }
    }
    drop(stream);
    let closed = Instant::now();
    for chunk in names.chunks(100) {
        join_all(chunk.iter().map(|name| when_free(&f, acquire(name, "b")))).await;
    }
    assert!(closed.elapsed() < LONG / 2, "{:?}", closed.elapsed());
}

/// Returns once all threads have stopped; until then, the server can still read.
async fn pause(program: &Program) {
    program.signal(Signal::SIGSTOP);
    eventually("all threads to stop", async || {
        let threads = fs::read_dir(format!("/proc/{}/task", program.pid())).unwrap();
        let mut stats = threads.map(|thread| fs::read_to_string(thread?.path().join("stat")));
        stats
            .all(|stat| stat.is_ok_and(|stat| stat.contains(") T ")))
            .then_some(())
    })
    .await;
}

/// Clients give up on a stalled server, so a stream that closed meanwhile does not imply a dead holder.
#[tokio::test]
async fn ignored_across_a_server_stall() {
    let f = Fixture::start(Backend::Redis).await;
    let program = Program::serve(&f.redis.url(), &["--store-timeout=30s"]).await;
    program.wait_until_ready().await;
    let mut before = Stream::open(&program.coordination().await).await;
    before
        .renew_until_close(&hold_lock(&f, "before").await)
        .await;
    let renewal = keep_until_close(&hold_lock(&f, "during").await);

    pause(&program).await;
    drop(before);
    let raw = Raw::at(program.grpc).await;
    let during = raw.call("KeepAlive", &[], Sent::all(framed_message(&renewal)));
    let (status, ()) = tokio::join!(during, async {
        sleep(Duration::from_secs(2)).await;
        program.signal(Signal::SIGCONT);
    });
    assert_eq!(status.code(), tonic::Code::Ok);

    let mut after = Stream::open(&program.coordination().await).await;
    after.renew_until_close(&hold_lock(&f, "after").await).await;
    drop(after);
    when_free(&f, acquire("after", "b")).await.acquired();
    assert_still_held(&f, &["before", "during"]).await;
}
