//! What a job inherits from `claimlock once` and `claimlock lock`.

use super::*;

async fn run_ignoring(signals: &str, sh: &Shell, wrapper: &str) -> RunOutput {
    let flag = format!("--ignore-signal={signals}");
    run(sh.through("env", &[&flag], &format!("{wrapper} -- sh job"))).await
}

#[tokio::test]
async fn needs_no_temporary_directory() {
    let (_f, sh) = setup().await;
    for wrapper in WRAPPERS {
        let line = format!("{wrapper} -- echo done");
        let output = sh.run_with_env(&line, "TMPDIR", "/nonexistent").await;
        assert_eq!(output, RunOutput::printing(0, "done\n"));
    }
}

#[tokio::test]
async fn leaks_no_file_descriptors() {
    let (_f, sh) = setup().await;
    let script = "for fd in /proc/self/fd/*; do [ -e $fd ] && echo ${fd##*/}; done; :";
    // The baseline accounts for descriptors that the test itself leaks.
    let mut baseline = sh.program("sh");
    baseline.args(["-c", script]);
    let baseline = run(baseline).await;
    assert_contains(&baseline.stdout, &["0\n1\n"]);
    for wrapper in WRAPPERS {
        let line = format!("{wrapper} -- sh -c");
        assert_eq!(sh.run(&line, &[script]).await, baseline, "{wrapper}");
    }
}

#[tokio::test]
async fn ignored_sigchld_keeps_the_exit_code() {
    let (_f, sh) = setup().await;
    sh.write("job", "echo ran; exit 3");
    for wrapper in WRAPPERS {
        let output = run_ignoring("CHLD", &sh, wrapper).await;
        assert_eq!(output, RunOutput::printing(3, "ran\n"));
    }
    let line = "once job --retry --ignore-arguments -- sh attempt";
    sh.prints(0, line, "2 1\n").await;
}

#[tokio::test]
async fn ignored_signals_stay_ignored() {
    let (_f, sh) = setup().await;
    let job = "kill -HUP $$; kill -HUP $PPID; kill -INT $$; echo done";
    sh.write("job", job);
    for wrapper in WRAPPERS {
        let output = run_ignoring("HUP,INT", &sh, wrapper).await;
        assert_eq!(output, RunOutput::printing(0, "done\n"));
    }
}

#[tokio::test]
async fn job_reads_stdin() {
    let (_f, sh) = setup().await;
    let output = run_with_stdin(sh.command("once job -- cat", &[]), "input").await;
    assert_eq!(output, RunOutput::printing(0, "input"));
}
