//! How `claimlock once` streams and stores a job's output.

use super::*;
use claimlock::testing::Config;
use tokio::io::{AsyncBufReadExt, BufReader};

fn print_bytes(count: usize) -> String {
    format!("echo run >> runs; head -c {count} /dev/zero | tr '\\0' x")
}

async fn run_redirected(sh: &Shell, line: &str, file: &str) -> RunOutput {
    let redirect = format!("exec \"$0\" \"$@\" > {file}");
    run(sh.through("sh", &["-c", &redirect], line)).await
}

#[tokio::test]
async fn max_output() {
    let (_f, sh) = setup().await;
    sh.write("over", print_bytes(100_001));
    let line = "once over --max-output 100KB -- sh over";
    let first = sh.exits(0, line).await;
    assert_eq!(first.stdout.len(), 100_001);
    assert_contains(&first.stderr, &["100000"]);
    sh.fails(81, line, &["--no-output"]).await;
    sh.exits(0, "once over --no-output -- sh over").await;
    assert_eq!(runs(&sh), 1);

    sh.write("fits", print_bytes(100_000));
    let line = "once fits --max-output 100KB -- sh fits";
    for _ in 0..2 {
        assert_eq!(sh.stdout(0, line).await.len(), 100_000);
    }
}

#[tokio::test]
async fn output_over_server_limit_is_omitted() {
    for (max_response_headers, without_output) in [(1000, 0), (0, 81)] {
        let settings = Config {
            max_response_body: 1000,
            max_response_headers,
            ..crate::support::service::patient()
        };
        let f = Fixture::with(Backend::Redis, settings).await;
        let sh = shell(f.service.grpc);
        sh.write("job", print_bytes(1001));
        let first = sh.exits(0, "once job -- sh job").await;
        assert_eq!(first.stdout.len(), 1001);
        assert_contains(&first.stderr, &["output"]);
        sh.exits(81, "once job -- sh job").await;
        sh.exits(without_output, "once job --no-output -- sh job")
            .await;
        assert_eq!(runs(&sh), 1);
    }
}

#[tokio::test]
async fn output_retention() {
    let (_f, sh) = setup().await;
    for (flags, code, replayed) in [
        ("a --no-output", 0, ""),
        ("b --output-retention 1ms", 81, ""),
        // Capped at the key's retention.
        ("c --output-retention 1000000d", 0, "secret\n"),
    ] {
        let line = format!("once {flags} -- echo secret");
        sh.prints(0, &line, "secret\n").await;
        assert_eq!(sh.exits(code, &line).await.stdout, replayed, "{flags}");
    }
    let line = "once d --output-retention 0s -- touch ran";
    sh.fails(2, line, &["--no-output"]).await;
    assert!(!sh.exists("ran"));
}

#[tokio::test]
async fn output_is_streamed() {
    let (_f, sh) = setup().await;
    let mut process = sh.start("once job -- sh -c", &["echo first; sh wait"]);
    let mut lines = BufReader::new(process.take_stdout()).lines();
    assert_eq!(lines.next_line().await.unwrap().unwrap(), "first");
    sh.touch("go");
    assert_eq!(lines.next_line().await.unwrap().unwrap(), "done");
    process.exits(0).await;
}

#[tokio::test]
async fn stored_despite_closed_stdout() {
    let (_f, sh) = setup().await;
    sh.write("job", format!("{WAIT}; {}", print_bytes(500_000)));
    let mut process = sh.start("once job -- sh job", &[]);
    drop(process.take_stdout());
    sh.touch("go");
    process.exits(0).await;
    assert_eq!(sh.stdout(0, "once job -- sh job").await.len(), 500_000);
    assert_eq!(runs(&sh), 1);
}

