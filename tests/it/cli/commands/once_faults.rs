//! `claimlock once` when it is killed, paused or cut off from the server.

use super::*;

#[tokio::test]
async fn takeover_after_sigkill() {
    let (mut f, sh) = setup().await;
    let line = "once job --retry --ignore-arguments -- sh";
    let (process, job) = start_job(&sh, &format!("{line} wait")).await;
    process.signal(Signal::SIGKILL);
    wait_for_exit(job).await;
    f.advance(HOUR);
    sh.prints(0, &format!("{line} attempt"), "2 1\n").await;
}

#[tokio::test]
async fn uncertain_after_sigkill() {
    let (mut f, sh) = setup().await;
    let line = "once job -- sh wait";
    let (process, job) = start_job(&sh, line).await;
    process.signal(Signal::SIGKILL);
    wait_for_exit(job).await;
    f.advance(HOUR);
    sh.exits(79, line).await;
}

#[tokio::test]
async fn takeover_while_paused_stops_the_job() {
    let (f, sh) = setup().await;
    let line = "once job --retry --lease 200ms --ignore-arguments -- sh wait";
    let (process, job) = start_job(&sh, line).await;
    process.signal(Signal::SIGSTOP);
    let mut takeover = claim_as_sh("job", "other");
    takeover.wait = millis(30_000);
    assert!(f.call(takeover).await.claimed().taken_over);
    process.signal(Signal::SIGCONT);
    assert_eq!(process.exits(76).await.stdout, "");
    wait_for_exit(job).await;
    sh.fails(75, line, &["job", "holder other"]).await;
    assert_eq!(runs(&sh), 1);
}

/// Asserts that a run of `sh wait` succeeds, and that its result is replayed.
async fn assert_stored(process: Process, sh: &Shell) {
    assert_eq!(process.wait().await, RunOutput::printing(0, "done\n"));
    sh.prints(0, "once job -- sh wait", "done\n").await;
    assert_eq!(runs(sh), 1);
}

#[tokio::test]
async fn job_survives_outage_longer_than_lease() {
    tokio::join!(survives_outage(""), survives_outage("--retry"));
}

async fn survives_outage(policy: &str) {
    let (f, _) = setup().await;
    let (proxy, sh) = proxied(&f);
    let line = format!("once job {policy} --lease 300ms -- sh wait");
    let (process, _) = start_job(&sh, &line).await;
    proxy.set(Mode::Cut).await;
    tokio::time::sleep(Duration::from_millis(600)).await;
    proxy.set(Mode::Pass).await;
    sh.touch("go");
    assert_stored(process, &sh).await;
}

#[tokio::test]
async fn complete_retried_after_lost_response() {
    let (f, _) = setup().await;
    let (proxy, sh) = proxied(&f);
    let (process, _) = start_job(&sh, "once job -- sh wait").await;
    let since = proxy.passed();
    proxy.set(Mode::SwallowReplies).await;
    sh.touch("go");
    let is_sent = || proxy.has_passed(b"vnd.claimlock.command-output", since);
    eventually("the Complete call", async || is_sent().then_some(())).await;
    proxy.set(Mode::Cut).await;
    proxy.set(Mode::Pass).await;
    assert_stored(process, &sh).await;
}

#[tokio::test]
async fn unstored_result_keeps_the_claim() {
    let (f, _) = setup().await;
    let (proxy, sh) = proxied(&f);
    let (process, _) = start_job(&sh, "once job --call-timeout 3s -- sh wait").await;
    proxy.set(Mode::Cut).await;
    sh.touch("go");
    let output = process.exits(74).await;
    assert_eq!(output.stdout, "done\n");
    assert_contains(&output.stderr, &["result"]);
    proxy.set(Mode::Pass).await;
    sh.exits(75, "once job -- sh wait").await;
}

#[tokio::test]
async fn unreachable_server_runs_nothing() {
    let (f, _) = setup().await;
    let check = async |mode, line, message| {
        let (proxy, sh) = proxied(&f);
        proxy.set(mode).await;
        sh.fails(69, line, &[message]).await;
        assert_eq!(runs(&sh), 0);
    };
    let once = "once job --call-timeout 2s -- sh wait";
    let lock = "lock job --call-timeout 300ms -- sh wait";
    tokio::join!(
        check(Mode::Cut, once, "onnection refused"),
        check(Mode::BlackHole, lock, ""),
    );
}

#[tokio::test]
async fn claim_retried_after_lost_response() {
    let (f, _) = setup().await;
    let (proxy, sh) = proxied(&f);
    proxy.set(Mode::SwallowReplies).await;
    let process = sh.start("once job -- sh attempt", &[]);
    eventually("the grant", async || f.get_claim("job").await).await;
    proxy.set(Mode::Cut).await;
    proxy.set(Mode::Pass).await;
    let output = process.exits(0).await;
    assert_eq!(output.stderr, "");
    // The retry races with the server's rollback of the undelivered grant.
    assert!(["1 0\n", "2 0\n"].contains(&&*output.stdout), "{output:?}");
}

#[tokio::test]
async fn undelivered_grant_released_on_exit() {
    let (f, direct) = setup().await;
    let (proxy, sh) = proxied(&f);
    proxy.set(Mode::SwallowReplies).await;
    for wrapper in WRAPPERS {
        let line = format!("{wrapper} --lease 1h --call-timeout 500ms -- touch ran");
        sh.exits(69, &line).await;
        assert!(!sh.exists("ran"));
        // The release may still be in flight.
        let line = format!("{wrapper} --wait 30s -- touch ran");
        direct.exits(0, &line).await;
    }
}

#[tokio::test]
async fn next_attempt_gets_the_checkpoint() {
    let (_f, sh) = setup().await;
    let save = format!("{FILE} renew claim $CLAIMLOCK_KEY --token $CLAIMLOCK_TOKEN --checkpoint");
    let job = format!(
        "if [ -n \"$CLAIMLOCK_CHECKPOINT\" ]; then cat \"$CLAIMLOCK_CHECKPOINT\"; \
         else echo half > progress; {save} progress && exit 9; fi"
    );
    sh.write("job", job);
    let line = "once k --retry --scope cron --ignore-arguments -- sh";
    sh.exits(9, &format!("{line} job")).await;
    // A nested job has its own claim, but a lock belongs to this one.
    let print = "sh -c 'echo ${CLAIMLOCK_CHECKPOINT+checkpoint} $CLAIMLOCK_RESOURCE'";
    let nested =
        format!("sh job; {FILE} lock r -- {print}; {FILE} lock r -- {FILE} once inner -- {print}");
    sh.write("nested", nested);
    let output = sh.exits(0, &format!("{line} nested")).await;
    assert_eq!(output.stdout, "half\ncheckpoint r\nr\n");
}
