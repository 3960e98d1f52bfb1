//! The server as a child process.

use super::service::{Coordination, channel, coordination, http_status};
use super::{BOUND, eventually};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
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

/// A random loopback address, so that it also differs from those of other test processes.
fn unique_loopback() -> Ipv4Addr {
    let octet = || rand::random_range(1..255);
    Ipv4Addr::new(127, octet(), octet(), octet())
}

impl Program {
    /// Returns when the server listens on free ports; it may not be ready yet.
    pub async fn serve(redis_url: &str, flags: &[&str]) -> Self {
        Self::serve_on("127.0.0.1:0", redis_url, flags).await
    }

    pub async fn serve_on(grpc_addr: &str, redis_url: &str, flags: &[&str]) -> Self {
        let addresses = ["--grpc-addr", grpc_addr, "--http-addr", "127.0.0.1:0"];
        let url = ["--redis-url", redis_url];
        // The default is too short for a loaded machine.
        let has_timeout = flags.iter().any(|flag| flag.starts_with("--store-timeout"));
        let timeout = (!has_timeout).then_some("--store-timeout=10s");
        let flags = [&url[..], &addresses, timeout.as_slice(), flags].concat();
        Self::start(FILE, &[], &flags).await
    }

    /// Listens on a unique address, so that a client of a stopped server cannot reach another test's server on the same port.
    pub async fn serve_with(variables: &[(&str, String)], redis_url: &str, flags: &[&str]) -> Self {
        let variables = variables
            .iter()
            .map(|(name, value)| (*name, Path::new(value)));
        let variables: Vec<_> = variables.collect();
        let grpc_addr = format!("{}:0", unique_loopback());
        let addresses = ["--grpc-addr", &grpc_addr, "--http-addr", "127.0.0.1:0"];
        let url = ["--redis-url", redis_url];
        Self::start(FILE, &variables, &[&url[..], &addresses, flags].concat()).await
    }

    /// Uses the embedded store.
    pub async fn serve_embedded(data_dir: &Path) -> Self {
        let data_dir = data_dir.to_str().unwrap();
        let addresses = ["--grpc-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0"];
        let flags = [&addresses[..], &["--data-dir", data_dir]].concat();
        Self::start(FILE, &[], &flags).await
    }

    /// Uses `ca_file` as the system trust store.
    pub async fn serve_trusting(ca_file: &Path, redis_url: &str) -> Self {
        let addresses = ["--grpc-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0"];
        let flags = [&addresses[..], &["--redis-url", redis_url]].concat();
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
        let addresses = ["--grpc-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0"];
        let program = Self::start(binary, &[], &[&addresses, flags].concat()).await;
        program.wait_until_ready().await;
        program
    }

    /// Like [`Self::ready`], but [`Self::log`] stays empty.
    pub async fn logging_to(stderr: impl Into<Stdio>, redis_url: &str, flag: &str) -> Self {
        let addresses = ["--grpc-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0"];
        let flags = [
            addresses,
            ["--redis-url", redis_url, "--store-timeout=10s", flag],
        ];
        let program = Self::spawn(FILE, &[], &flags.concat(), Some(stderr.into())).await;
        program.wait_until_ready().await;
        program
    }

    async fn start(binary: &str, environment: &[(&str, &Path)], flags: &[&str]) -> Self {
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
        let mut child = isolated(binary, &home)
            .env("PATH", path())
            .envs(environment.iter().copied())
            .arg("serve")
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
        let addresses = line
            .strip_prefix("claimlock serves gRPC on ")
            .and_then(|line| line.trim_end().split_once(" and HTTP on "));
        let (grpc, http) = addresses.unwrap_or_else(|| panic!("the first line was {line:?}"));
        Self {
            grpc: grpc.parse().unwrap(),
            http: http.parse().unwrap(),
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
