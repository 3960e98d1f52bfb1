//! No process of a job runs at the same time as the next holder.

use crate::support::blackhole::{Mode, Proxy, Upstream};
use crate::support::eventually;
use crate::support::shell::{Desk, Ran, Shell, is_gone, run};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;

/// Writes a job whose workers ignore signals and append to `log` while it exists. One of them daemonises.
pub(super) fn write_job(shell: &Shell) {
    let worker = "trap '' TERM INT HUP; echo $$ > $1; while echo old >> log; do sleep 0.02; done";
    let job = "exec >/dev/null 2>&1; echo $PPID > supervisor; (setsid sh worker daemon &); sh worker child & wait";
    fs::write(shell.path("worker"), worker).unwrap();
    fs::write(shell.path("job"), job).unwrap();
}

pub(super) async fn pid_in(shell: &Shell, file: &str) -> Pid {
    Pid::from_raw(shell.written(file).await.trim().parse().unwrap())
}

pub(super) const WRAPPERS: [&str; 2] = ["lock job", "once job --ignore-arguments"];

/// Runs the next holder, and checks that the job in `old` writes nothing once it has started.
pub(super) async fn assert_no_overlap(desk: &Desk, wrapper: &str, old: &Shell) {
    let log = old.path("log");
    let script = ["echo new >> $0; sleep 0.3", log.to_str().unwrap()];
    let line = format!("{wrapper} --wait 30s -- sh -c");
    assert_eq!(desk.shell.run(&line, &script).await, Ran::printing(0, ""));
    let log = fs::read_to_string(log).unwrap();
    assert_eq!(log.split_once("new\n").unwrap().1, "", "{wrapper}");
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Wrapper(Signal),
    KillGroup,
    KillSupervisor,
    Partition,
}

#[tokio::test]
async fn realtime_no_process_of_a_job_runs_beside_the_next_holder() {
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
    let desk = &Desk::start().await;
    for wrapper in ["lock --lock-delay 200ms", "once --ignore-arguments"] {
        let runs = (0..).zip(cases).map(async |(name, (fault, grace, code))| {
            let proxy = Proxy::start(Upstream::Tcp(desk.service.grpc));
            let shell = Shell::new(proxy.addr());
            write_job(&shell);
            let wrapper = format!("{wrapper} case-{name}");
            let line = format!("{wrapper} --lease 2500ms --kill-after {grace} -- sh job");
            let mut command = shell.command(&line, &[]);
            let mut child = command
                .process_group(0)
                .stderr(Stdio::null())
                .spawn()
                .unwrap();
            let pid = Pid::from_raw(child.id().unwrap().cast_signed());
            let workers = [
                pid_in(&shell, "child").await,
                pid_in(&shell, "daemon").await,
            ];
            match fault {
                Fault::Wrapper(signal) => kill(pid, signal).unwrap(),
                Fault::KillGroup => killpg(pid, Signal::SIGKILL).unwrap(),
                Fault::KillSupervisor => {
                    kill(pid_in(&shell, "supervisor").await, Signal::SIGKILL).unwrap()
                }
                Fault::Partition => proxy.set(Mode::Cut).await,
            }
            assert_no_overlap(desk, &wrapper, &shell).await;
            proxy.set(Mode::Pass).await;
            kill(pid, Signal::SIGCONT).unwrap();
            assert_eq!(
                child.wait().await.unwrap().code(),
                code,
                "{wrapper}: {fault:?}"
            );
            for worker in workers {
                is_gone(worker).await;
            }
            assert!(
                shell.written("log").await.ends_with("new\n"),
                "{wrapper}: {fault:?}"
            );
        });
        futures_util::future::join_all(runs).await;
    }
}

#[tokio::test]
async fn a_worker_gets_one_sigterm_and_finishes_its_cleanup_before_the_wrapper_exits() {
    let desk = Desk::start().await;
    let nested = format!(
        "lock outer --kill-after 1h -- {} once inner",
        crate::support::program::FILE
    );
    for wrapper in ["lock job", "once job", &nested] {
        let shell = Shell::new(desk.service.grpc);
        let worker = "trap 'echo TERM >> log' TERM; echo $$ > pid; \
                      until [ -e log ]; do sleep 0.02; done; sleep 0.3; echo clean >> log";
        let job = ["sh -c \"$0\" >/dev/null 2>&1; echo done", worker];
        let going = shell.start(&format!("{wrapper} --kill-after 1h -- sh -c"), &job);
        shell.written("pid").await;
        going.signal(Signal::SIGTERM);
        assert_eq!(going.ends().await, Ran::printing(143, ""), "{wrapper}");
        assert_eq!(shell.written("log").await, "TERM\nclean\n", "{wrapper}");
    }
}

#[tokio::test]
async fn background_processes_outlive_only_a_command_that_exits_by_itself() {
    let desk = Desk::start().await;
    for wrapper in WRAPPERS {
        for (end, code, survives) in [
            ("kill -9 $$", 137, false),
            ("exit 3", 3, true),
            ("exit 0", 0, true),
        ] {
            let script = format!("sleep 60 >/dev/null 2>&1 & echo $! > pid; {end}");
            let ran = desk
                .shell
                .run(&format!("{wrapper} -- sh -c"), &[&script])
                .await;
            let alive = kill(pid_in(&desk.shell, "pid").await, Signal::SIGKILL).is_ok();
            assert_eq!((ran.code, alive), (code, survives), "{wrapper}: {end}");
        }
    }
}

