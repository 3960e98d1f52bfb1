//! No process of a job runs at the same time as the next holder.

use super::*;
use futures_util::future::join_all;
use nix::sys::signal::killpg;

/// Writes a job whose workers ignore signals and append to `log` while it exists. One of them daemonises.
pub(super) fn write_job(sh: &Shell) {
    let worker = "trap '' TERM INT HUP; echo $$ > $1; while echo old >> log; do sleep 0.02; done";
    let job = "exec >/dev/null 2>&1; echo $PPID > supervisor; (setsid sh worker daemon &); sh worker child & wait";
    sh.write("worker", worker);
    sh.write("job", job);
}

/// Runs the next holder, and checks that the job in `old` writes nothing once it has started.
pub(super) async fn assert_no_overlap(next: &Shell, wrapper: &str, old: &Shell) {
    let log = old.path("log");
    let script = ["echo new >> $0; sleep 0.3", log.to_str().unwrap()];
    let line = format!("{wrapper} --wait 30s -- sh -c");
    assert_eq!(next.run(&line, &script).await, RunOutput::printing(0, ""));
    assert!(old.read("log").ends_with("new\n"), "{wrapper}");
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Wrapper(Signal),
    KillGroup,
    KillSupervisor,
    Partition,
}

#[tokio::test]
#[ignore = "make test-rest"]
async fn realtime_no_overlap_with_next_holder() {
    // With an hour's grace, only the lease can stop the job in time.
    let cases = [
        (Fault::Wrapper(Signal::SIGTERM), "3s", Some(143)),
        (Fault::Wrapper(Signal::SIGHUP), "200ms", Some(129)),
        (Fault::Wrapper(Signal::SIGKILL), "1h", None),
        (Fault::Wrapper(Signal::SIGSTOP), "1h", Some(76)),
        (Fault::KillGroup, "1h", None),
        (Fault::KillSupervisor, "1h", Some(70)),
        (Fault::Partition, "1h", Some(76)),
    ];
    let (f, next) = &setup().await;
    for wrapper in ["lock --lock-delay 200ms", "once --retry --ignore-arguments"] {
        let runs = (0..).zip(cases).map(async |(name, (fault, grace, code))| {
            let (proxy, sh) = proxied(f);
            write_job(&sh);
            let wrapper = format!("{wrapper} case-{name}");
            let line = format!("{wrapper} --lease 2500ms --kill-after {grace} -- sh job");
            let mut command = sh.command(&line, &[]);
            command.process_group(0).stderr(std::process::Stdio::null());
            let mut child = command.spawn().unwrap();
            let pid = Pid::from_raw(child.id().unwrap().cast_signed());
            let workers = [sh.pid("child").await, sh.pid("daemon").await];
            match fault {
                Fault::Wrapper(signal) => kill(pid, signal).unwrap(),
                Fault::KillGroup => killpg(pid, Signal::SIGKILL).unwrap(),
                Fault::KillSupervisor => kill(sh.pid("supervisor").await, Signal::SIGKILL).unwrap(),
                Fault::Partition => proxy.set(Mode::Cut).await,
            }
            assert_no_overlap(next, &wrapper, &sh).await;
            proxy.set(Mode::Pass).await;
            kill(pid, Signal::SIGCONT).unwrap();
            let status = child.wait().await.unwrap();
            assert_eq!(status.code(), code, "{wrapper}: {fault:?}");
            join_all(workers.map(wait_for_exit)).await;
            assert!(sh.read("log").ends_with("new\n"), "{wrapper}: {fault:?}");
        });
        join_all(runs).await;
    }
}

#[tokio::test]
async fn lease_is_renewed_while_the_job_runs() {
    let (f, _) = setup().await;
    let cases = WRAPPERS.map(async |wrapper| {
        let sh = shell(f.service.grpc);
        let line = format!("{wrapper} --lease 2s -- sh wait");
        let (process, _) = start_job(&sh, &line).await;
        // The wrapper renews in real time, and a shorter lease could expire on a loaded machine.
        tokio::time::sleep(Duration::from_secs(3)).await;
        sh.exits(75, &line).await;
        sh.touch("go");
        assert_eq!(process.wait().await, RunOutput::printing(0, "done\n"));
    });
    join_all(cases).await;
    let claim = f.get_claim("job").await.unwrap();
    assert_eq!(claim.state(), ClaimState::Completed);
}

#[tokio::test]
async fn one_sigterm_and_time_to_clean_up() {
    let (f, _) = setup().await;
    let nested = format!("lock outer --kill-after 1h -- {FILE} once inner");
    let worker = "trap 'echo TERM >> log' TERM; echo $$ > pid; \
                  until [ -e log ]; do sleep 0.02; done; sleep 0.3; echo clean >> log";
    for wrapper in ["lock job", "once job", &nested] {
        let sh = shell(f.service.grpc);
        sh.write("worker", worker);
        sh.write("job", "sh worker >/dev/null 2>&1; echo done");
        let line = format!("{wrapper} --kill-after 1h -- sh job");
        let (process, _) = start_job(&sh, &line).await;
        process.signal(Signal::SIGTERM);
        assert_eq!(
            process.wait().await,
            RunOutput::printing(143, ""),
            "{wrapper}"
        );
        assert_eq!(sh.read("log"), "TERM\nclean\n", "{wrapper}");
    }
}

