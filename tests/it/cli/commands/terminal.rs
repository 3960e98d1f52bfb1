//! The CLI on a pseudo-terminal, through util-linux's `script`.

use super::supervision::{assert_no_overlap, write_job};
use super::*;
use std::process::Stdio;
use tokio::io::AsyncWriteExt;

const CTRL_C: &str = "\x03";

/// A terminal session, whose output goes to the file `screen`.
struct Session(tokio::process::Child);

impl Session {
    fn start(sh: &Shell, line: &str) -> Self {
        Self::script(sh, &format!("exec {FILE} {line}"))
    }

    fn script(sh: &Shell, script: &str) -> Self {
        let mut command = sh.program("script");
        command
            .args(["--quiet", "--flush", "--return", "--command"])
            .args([script, "screen"])
            .envs([("SHELL", "/bin/sh"), ("TERM", "xterm")])
            .stdin(Stdio::piped())
            .stdout(Stdio::null());
        sh.touch("screen");
        Self(command.spawn().unwrap())
    }

    async fn press(&mut self, keys: &str) {
        let keyboard = self.0.stdin.as_mut().unwrap();
        keyboard.write_all(keys.as_bytes()).await.unwrap();
    }

    async fn exit_code(&mut self) -> i32 {
        let status = eventually("the session to end", async || self.0.try_wait().unwrap());
        status.await.code().unwrap()
    }
}

async fn wait_for_screen(sh: &Shell, text: &str) {
    eventually(text, async || sh.read("screen").find(text)).await;
}

#[tokio::test]
async fn job_reads_tty_and_gets_ctrl_c_once() {
    let (f, _) = setup().await;
    let job = "trap 'echo INT >> got' INT; read line </dev/tty; echo $line > read";
    for wrapper in WRAPPERS {
        let sh = shell(f.service.grpc);
        sh.write("job", format!("{job}; {WAIT}; exit 5"));
        let mut session = Session::start(&sh, &format!("{wrapper} -- sh job"));
        session.press("typed\n").await;
        assert_eq!(sh.wait_for_file("read").await, "typed\n");
        session.press(CTRL_C).await;
        sh.wait_for_file("got").await;
        sh.touch("go");
        assert_eq!(session.exit_code().await, 5, "{wrapper}");
        assert_eq!(sh.read("got"), "INT\n", "{wrapper}");
    }
}

#[tokio::test]
async fn ctrl_c_stops_every_process() {
    let (f, _) = setup().await;
    for wrapper in WRAPPERS {
        let sh = shell(f.service.grpc);
        write_job(&sh);
        let mut session = Session::start(&sh, &format!("{wrapper} --kill-after 200ms -- sh job"));
        tokio::join!(sh.pid("child"), sh.pid("daemon"));
        session.press(CTRL_C).await;
        assert_no_overlap(&sh, wrapper, &sh).await;
        assert_eq!(session.exit_code().await, 130, "{wrapper}");
    }
}

#[tokio::test]
async fn ctrl_c_stops_the_calling_script() {
    for prefix in ["", "setsid"] {
        let (_f, sh) = setup().await;
        sh.write("job", "echo $$ > pid; exec sleep 100");
        let script = format!("exec bash -c '{FILE} lock job -- {prefix} sh job; touch next'");
        let mut session = Session::script(&sh, &script);
        sh.pid("pid").await;
        session.press(CTRL_C).await;
        assert_eq!(session.exit_code().await, 130, "{prefix}");
        assert!(!sh.exists("next"), "{prefix}");
    }
}

#[tokio::test]
async fn hangup_stops_the_job() {
    let (_f, sh) = setup().await;
    let session = Session::start(&sh, "lock job -- sh wait");
    let job = sh.pid("pid").await;
    drop(session);
    wait_for_exit(job).await;
}

#[tokio::test]
async fn wait_progress_only_on_a_tty() {
    let (f, sh) = setup().await;
    f.call(acquire("r", "a")).await.acquired();
    let line = "lock r --wait 1h -- true";
    let (mut session, piped) = (Session::start(&sh, line), sh.start(line, &[]));
    wait_for_screen(&sh, "holder a").await;
    f.call(release("r", "a")).await.released();
    assert_eq!(session.exit_code().await, 0);
    assert_eq!(piped.wait().await, RunOutput::printing(0, ""));
}

#[tokio::test]
async fn confirmation_prompt() {
    let (mut f, sh) = setup().await;
    f.call(claim("k", "a")).await.claimed();
    f.advance(HOUR);
    f.call(acquire("r", "a")).await.acquired();
    for (line, preview, reply, code) in [
        ("locks release r", "holder a", "\n", 82),
        ("locks release r", "holder a", "n\n", 82),
        ("locks release r", "holder a", "y\n", 0),
        ("claims resolve k --forget", "/v1/charges", "yes\n", 0),
    ] {
        let mut session = Session::start(&sh, &format!("{line} --reason test"));
        wait_for_screen(&sh, preview).await;
        wait_for_screen(&sh, "[y/N]").await;
        session.press(reply).await;
        assert_eq!(session.exit_code().await, code, "{reply:?}");
        assert_eq!(f.get_lock("r").await.is_none(), code == 0, "{reply:?}");
    }
    assert_eq!(f.get_claim("k").await, None);
}

#[tokio::test]
async fn only_the_displayed_grant_is_ended() {
    let (mut f, sh) = setup().await;
    f.call(claim("k", "a")).await.claimed();
    let mut session = Session::start(&sh, "claims end k --reason test");
    wait_for_screen(&sh, "runs the work again").await;
    wait_for_screen(&sh, "[y/N]").await;
    f.advance(HOUR);
    f.call(claim("k", "b")).await.claimed();
    session.press("y\n").await;
    assert_eq!(session.exit_code().await, 82);
    assert_eq!(f.get_claim("k").await.unwrap().ended_by_operator, None);
}

#[tokio::test]
async fn only_the_displayed_holder_is_released() {
    let (f, sh) = setup().await;
    f.call(acquire("r", "a")).await.acquired();
    let mut session = Session::start(&sh, "locks release r --reason test");
    wait_for_screen(&sh, "[y/N]").await;
    f.call(release("r", "a")).await.released();
    f.call(acquire("r", "b")).await.acquired();
    session.press("y\n").await;
    assert_eq!(session.exit_code().await, 82);
    assert_eq!(f.get_lock("r").await.unwrap().holders.len(), 1);
}

#[tokio::test]
async fn lost_lock_keeps_its_delay() {
    let (f, _) = setup().await;
    let (proxy, sh) = proxied(&f);
    sh.write("job", format!("trap 'trap - TERM' TERM; {WAIT}"));
    let line = "lock r --lease 3s --lock-delay 60s --kill-after 1h -- sh job";
    let mut session = Session::start(&sh, line);
    sh.pid("pid").await;
    proxy.set(Mode::Cut).await;
    wait_for_screen(&sh, "claimlock: ").await;
    proxy.set(Mode::Pass).await;
    sh.touch("go");
    assert_eq!(session.exit_code().await, 76);
    assert!(f.get_lock("r").await.is_some());
}