#[tokio::test]
async fn an_interrupted_run_is_stored_only_if_it_reports_success() {
    let desk = Desk::start().await;
    for (signal, trap, code, retry) in [
        ("TERM", "-", 143, "again\n"),
        ("USR1", "-", 138, "again\n"),
        ("TERM", "exit 1", 1, "again\n"),
        ("TERM", "exit 0", 0, ""),
    ] {
        let line = format!("once {code} --keep-failure --ignore-arguments -- sh -c");
        let script = format!(
            "trap '{trap}' {signal}; kill -{signal} $PPID; while :; do sleep 0.02; done 2>/dev/null"
        );
        assert_eq!(desk.shell.run(&line, &[&script]).await.code, code);
        assert_eq!(
            desk.shell.run(&line, &["echo again"]).await,
            Ran::printing(0, retry)
        );
    }
}

#[tokio::test]
async fn an_expired_claim_pauses_the_job_unless_it_cannot_be_taken_over() {
    let desk = Desk::start().await;
    let proxy = Proxy::start(Upstream::Tcp(desk.service.grpc));
    let shell = Shell::new(proxy.addr());
    let script = ["echo $$ > $CLAIMLOCK_KEY; exec sleep 60"];
    let running = shell.start("once a --lease 300ms --uncertain -- sh -c", &script);
    let paused = shell.start("once b --lease 1s -- sh -c", &script);
    let (a, b) = (pid_in(&shell, "a").await, pid_in(&shell, "b").await);
    proxy.set(Mode::Cut).await;
    let stopped = |pid| {
        fs::read_to_string(format!("/proc/{pid}/stat"))
            .unwrap()
            .contains(") T ")
    };
    eventually("the job to pause", async || stopped(b).then_some(())).await;
    assert!(!stopped(a));
    kill(b, Signal::SIGCONT).unwrap();
    eventually("the job to pause again", async || stopped(b).then_some(())).await;
    // SIGTERM also ends a job that another process has stopped.
    kill(a, Signal::SIGSTOP).unwrap();
    for (going, pid) in [(&running, a), (&paused, b)] {
        going.signal(Signal::SIGTERM);
        is_gone(pid).await;
    }
}

#[tokio::test]
async fn resuming_a_job_does_not_revive_a_nested_job_that_lost_its_lock() {
    let desk = Desk::start().await;
    write_job(&desk.shell);
    let program = crate::support::program::FILE;
    let line = format!(
        "once outer --lease 1s -- {program} lock job --lease 3s --kill-after 200ms -- sh job"
    );
    let going = desk.shell.start(&line, &[]);
    pid_in(&desk.shell, "child").await;
    going.signal(Signal::SIGSTOP);
    assert_no_overlap(&desk, "lock job", &desk.shell).await;
    going.signal(Signal::SIGCONT);
    assert_eq!(going.ends().await.code, 76);
    assert!(desk.shell.written("log").await.ends_with("new\n"));
}

#[tokio::test]
async fn a_full_standard_error_does_not_delay_termination() {
    let desk = Desk::start().await;
    let going = desk.shell.start(
        "lock job --lease 1h -- sh -c",
        &["echo $$ > pid; exec yes >&2"],
    );
    let job = pid_in(&desk.shell, "pid").await;
    desk.shell
        .run("locks release job -y --reason test", &[])
        .await;
    is_gone(job).await;
    assert_eq!(going.ends().await.code, 76);
}

#[tokio::test]
async fn exit_codes_follow_the_shell() {
    let desk = Desk::start().await;
    let shell = &desk.shell;
    for (name, text, mode) in [
        ("not-executable", "#!/bin/sh", 0o644),
        ("no-shebang", "exit 7", 0o755),
        ("no-interpreter", "#!/missing", 0o755),
        ("realtime-signal", "#!/bin/sh\nkill -40 $$", 0o755),
    ] {
        fs::write(shell.path(name), text).unwrap();
        fs::set_permissions(shell.path(name), fs::Permissions::from_mode(mode)).unwrap();
    }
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
            let mut command = shell.command(&format!("{wrapper} {program} -- {program}"), &[]);
            command.env("PATH", shell.path(""));
            assert_eq!(run(command).await.code, code, "{wrapper} {program}");
        }
    }
}

#[tokio::test]
async fn orphans_are_reaped_while_the_job_runs() {
    let desk = Desk::start().await;
    let job = "(true & echo $! > orphan); for pid in $(cat orphan) $inherited; do \
               while [ -e /proc/$pid ]; do sleep 0.02; done; done";
    // As in a container whose entry point starts a process before it executes the wrapper.
    let entry_point = "sleep 0.2 & inherited=$! exec \"$0\" \"$@\"";
    for wrapper in WRAPPERS {
        let mut command =
            desk.shell
                .through("sh", &["-c", entry_point], &format!("{wrapper} -- sh -c"));
        command.arg(job);
        assert_eq!(run(command).await, Ran::printing(0, ""), "{wrapper}");
    }
}
