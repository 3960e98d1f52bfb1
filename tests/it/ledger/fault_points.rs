//! An instance crashes or pauses between its ledger write and its cache write.

use super::common::*;
use crate::support::claims::{claim_with_body, save};
use crate::support::service::{patient, settle};
use crate::support::stream::{Expect as _, Stream, claim_ref, keep, keep_until_close, lock_ref};
use std::path::PathBuf;
use tempfile::TempDir;
use tokio::time::sleep;

async fn serve_faulty(f: &Fixture, points: &str) -> Program {
    // The store timeout also limits cache writes.
    let flags = ["--ledger-url", ledger_url(f), "--store-timeout=30s"];
    let program = Program::serve_with(&faults(points), &f.redis.url(), &flags).await;
    program.wait_until_ready().await;
    program
}

/// One instance for each fault point of an operation, which crashes there.
async fn serve_crashing(f: &Fixture, operation: &str) -> Vec<(String, Program)> {
    let steps = ["before-ledger", "before-mirror", "after-mirror"];
    join_all(steps.map(async |step| {
        let point = format!("{operation}.{step}");
        let program = serve_faulty(f, &format!("{point}=end@1")).await;
        (point, program)
    }))
    .await
}

async fn crash(mut program: Program, request: impl Request) {
    request
        .send(program.coordination().await)
        .await
        .unwrap_err();
    program.wait().await;
}

/// An instance that pauses at a fault point until it is resumed.
struct Paused {
    program: Program,
    client: Coordination,
    file: PathBuf,
    _directory: TempDir,
}

impl Paused {
    /// Pauses at the last of `points`.
    async fn at(f: &Fixture, points: &str) -> Self {
        let directory = TempDir::new().unwrap();
        let file = directory.path().join("paused");
        let program = serve_faulty(f, &format!("{points}=stand@{}", file.display())).await;
        Self {
            client: program.coordination().await,
            program,
            file,
            _directory: directory,
        }
    }

    async fn reached(&self) {
        eventually("the pause", async || self.file.exists().then_some(())).await;
    }

    /// Sends a request, and cancels it at the fault point.
    async fn cancel(&self, request: ClaimRequest) {
        tokio::select! {
            outcome = self.client.call(request) => panic!("not paused: {outcome:?}"),
            () = self.reached() => {}
        }
        settle(&self.program.channel().await).await;
    }

    fn resume(&self) {
        std::fs::remove_file(&self.file).unwrap();
    }
}

async fn assert_cached(f: &Fixture, key: &str) {
    truncate(&connect(f).await).await;
    f.assert_replay(key).await;
}

async fn assert_in_flight(f: &Fixture, key: &str) {
    let duplicate = f.call(claim(key, "duplicate")).await;
    duplicate.expect_in_flight(1, "holder a", LEASE);
}

#[tokio::test]
async fn crash_in_mismatch_keeps_the_replay() {
    let f = start().await;
    for (key, program) in serve_crashing(&f, "claim").await {
        f.charge(&key).await;
        flush(&f.redis).await;
        let mismatch = claim_with_body(&key, "b", b"another request");
        crash(program, mismatch.clone()).await;

        f.assert_replay(&key).await;
        f.call(mismatch).await.expect_mismatch("POST /v1/charges");
        assert_cached(&f, &key).await;
    }
}

#[tokio::test]
async fn crash_in_renew_keeps_the_holder() {
    let f = start().await;
    for (key, program) in serve_crashing(&f, "renew").await {
        f.call(claim(&key, "a")).await.expect_grant(FIRST);
        let renewal = save(&key, "a", b"half done", 1);
        crash(program, renewal.clone()).await;

        assert_in_flight(&f, &key).await;
        f.call(renewal).await.renewed();
        f.complete_done(&key).await;
        f.assert_replay(&key).await;
    }
}

#[tokio::test]
async fn crash_in_abandon_frees_the_key_once() {
    let f = start().await;
    for (key, program) in serve_crashing(&f, "abandon").await {
        f.call(claim(&key, "a")).await.expect_grant(FIRST);
        let request = abandon(&key, "a", AbandonEffect::None);
        crash(program, request.clone()).await;

        assert_eq!(f.call(request).await, Outcome::Abandoned, "{key}");
        let next = f.call(claim(&key, "b")).await;
        next.expect_grant(Grant {
            attempt: 2,
            ..FIRST
        });
        let duplicate = f.call(claim(&key, "c")).await;
        duplicate.expect_in_flight(2, "holder b", LEASE);
        let late = f.call(complete(&key, "a", b"done")).await;
        assert_eq!(late, Outcome::Lost(LossReason::Released), "{key}");
    }
}

#[tokio::test]
async fn crash_in_rollback_frees_the_key() {
    let f = start().await;
    let rows = [
        // Nothing is rolled back, so the lease has to expire.
        ("undo.before-ledger", 2 * SECOND, TAKEOVER),
        ("undo.before-mirror", HOUR, FIRST),
        ("undo.after-mirror", HOUR, FIRST),
    ];
    join_all(rows.map(async |(point, lease, next)| {
        let mut slow = Paused::at(&f, &format!("{point}=end@1 claim.before-mirror")).await;
        slow.cancel(leased(claim(point, "a"), lease)).await;
        slow.resume();
        slow.program.wait().await;
        f.call(waiting_claim(point, "b")).await.expect_grant(next);
    }))
    .await;
}