#[tokio::test]
async fn stored_despite_blocked_stdout() {
    let (_f, sh) = setup().await;
    // Overflows the pipe to the test, but not also the pipe from the job.
    sh.write("job", format!("{}; echo $PPID > pid", print_bytes(120_000)));
    // The supervisor exits only after the wrapper knows that the job was not interrupted.
    let (mut process, supervisor) = start_job(&sh, "once job -- sh job").await;
    let _unread = process.take_stdout();
    wait_for_exit(supervisor).await;
    process.signal(Signal::SIGTERM);
    assert_contains(&process.exits(0).await.stderr, &["may be missing"]);
    assert_eq!(sh.stdout(0, "once job -- sh job").await.len(), 120_000);
    assert_eq!(runs(&sh), 1);
}

#[tokio::test]
async fn one_signal_ends_job_and_blocked_output() {
    let (f, _) = setup().await;
    for (key, signal, trap, code) in [
        ("a", Signal::SIGTERM, "'exit 0'", 143),
        ("b", Signal::SIGTERM, "-", 143),
        ("c", Signal::SIGHUP, "-", 129),
    ] {
        let sh = shell(f.service.grpc);
        let print = print_bytes(120_000);
        sh.write(
            "job",
            format!("trap {trap} TERM; exec 2>&-; {print}; {WAIT}"),
        );
        // The warning about the limit goes to the same full pipe.
        let line = format!("once {key} --retry --max-output 1KB --kill-after 1s -- sh job");
        let merged = ["-c", r#"exec "$0" "$@" 2>&1"#];
        let mut process = Process::start(sh.through("sh", &merged, &line));
        sh.pid("pid").await;
        let _unread = process.take_stdout();
        process.signal(signal);
        process.exits(code).await;
        sh.touch("go");
        sh.exits(0, &line).await;
        assert_eq!(runs(&sh), 2, "{key}");
    }
}

#[tokio::test]
async fn slow_reader_gets_output_after_sigterm() {
    let (_f, sh) = setup().await;
    let print = print_bytes(120_000);
    sh.write("job", format!("trap 'exit 0' TERM; {print}; {WAIT}"));
    let (process, _) = start_job(&sh, "once job --kill-after 1m -- sh job").await;
    process.signal(Signal::SIGTERM);
    // Longer than the grace period of a signal that follows the job's exit.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(process.exits(143).await.stdout.len(), 120_000);
}

#[tokio::test]
async fn signal_ends_blocked_replay() {
    let (_f, sh) = setup().await;
    sh.write("job", print_bytes(500_000));
    sh.exits(0, "once job -- sh job").await;
    let mut process = sh.start("once job -- sh job", &[]);
    let mut stdout = BufReader::new(process.take_stdout());
    stdout.fill_buf().await.unwrap();
    process.signal(Signal::SIGTERM);
    process.exits(143).await;
}

#[tokio::test]
async fn stored_despite_write_error() {
    let (_f, sh) = setup().await;
    let line = "once job -- echo printed";
    let output = run_redirected(&sh, line, "/dev/full").await;
    output.assert_error(0, &["No space left"]);
    sh.prints(0, line, "printed\n").await;
}

#[tokio::test]
async fn background_process_is_not_awaited() {
    let (_f, sh) = setup().await;
    sh.write("job", "sleep 100 & echo $! > pid; echo done");
    sh.prints(0, "once job -- sh job", "done\n").await;
    kill(sh.pid("pid").await, Signal::SIGKILL).unwrap();
}

#[tokio::test]
async fn background_writer_is_not_awaited() {
    let (f, _) = setup().await;
    let check = async |key: &str, writer: &str, job: &str, warning: &str| {
        let sh = shell(f.service.grpc);
        sh.write("job", format!("sh -c '{writer}' & echo $! > writer; {job}"));
        let output = run_redirected(&sh, &format!("once {key} -- sh job"), "/dev/null").await;
        output.assert_error(0, &[warning]);
        assert_eq!(output.stderr.is_empty(), warning.is_empty(), "{output:?}");
        // SIGPIPE ends it.
        wait_for_exit(sh.pid("writer").await).await;
    };
    // It exceeds the limit before the job exits, because a loaded machine may not schedule it afterwards.
    let fast = "head -c 1048577 /dev/zero; : > go; exec yes more";
    tokio::join!(
        check("slow", "while :; do echo more; sleep 0.05; done", "", ""),
        check("fast", fast, WAIT, "1048576"),
    );
}