#[tokio::test]
async fn daemons_survive_only_a_normal_exit() {
    let (_f, sh) = setup().await;
    for wrapper in WRAPPERS {
        for (end, code) in [("kill -9 $$", 137), ("exit 3", 3), ("exit 0", 0)] {
            let job = format!("sleep 60 >/dev/null 2>&1 & echo $! > pid; {end}");
            sh.write("job", job);
            sh.exits(code, &format!("{wrapper} -- sh job")).await;
            let survived = kill(sh.pid("pid").await, Signal::SIGKILL).is_ok();
            assert_eq!(survived, code != 137, "{wrapper}: {end}");
        }
    }
}

#[tokio::test]
async fn interrupted_run_is_not_stored() {
    let (_f, sh) = setup().await;
    for (signal, trap, code) in [
        ("TERM", "-", 143),
        ("USR1", "-", 138),
        ("TERM", "exit 1", 1),
        ("TERM", "exit 0", 143),
        ("HUP", "exit 0", 129),
        ("INT", "exit 0", 130),
        ("QUIT", "exit 0", 131),
        // This signal does not ask the job to stop.
        ("USR1", "exit 0", 0),
    ] {
        for (policy, retry) in [("", (79, "")), ("--retry", (0, "again\n"))] {
            let line = format!(
                "once {signal}{}{policy} {policy} --keep-failure -- sh job",
                trap.replace(' ', "")
            );
            let job = format!("trap '{trap}' {signal}; kill -{signal} $PPID; {WAIT} 2>/dev/null");
            sh.write("job", job);
            sh.exits(code, &line).await;
            sh.write("job", "echo again");
            let (code, stdout) = if code == 0 { (0, "") } else { retry };
            assert_eq!(sh.exits(code, &line).await.stdout, stdout, "{line}");
        }
    }
}

#[tokio::test]
async fn expiry_pauses_job_only_with_retry() {
    let (f, _) = setup().await;
    let (proxy, sh) = proxied(&f);
    sh.write("job", "echo $$ > $CLAIMLOCK_KEY; exec sleep 60");
    let running = sh.start("once a --lease 300ms -- sh job", &[]);
    let paused = sh.start("once b --retry --lease 1s -- sh job", &[]);
    let (a, b) = (sh.pid("a").await, sh.pid("b").await);
    proxy.set(Mode::Cut).await;
    let stat = |pid| std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    eventually("the job to pause", async || stat(b).find(") T ")).await;
    assert!(!stat(a).contains(") T "));
    kill(b, Signal::SIGCONT).unwrap();
    eventually("the job to pause again", async || stat(b).find(") T ")).await;
    // SIGTERM also ends a job that another process has stopped.
    kill(a, Signal::SIGSTOP).unwrap();
    for (process, pid) in [(&running, a), (&paused, b)] {
        process.signal(Signal::SIGTERM);
        wait_for_exit(pid).await;
    }
}

#[tokio::test]
async fn resume_does_not_revive_a_nested_job() {
    let (_f, sh) = setup().await;
    write_job(&sh);
    let inner = format!("{FILE} lock job --lease 3s --kill-after 200ms -- sh job");
    let process = sh.start(&format!("once outer --retry --lease 1s -- {inner}"), &[]);
    sh.pid("child").await;
    process.signal(Signal::SIGSTOP);
    assert_no_overlap(&sh, "lock job", &sh).await;
    process.signal(Signal::SIGCONT);
    process.exits(76).await;
    assert!(sh.read("log").ends_with("new\n"));
}

#[tokio::test]
async fn full_stderr_does_not_delay_termination() {
    let (f, sh) = setup().await;
    sh.write("job", "echo $$ > pid; exec yes >&2");
    let (process, job) = start_job(&sh, "lock job --lease 1h -- sh job").await;
    assert_eq!(f.force_release("job", 0).await, 1);
    wait_for_exit(job).await;
    assert_eq!(process.wait().await.code, 76);
}

#[tokio::test]
async fn exit_codes_follow_the_shell() {
    let (_f, sh) = setup().await;
    for (name, text, mode) in [
        ("not-executable", "#!/bin/sh", 0o644),
        ("no-shebang", "exit 7", 0o755),
        ("no-interpreter", "#!/missing", 0o755),
        ("realtime-signal", "#!/bin/sh\nkill -40 $$", 0o755),
    ] {
        sh.write(name, text);
        sh.chmod(name, mode);
    }
    let path = sh.path("").display().to_string();
    for (program, code) in [
        ("missing", 127),
        ("./no-interpreter", 127),
        ("./not-executable", 126),
        ("not-executable", 126),
        ("/", 126),
        ("no-shebang", 7),
        ("./realtime-signal", 168),
    ] {
        for wrapper in ["lock", "once"] {
            let line = format!("{wrapper} {program} -- {program}");
            let output = sh.run_with_env(&line, "PATH", &path).await;
            assert_eq!(output.code, code, "{line}");
        }
    }
}

#[tokio::test]
async fn orphans_are_reaped() {
    let (_f, sh) = setup().await;
    let job = "(true & echo $! > orphan); for pid in $(cat orphan) $inherited; do \
               while [ -e /proc/$pid ]; do sleep 0.02; done; done";
    sh.write("job", job);
    // As in a container whose entry point starts a process before it executes the wrapper.
    let entry_point = ["-c", "sleep 0.2 & inherited=$! exec \"$0\" \"$@\""];
    for wrapper in WRAPPERS {
        let command = sh.through("sh", &entry_point, &format!("{wrapper} -- sh job"));
        assert_eq!(run(command).await, RunOutput::printing(0, ""), "{wrapper}");
    }
}
