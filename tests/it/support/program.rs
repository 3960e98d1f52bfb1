//! The server as a child process.

use super::service::{Coordination, channel, coordination, http_status};
use super::{BOUND, eventually, free_address};
use claimlock_conformance::child::{print_on_failure, tail};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tonic::transport::Channel;

/// A running `claimlock serve`, killed on drop.
#[derive(Debug)]
pub struct Program {
    pub grpc: SocketAddr,
    pub http: SocketAddr,
    child: Child,
    home: TempDir,
    /// Kept open so that the server does not get a broken pipe.
    _stdout: BufReader<ChildStdout>,
}

impl Drop for Program {
    fn drop(&mut self) {
        print_on_failure(&self.grpc.to_string(), &self.home.path().join("log"));
    }
}

pub const FILE: &str = env!("CARGO_BIN_EXE_claimlock");

/// `claimlock` with an empty environment.
pub fn claimlock(home: &TempDir) -> Command {
    isolated(FILE, home)
}

fn isolated(binary: &str, home: &TempDir) -> Command {
    let mut command = Command::new(binary);
    command
        .env_clear()
        .env("HOME", home.path())
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

/// The test's PATH, on which the server finds its embedded Redis.
#[expect(clippy::disallowed_methods, reason = "PATH is not a setting")]
pub fn path() -> String {
    std::env::var("PATH").unwrap()
}

impl Program {
    /// Returns when the server listens on free ports; it may not be ready yet.
    pub async fn serve(redis_url: &str, flags: &[&str]) -> Self {
        let url = ["--redis-url", redis_url];
        // The default is too short for a loaded machine.
        let has_timeout = flags.iter().any(|flag| flag.starts_with("--store-timeout"));
        let timeout = (!has_timeout).then_some("--store-timeout=10s");
        let flags = [&url[..], timeout.as_slice(), flags].concat();
        Self::start(FILE, &[], &flags).await
    }

    pub async fn serve_with(variables: &[(&str, String)], redis_url: &str, flags: &[&str]) -> Self {
        let variables = variables
            .iter()
            .map(|(name, value)| (*name, Path::new(value)));
        let variables: Vec<_> = variables.collect();
        let url = ["--redis-url", redis_url];
        Self::start(FILE, &variables, &[&url[..], flags].concat()).await
    }

    /// Uses the embedded store.
    pub async fn serve_embedded(data_dir: &Path) -> Self {
        let data_dir = data_dir.to_str().unwrap();
        Self::start(FILE, &[], &["--data-dir", data_dir]).await
    }

    /// Uses `ca_file` as the system trust store.
    pub async fn serve_trusting(ca_file: &Path, redis_url: &str) -> Self {
        let flags = ["--redis-url", redis_url];
        Self::start(FILE, &[("SSL_CERT_FILE", ca_file)], &flags).await
    }

    /// Like [`Self::serve`], but waits for readiness.
    pub async fn ready(redis_url: &str, flags: &[&str]) -> Self {
        let program = Self::serve(redis_url, flags).await;
        program.wait_until_ready().await;
        program
    }

    /// Starts any build of the server on free ports, and waits until it is ready.
    pub async fn serve_binary(binary: &str, flags: &[&str]) -> Self {
        let program = Self::start(binary, &[], flags).await;
        program.wait_until_ready().await;
        program
    }

    /// Like [`Self::ready`], but [`Self::log`] stays empty.
    pub async fn logging_to(stderr: impl Into<Stdio>, redis_url: &str, flag: &str) -> Self {
        let flags = ["--redis-url", redis_url, "--store-timeout=10s", flag];
        let program = Self::spawn(FILE, &[], &flags, Some(stderr.into())).await;
        program.wait_until_ready().await;
        program
    }

    /// Starts any build of the server with more variables. It may not be ready yet.
    pub async fn start(binary: &str, environment: &[(&str, &Path)], flags: &[&str]) -> Self {
        Self::spawn(binary, environment, flags, None).await
    }

    async fn spawn(
        binary: &str,
        environment: &[(&str, &Path)],
        flags: &[&str],
        stderr: Option<Stdio>,
    ) -> Self {
        let home = TempDir::new().unwrap();
        let log = fs::File::create(home.path().join("log")).unwrap();
        let (grpc, http) = (free_address(), free_address());
        let mut child = isolated(binary, &home)
            .env("PATH", path())
            .envs(environment.iter().copied())
            .arg("serve")
            .args([format!("--grpc-addr={grpc}"), format!("--http-addr={http}")])
            .args(flags)
            .stdout(Stdio::piped())
            .stderr(stderr.unwrap_or(log.into()))
            .spawn()
            .unwrap();

        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        tokio::time::timeout(BOUND, stdout.read_line(&mut line))
            .await
            .unwrap()
            .unwrap();
        let expected = format!("claimlock serves gRPC on {grpc} and HTTP on {http}\n");
        assert_eq!(line, expected, "{}", tail(&home.path().join("log")));
        Self {
            grpc,
            http,
            child,
            home,
            _stdout: stdout,
        }
    }

    pub async fn wait_until_ready(&self) {
        eventually("readiness", async || {
            (http_status(self.http, "/readyz").await? == 200).then_some(())
        })
        .await;
    }

    pub async fn channel(&self) -> Channel {
        channel(self.grpc).await
    }

    pub async fn coordination(&self) -> Coordination {
        coordination(self.grpc).await
    }

    pub fn signal(&self, signal: Signal) {
        kill(self.pid(), signal).unwrap();
        // Other threads still respond until the whole process has stopped.
        if signal == Signal::SIGSTOP {
            let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
            waitid(Id::Pid(self.pid()), flags).unwrap();
        }
    }

    pub fn peak_memory_mib(&self) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let mut words = status.split("VmHWM:").nth(1).unwrap().split_whitespace();
        words.next().unwrap().parse::<usize>().unwrap() / 1024
    }

    pub fn pid(&self) -> Pid {
        let pid = self.child.id().unwrap();
        Pid::from_raw(pid.try_into().unwrap())
    }

    pub async fn wait(&mut self) -> ExitStatus {
        tokio::time::timeout(BOUND, self.child.wait())
            .await
            .unwrap_or_else(|_| panic!("the server did not exit; its log:\n{}", self.log()))
            .unwrap()
    }

    /// Sends SIGTERM and asserts a clean exit.
    pub async fn terminate(&mut self) {
        self.signal(Signal::SIGTERM);
        assert!(self.wait().await.success(), "{}", self.log());
    }

    /// Waits until the log contains this text.
    pub async fn wait_for_log(&self, text: &str) {
        eventually(text, async || self.log().find(text)).await;
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.home.path().join("log")).unwrap_or_default()
    }

    /// Waits for the warning that Redis is unavailable for this cause. A timeout may precede it.
    pub async fn redis_outage(&self, cause: &str) -> String {
        let parts = ["WARN claimlock::store::watch: redis is unavailable", cause];
        eventually(&format!("a log line with {parts:?}"), async || {
            let is_match = |line: &&str| parts.iter().all(|part| line.contains(part));
            self.log().lines().find(is_match).map(str::to_owned)
        })
        .await
    }
}