#[tokio::test]
async fn cancelled_uncached_grant_is_rolled_back() {
    let f = start().await;
    let slow = Paused::at(&f, "claim.before-mirror").await;
    slow.cancel(claim("k", "a")).await;
    let (next, ()) = tokio::join!(f.call(waiting_claim("k", "b")), async {
        assert_in_flight(&f, "k").await;
        slow.resume();
    });
    next.expect_grant(FIRST);
}

#[tokio::test]
async fn late_cache_write_keeps_the_completion() {
    let f = start().await;
    let slow = Paused::at(&f, "claim.before-mirror").await;
    f.call(claim("k", "a")).await.expect_grant(FIRST);
    flush(&f.redis).await;
    let (duplicate, ()) = tokio::join!(slow.client.call(claim("k", "b")), async {
        slow.reached().await;
        f.complete_done("k").await;
        slow.resume();
    });
    duplicate.expect_in_flight(1, "holder a", LEASE);
    assert_cached(&f, "k").await;
}

#[tokio::test]
async fn late_completion_fills_a_flushed_cache() {
    let f = start().await;
    let slow = Paused::at(&f, "complete.before-mirror").await;
    slow.client.call(claim("k", "a")).await.expect_grant(FIRST);
    tokio::join!(slow.client.complete_done("k"), async {
        slow.reached().await;
        flush(&f.redis).await;
        f.assert_replay("k").await;
        flush(&f.redis).await;
        slow.resume();
    });
    assert_cached(&f, "k").await;
}

#[tokio::test]
async fn late_cache_write_does_not_extend_lease() {
    const SHORT: Duration = Duration::from_secs(2);
    let f = start().await;
    let slow = Paused::at(&f, "claim.before-mirror").await;
    let request = leased(claim("k", "a"), SHORT);
    let (outcome, granted_by) = tokio::join!(slow.client.call(request), async {
        slow.reached().await;
        let granted_by = Instant::now();
        f.redis.stop_process();
        slow.resume();
        // The write waits in Redis's socket for most of the lease.
        sleep(SHORT * 3 / 4).await;
        f.redis.resume_process();
        granted_by
    });
    outcome.claimed();
    tokio::time::sleep_until((granted_by + SHORT * 5 / 4).into()).await;
    f.call(claim("k", "b")).await.expect_grant(TAKEOVER);
}

cases! { old_stream_cannot_end_a_moved_lease:
    cache_write_late(false),
    cache_write_lost(true),
}

async fn old_stream_cannot_end_a_moved_lease(crashes: bool) {
    let f = start().await;
    f.call(claim("k", "a")).await.expect_grant(FIRST);
    let request = keep_until_close(&claim_ref("k", "a"));
    let old_instance = f.serve(patient()).await;
    let mut old = Stream::open(&old_instance.coordination().await).await;
    old.call(request.clone()).await.renewed();

    let mut slow = Paused::at(&f, "renew.before-mirror").await;
    let mut new = Stream::open(&slow.client).await;
    new.send(request).await;
    slow.reached().await;
    if crashes {
        slow.program.signal(nix::sys::signal::Signal::SIGKILL);
        slow.program.wait().await;
    }
    drop(old);
    wait_until_above(&old_instance, &statement_count("end_lease"), 0.0).await;
    if !crashes {
        slow.resume();
        new.next().await.outcome.unwrap().renewed();
    }
    // Draining waits for the cleanup to finish.
    old_instance.stop().await.unwrap();
    assert_in_flight(&f, "k").await;
}

cases! { takeover_notifies_despite_late_renewal:
    takeover_cached_first(true),
    renewal_cached_first(false),
}

async fn takeover_notifies_despite_late_renewal(takeover_first: bool) {
    let f = start().await;
    let slow = Paused::at(&f, "renew.before-mirror").await;
    let mut stream = Stream::open(&slow.client).await;
    // Once a notification arrives, the instance is subscribed and no longer polls.
    f.call(acquire("lock", "a")).await.acquired();
    stream.call(keep(&lock_ref("lock", "a"))).await.renewed();
    f.force_release("lock", 0).await;
    stream.next_lost().await;

    f.call(leased(claim("k", "a"), 100 * MILLISECOND))
        .await
        .claimed();
    let lease = claim_ref("k", "a");
    stream.send(keep(&lease)).await;
    slow.reached().await;
    sleep(200 * MILLISECOND).await;
    if takeover_first {
        f.call(waiting_claim("k", "b")).await.claimed();
        slow.resume();
    } else {
        slow.resume();
        stream.next().await.outcome.unwrap().renewed();
        f.call(waiting_claim("k", "b")).await.claimed();
    }

    // The notification can precede or follow the response to the renewal.
    let mut message = stream.next().await;
    if message.request_id != 0 {
        message = stream.next().await;
    }
    assert_eq!((message.request_id, message.lease_ref), (0, Some(lease)));
    assert_eq!(message.outcome.unwrap().lost(), LossReason::TakenOver);
}
