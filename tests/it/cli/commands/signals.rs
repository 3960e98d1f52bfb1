//! Signals sent to `claimlock once` and `claimlock lock`.

use super::*;

#[tokio::test]
async fn forwarded_to_the_job() {
    let (f, _) = setup().await;
    let traps = "trap 'echo INT; exit 4' INT; trap 'echo USR1 >> got' USR1";
    for wrapper in WRAPPERS {
        let sh = shell(f.service.grpc);
        sh.write("job", format!("{traps}; {WAIT}"));
        let (process, _) = start_job(&sh, &format!("{wrapper} -- sh job")).await;
        process.signal(Signal::SIGUSR1);
        sh.wait_for_file("got").await;
        process.signal(Signal::SIGINT);
        assert_eq!(process.exits(4).await.stdout, "INT\n", "{wrapper}");
    }
}

#[tokio::test]
async fn killed_job_may_have_had_an_effect() {
    let (f, sh) = setup().await;
    sh.write("job", "echo $$ > pid; exec sleep 100");
    let (process, _) = start_job(&sh, "once job -- sh job").await;
    process.signal(Signal::SIGTERM);
    assert_eq!(process.wait().await, RunOutput::printing(143, ""));
    let claim = f.get_claim("job").await.unwrap();
    assert_eq!(claim.state(), ClaimState::Uncertain);
    assert_contains(&claim.abandon_reason, &["15"]);
}

fn handles_sigterm(pid: Pid) -> Option<()> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let mask = status.split_once("SigCgt:\t")?.1.lines().next()?;
    let mask = u64::from_str_radix(mask, 16).ok()?;
    (mask & (1 << (Signal::SIGTERM as u64 - 1)) != 0).then_some(())
}

#[tokio::test]
async fn sigterm_cancels_a_wait() {
    let (f, sh) = setup().await;
    f.call(acquire("job", "a")).await.acquired();
    f.call(claim_as_sh("job", "a")).await.claimed();
    for wrapper in WRAPPERS {
        let process = sh.start(&format!("{wrapper} --wait 1h -- sh wait"), &[]);
        eventually("a handler", async || handles_sigterm(process.pid())).await;
        process.signal(Signal::SIGTERM);
        assert_eq!(process.wait().await, RunOutput::printing(143, ""));
    }
    assert_eq!(runs(&sh), 0);
    let claim = f.get_claim("job").await.unwrap();
    assert_eq!(claim.state(), ClaimState::InFlight);
    assert_eq!(claim.holder, "holder a");
}

#[tokio::test]
async fn sigterm_cancels_the_final_call() {
    let (f, _) = setup().await;
    let cases = [("lock r", 0, 0), ("once ok", 0, 74), ("once failed", 3, 3)];
    let cases = cases.map(async |(wrapper, job_code, code)| {
        let (proxy, sh) = proxied(&f);
        sh.write(
            "job",
            format!("echo $PPID > supervisor; {WAIT}; exit {job_code}"),
        );
        let line = format!("{wrapper} --call-timeout 10m -- sh job");
        let (process, _) = start_job(&sh, &line).await;
        proxy.set(Mode::Cut).await;
        sh.touch("go");
        wait_for_exit(sh.pid("supervisor").await).await;
        let pid = process.pid();
        let mut exit = std::pin::pin!(process.exits(code));
        // The first signal may only end the wait for the job's background processes.
        loop {
            let _ = kill(pid, Signal::SIGTERM);
            let interval = Duration::from_millis(200);
            if tokio::time::timeout(interval, &mut exit).await.is_ok() {
                break;
            }
        }
    });
    futures_util::future::join_all(cases).await;
}
