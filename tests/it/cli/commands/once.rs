//! What `claimlock once` runs and replays.

use super::*;

/// Writes a job that [`runs`] counts.
fn write_job(sh: &Shell, script: &str) {
    sh.write("job", format!("echo run >> runs; {script}"));
}

#[tokio::test]
async fn replay_is_byte_exact() {
    let (f, sh) = setup().await;
    let bytes: Vec<u8> = (0..=u8::MAX).collect();
    sh.write("bytes", &bytes);
    write_job(&sh, "cat bytes; cat bytes bytes >&2");
    for _ in 0..2 {
        let output = sh.command("once k -- sh job", &[]).output().await.unwrap();
        assert_eq!(output.status.code(), Some(0));
        assert_eq!(output.stdout, bytes);
        assert_eq!(output.stderr, bytes.repeat(2));
    }
    assert_eq!(runs(&sh), 1);
    f.finish().await;
}

#[tokio::test]
async fn failure_is_retried_as_a_takeover() {
    let (_f, sh) = setup().await;
    write_job(&sh, "sh attempt; exit $((3 - CLAIMLOCK_ATTEMPT))");
    for (code, attempt) in [(2, "1 0\n"), (1, "2 1\n"), (0, "3 1\n"), (0, "3 1\n")] {
        sh.prints(code, "once k -- sh job", attempt).await;
    }
    assert_eq!(runs(&sh), 3);
}

#[tokio::test]
async fn keep_failure_replays_it() {
    let (_f, sh) = setup().await;
    write_job(&sh, "echo declined; exit 7");
    let line = "once k --keep-failure -- sh job";
    for _ in 0..2 {
        sh.prints(7, line, "declined\n").await;
    }
    assert_eq!(runs(&sh), 1);
}

#[tokio::test]
async fn spawn_failure_has_no_effect() {
    let (_f, sh) = setup().await;
    let message = ["./missing", "No such file"];
    sh.fails(127, "once k -- ./missing", &message).await;
    sh.exits(126, "once k -- ./attempt").await;
    sh.prints(0, "once k -- sh attempt", "3 0\n").await;
}

#[tokio::test]
async fn uncertain_failure_is_not_retried() {
    let (_f, sh) = setup().await;
    write_job(&sh, "exit 1");
    sh.prints(1, "once k --uncertain -- sh job", "").await;
    for line in ["once k --uncertain -- sh job", "once k -- sh job"] {
        sh.fails(79, line, &["claimlock claims resolve"]).await;
    }
    assert_eq!(runs(&sh), 1);
}

#[tokio::test]
async fn arguments_are_the_fingerprint() {
    let (_f, sh) = setup().await;
    for (line, code, stdout) in [
        ("once k -- echo a b", 0, "a b\n"),
        ("once k -- echo a c", 65, ""),
        ("once k -- echo", 65, ""),
        ("once k --ignore-arguments -- printf x", 65, ""),
        ("once k --scope other -- echo c", 0, "c\n"),
        ("once loose --ignore-arguments -- echo a", 0, "a\n"),
        ("once loose --ignore-arguments -- echo b", 0, "a\n"),
    ] {
        assert_eq!(sh.exits(code, line).await.stdout, stdout, "{line}");
    }
    assert_eq!(sh.run("once k -- echo", &["a b"]).await.code, 65);
}

#[tokio::test]
async fn concurrent_run_fails_or_waits() {
    let (f, sh) = setup().await;
    let (first, _) = start_job(&sh, "once job --holder node-a -- sh wait").await;
    let line = |flags| format!("once job {flags} -- sh wait");
    sh.fails(75, &line(""), &["job", "node-a"]).await;
    sh.exits(9, &line("-E 9")).await;
    // Other clients can compute the fingerprint: each argument, terminated by NUL.
    let mut same = claim_as_sh("job", "b");
    same.request = Some(claim_request::Request::Body("sh\0wait\0".into()));
    f.call(same).await.in_flight();

    let waiter = sh.start(&line("--wait 1h"), &[]);
    sh.touch("go");
    for process in [first, waiter] {
        assert_eq!(process.wait().await, RunOutput::printing(0, "done\n"));
    }
    assert_eq!(runs(&sh), 1);
}

#[tokio::test]
async fn results_are_shared_with_other_clients() {
    let (f, sh) = setup().await;
    f.call(claim_as_sh("paid", "a")).await.claimed();
    f.call(complete("paid", "a", b"receipt 7\n")).await;
    let line = "once paid --ignore-arguments --operation sh -- false";
    sh.prints(0, line, "receipt 7\n").await;

    let line = "once k --ignore-arguments --operation sh -- echo 1";
    sh.prints(0, line, "1\n").await;
    let replay = f.call(claim_as_sh("k", "b")).await.replay();
    let response = replay.response.unwrap();
    assert_eq!((response.status, &response.body[..]), (0, &b"1\n"[..]));
}
