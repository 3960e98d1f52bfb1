//! Runs the CLI in a temporary directory.

use super::program::{claimlock, path};
use super::{BOUND, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpSocket;
use tokio::process::{Child, ChildStdout, Command};

/// The exit code and output of a process.
#[derive(Debug, PartialEq, Eq)]
pub struct RunOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl RunOutput {
    /// With empty standard error.
    pub fn printing(code: i32, stdout: &str) -> Self {
        Self {
            code,
            stdout: stdout.to_owned(),
            stderr: String::new(),
        }
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|_| panic!("not JSON: {self:?}"))
    }

    /// Asserts empty standard output, and these texts in standard error.
    #[track_caller]
    pub fn assert_error(&self, code: i32, texts: &[&str]) {
        assert_eq!((self.code, &*self.stdout), (code, ""), "{self:?}");
        assert_contains(&self.stderr, texts);
    }
}

impl From<Output> for RunOutput {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

#[track_caller]
pub fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in: {text}");
    }
}

/// A loopback port that refuses connections, reserved so that no other test can listen on it.
#[derive(Debug)]
pub struct ClosedPort {
    pub address: SocketAddr,
    _socket: TcpSocket,
}

impl ClosedPort {
    pub fn reserve() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        Self {
            address: socket.local_addr().unwrap(),
            _socket: socket,
        }
    }
}

/// A working directory and a server endpoint.
#[derive(Debug)]
pub struct Shell {
    endpoint: String,
    home: TempDir,
}

impl Shell {
    pub fn new(grpc: SocketAddr) -> Self {
        Self {
            endpoint: format!("http://{grpc}"),
            home: TempDir::new().unwrap(),
        }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// `line` is split at whitespace; arguments that contain any go in `last`.
    pub fn command(&self, line: &str, last: &[&str]) -> Command {
        let mut command = claimlock(&self.home);
        command
            .env("PATH", path())
            .env("CLAIMLOCK_ENDPOINT", &self.endpoint)
            .current_dir(self.home.path())
            .args(line.split_whitespace())
            .args(last);
        command
    }

    /// Any program, in this shell's directory and environment.
    pub fn program(&self, program: &str) -> Command {
        let template = self.command("", &[]);
        let variables = template.as_std().get_envs();
        let mut command = Command::new(program);
        command
            .env_clear()
            .envs(variables.filter_map(|(name, value)| Some((name, value?))))
            .current_dir(self.home.path())
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }

    /// Builds `program arguments… /path/to/claimlock line…`.
    pub fn through(&self, program: &str, arguments: &[&str], line: &str) -> Command {
        let mut command = self.program(program);
        command.args(arguments).arg(super::program::FILE);
        command.args(line.split_whitespace());
        command
    }

    pub async fn run(&self, line: &str, last: &[&str]) -> RunOutput {
        run(self.command(line, last)).await
    }

    pub async fn run_with_env(&self, line: &str, name: &str, value: &str) -> RunOutput {
        let mut command = self.command(line, &[]);
        command.env(name, value);
        run(command).await
    }

    /// Runs a command and asserts its exit code.
    pub async fn exits(&self, code: i32, line: &str) -> RunOutput {
        let output = self.run(line, &[]).await;
        assert_eq!(output.code, code, "{line}: {output:?}");
        output
    }

    /// Asserts the exit code and empty standard error, and returns standard output.
    pub async fn stdout(&self, code: i32, line: &str) -> String {
        let output = self.exits(code, line).await;
        assert_eq!(output.stderr, "", "{line}");
        output.stdout
    }

    /// Asserts the exit code and the exact output.
    pub async fn prints(&self, code: i32, line: &str, stdout: &str) {
        assert_eq!(self.stdout(code, line).await, stdout, "{line}");
    }

    /// See [`RunOutput::assert_error`].
    pub async fn fails(&self, code: i32, line: &str, texts: &[&str]) -> RunOutput {
        let output = self.exits(code, line).await;
        output.assert_error(code, texts);
        output
    }

    pub fn start(&self, line: &str, last: &[&str]) -> Process {
        Process::start(self.command(line, last))
    }

    /// Waits until a file ends with a newline, and returns its content.
    pub async fn wait_for_file(&self, name: &str) -> String {
        eventually(&format!("{name} to be written"), async || {
            Some(self.read(name)).filter(|text| text.ends_with('\n'))
        })
        .await
    }

    /// Waits for a PID file.
    pub async fn pid(&self, name: &str) -> Pid {
        Pid::from_raw(self.wait_for_file(name).await.trim().parse().unwrap())
    }

    /// A missing file reads as empty.
    pub fn read(&self, name: &str) -> String {
        super::saw(name, fs::read_to_string(self.path(name))).unwrap_or_default()
    }

    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path(name), content).unwrap();
    }

    pub fn chmod(&self, name: &str, mode: u32) {
        fs::set_permissions(self.path(name), fs::Permissions::from_mode(mode)).unwrap();
    }

    pub fn touch(&self, name: &str) {
        self.write(name, "");
    }

    pub fn exists(&self, name: &str) -> bool {
        self.path(name).exists()
    }
}

pub async fn run(mut command: Command) -> RunOutput {
    let output = tokio::time::timeout(BOUND, command.output()).await;
    super::saw("a command", output.expect("timed out").unwrap().into())
}

pub async fn run_with_stdin(mut command: Command, input: &str) -> RunOutput {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(input.as_bytes()).await.unwrap();
    drop(stdin);
    Process(child).wait().await
}

/// A running command, killed on drop.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    pub fn start(mut command: Command) -> Self {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        Self(command.spawn().unwrap())
    }

    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.0.id().unwrap().cast_signed())
    }

    pub fn signal(&self, signal: Signal) {
        kill(self.pid(), signal).unwrap();
    }

    pub fn take_stdout(&mut self) -> ChildStdout {
        self.0.stdout.take().unwrap()
    }

    pub async fn wait(self) -> RunOutput {
        let output = tokio::time::timeout(BOUND, self.0.wait_with_output()).await;
        output.expect("timed out").unwrap().into()
    }

    /// Waits for the process and asserts its exit code.
    pub async fn exits(self, code: i32) -> RunOutput {
        let output = self.wait().await;
        assert_eq!(output.code, code, "{output:?}");
        output
    }
}

pub async fn wait_for_exit(pid: Pid) {
    let what = format!("process {pid} to exit");
    eventually(&what, async || kill(pid, None).err()).await;
}
