//! `claimlock lock` when the lock is lost while its job runs.

use super::*;
use crate::support::metrics::on_streams;

/// Starts `sh job` under a lock, force-releases it once `pid_files` exist, and waits for those processes to exit.
async fn revoke(flags: &str, job: &str, pid_files: &[&str]) -> Shell {
    let (f, sh) = setup().await;
    sh.write("job", job);
    let process = sh.start(&format!("lock nightly {flags} sh job"), &[]);
    let pids = futures_util::future::join_all(pid_files.iter().map(|file| sh.pid(file))).await;
    assert_eq!(f.force_release("nightly", 0).await, 1);
    assert_contains(&process.exits(76).await.stderr, &["nightly"]);
    for pid in pids {
        wait_for_exit(pid).await;
    }
    sh
}

#[tokio::test]
async fn job_gets_sigterm() {
    let job = format!("trap 'echo TERM > got; exit 0' TERM; {WAIT}");
    let sh = revoke("--kill-after 1h --", &job, &["pid"]).await;
    assert!(sh.exists("got"));
}

#[tokio::test]
async fn sigkill_reaches_descendants() {
    let job = "trap '' TERM; (sh -c 'echo $$ > grandchild; exec sleep 100'; :) & \
               echo $$ > pid; sleep 100";
    revoke("--kill-after 200ms --", job, &["pid", "grandchild"]).await;
}

#[tokio::test]
async fn sigkill_reaches_a_nested_once() {
    let flags = format!("--kill-after 200ms -- {FILE} once k --kill-after 1h --");
    revoke(&flags, &format!("trap '' TERM; {WAIT}"), &["pid"]).await;
}

#[tokio::test]
async fn sigkill_reaches_orphans() {
    let job = "sh -c 'trap \"\" TERM; echo $$ > orphan; exec sleep 100' & \
               trap 'exit 0' TERM; echo $$ > pid; wait";
    revoke("--kill-after 500ms --", job, &["pid", "orphan"]).await;
}

#[tokio::test]
async fn loss_is_pushed_to_a_stopped_job() {
    let (f, sh) = setup().await;
    let line = "lock r --lease 1h --kill-after 1h -- sh wait";
    let (process, job) = start_job(&sh, line).await;
    on_streams(&f.service, 1, 0).await;
    kill(job, Signal::SIGSTOP).unwrap();
    assert_eq!(f.force_release("r", 0).await, 1);
    process.exits(76).await;
    wait_for_exit(job).await;
}

/// Partitions a holder once it has this many leases on a stream. The default lock delay must outlast the job's shutdown.
async fn partition(flags: &str, streamed: usize) {
    let (mut f, _) = setup().await;
    let (proxy, sh) = proxied(&f);
    let job = format!("trap 'sleep 1; echo > stopped; exit' TERM; {WAIT}");
    sh.write("job", job);
    let (process, _) = start_job(&sh, &format!("lock r {flags} -- sh job")).await;
    if streamed > 0 {
        on_streams(&f.service, streamed, 0).await;
    }
    proxy.set(Mode::BlackHole).await;
    sh.wait_for_file("stopped").await;
    f.call(acquire("r", "b")).await.held();
    f.advance(2 * HOUR);
    f.call(acquire("r", "c")).await.acquired();
    proxy.set(Mode::Cut).await;
    proxy.set(Mode::Pass).await;
    process.exits(76).await;
}

#[tokio::test]
async fn partition_stops_job_before_handover() {
    tokio::join!(
        partition("--lease 3s", 0),
        partition("--lease 1h --end-on-close", 1),
    );
}

#[tokio::test]
async fn end_on_close_hands_over_after_delay() {
    let (f, sh) = setup().await;
    let line = "lock r --lease 1h --lock-delay 1s --end-on-close -- sh wait";
    let (process, job) = start_job(&sh, line).await;
    on_streams(&f.service, 1, 0).await;
    let killed = std::time::Instant::now();
    process.signal(Signal::SIGKILL);
    wait_for_exit(job).await;
    sh.prints(0, "lock r --wait 1h -- true", "").await;
    assert!(killed.elapsed() >= Duration::from_secs(1));
}

#[tokio::test]
async fn failed_release_is_a_warning() {
    let (f, _) = setup().await;
    let (proxy, sh) = proxied(&f);
    let line = "lock r --lease 1h --call-timeout 3s -- sh wait";
    let (process, _) = start_job(&sh, line).await;
    proxy.set(Mode::Cut).await;
    sh.touch("go");
    assert_contains(&process.exits(0).await.stderr, &["release"]);
}
