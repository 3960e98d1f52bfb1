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
async fn retry_takes_over_after_a_failure() {
    let (_f, sh) = setup().await;
    write_job(&sh, "sh attempt; exit $((3 - CLAIMLOCK_ATTEMPT))");
    for (code, attempt) in [(2, "1 0\n"), (1, "2 1\n"), (0, "3 1\n"), (0, "3 1\n")] {
        sh.prints(code, "once k --retry -- sh job", attempt).await;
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
    for first in ["a", "b --uncertain"] {
        sh.prints(1, &format!("once {first} -- sh job"), "").await;
    }
    for again in ["a", "a --retry", "b", "b --uncertain"] {
        sh.exits(79, &format!("once {again} -- sh job")).await;
    }
    sh.exits(2, "once c --uncertain --retry -- sh job").await;
    assert_eq!(runs(&sh), 2);
}

#[tokio::test]
async fn printed_command_forgets_exactly_its_claim() {
    let (_f, sh) = setup().await;
    for (key, tenant, job, code) in [
        ("a; touch hit", "shop", "true", 65),
        ("$(touch hit) 'x\"", "", "false", 79),
    ] {
        let once = async |job| {
            let mut command = sh.command("once", &[key, "--scope", "my scope", "--", job]);
            command.env("CLAIMLOCK_TENANT", tenant);
            run(command).await
        };
        once("false").await;
        let refused = once(job).await;
        refused.assert_error(code, &["--tenant="]);
        let (_, hint) = refused.stderr.trim().rsplit_once(": claimlock").unwrap();
        let action = if code == 79 { "--forget" } else { "" };
        let mut pasted = sh.through("sh", &["-c", &format!("$0{hint} {action} --yes")], "");
        pasted.env("CLAIMLOCK_TENANT", "operator");
        let output = run(pasted).await;
        assert_eq!((output.code, sh.exists("hit")), (0, false), "{output:?}");
        assert_eq!(once("true").await.code, 0, "{key}");
    }
}

#[tokio::test]
async fn defaults_fit_the_servers_limits() {
    let settings = claimlock::testing::Config {
        max_retention: HOUR * 12,
        ..crate::support::service::patient()
    };
    let f = Fixture::with(Backend::Redis, settings).await;
    let sh = shell(f.service.grpc);
    for (line, first, second) in [
        ("once a -- true", 0, 0),
        ("once b --output-retention 20h -- true", 0, 0),
        ("claim c", 0, 75),
        ("once d --retention 24h -- true", 2, 2),
    ] {
        sh.exits(first, line).await;
        sh.exits(second, line).await;
    }
}

#[tokio::test]
async fn claim_names_only_a_chosen_policy() {
    let (mut f, sh) = setup().await;
    for first in ["a", "b --uncertain", "c --retry", "d --retry"] {
        sh.exits(0, &format!("claim {first}")).await;
    }
    f.advance(HOUR);
    for (again, code) in [("a --retry", 79), ("b", 79), ("c", 0), ("d --retry", 0)] {
        sh.exits(code, &format!("claim {again}")).await;
    }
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
        ("once k --scope None -- echo c", 0, "c\n"),
        ("once loose --ignore-arguments -- echo a", 0, "a\n"),
        ("once loose --ignore-arguments -- echo b", 0, "a\n"),
    ] {
        assert_eq!(sh.exits(code, line).await.stdout, stdout, "{line}");
    }
    assert_eq!(sh.run("once k -- echo", &["a b"]).await.code, 65);
}

#[tokio::test]
async fn hint_acts_on_the_server_that_printed_it() {
    let ((_default, sh), (other, _)) = (setup().await, setup().await);
    let once = format!("once k --endpoint http://{}", other.service.grpc);
    sh.prints(0, "once k -- echo a", "a\n").await;
    sh.prints(0, &format!("{once} -- echo a"), "a\n").await;
    let hint = sh.exits(65, &format!("{once} -- echo b")).await.stderr;
    let command = hint.trim_end().split_once("run: claimlock ").unwrap().1;
    let confirmed = format!("{} --yes --overwrite", command.replace('\'', ""));
    sh.exits(0, &confirmed).await;
    sh.prints(0, &format!("{once} -- echo b"), "b\n").await;
    sh.exits(65, "once k -- echo b").await;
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
