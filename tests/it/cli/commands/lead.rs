//! `claimlock lead` and `claimlock locks watch`.

use super::*;
use crate::support::leases::wait_for_queue;
use tokio::io::{AsyncBufReadExt as _, BufReader};

#[tokio::test]
async fn leadership_moves_between_candidates() {
    let (f, sh) = setup().await;
    let mut watcher = sh.start("locks watch job", &[]);
    let mut lines = BufReader::new(watcher.take_stdout()).lines();
    let mut sees = async |end| while !lines.next_line().await.unwrap().unwrap().ends_with(end) {};
    sees("  vacant").await;
    let (first, job) = start_job(&sh, "lead job --holder one -- sh wait").await;
    sees("  one").await;
    let second = sh.start("lead job --holder two -- sh wait", &[]);
    wait_for_queue(&f, "job", 1).await;
    second.signal(Signal::SIGUSR1);
    assert_contains(
        &sh.stdout(0, "locks get job").await,
        &["WAITER\n", "  two\n"],
    );
    let queue = sh.exits(0, "locks get job --waiters -o json").await.json();
    assert_eq!(queue["waiters"][0]["holder"], "two");

    f.force_release("job", 0).await;
    wait_for_exit(job).await;
    sees("  two").await;
    wait_for_queue(&f, "job", 1).await;
    eventually("the second run", async || (runs(&sh) == 2).then_some(())).await;
    second.signal(Signal::SIGTERM);
    second.exits(143).await;
    sees("  one").await;
    sh.touch("go");
    assert_contains(
        &first.exits(0).await.stderr,
        &["was lost", "campaigning again"],
    );
    assert_eq!(runs(&sh), 3);
    sh.prints(66, "locks watch job --once -o json", "{}\n")
        .await;
}

#[tokio::test]
async fn failed_command_restarts_without_its_children() {
    let (_f, sh) = setup().await;
    let first = "[ -e pid ] || { sleep 600 & echo $! > pid; exit 3; }";
    sh.write("job", format!("{first}; kill $(cat pid) || echo alone"));
    let output = sh.exits(0, "lead job -- sh job").await;
    assert_eq!(output.stdout, "alone\n");
    assert_contains(&output.stderr, &["exit code 3"]);
    sh.fails(127, "lead job -- missing", &["missing"]).await;
    sh.fails(2, "lead a\u{7f}b -- true", &["resource"]).await;
}
