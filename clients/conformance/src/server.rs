//! The server that clients are tested against, on its embedded store.

use crate::child::{self, Process};
use crate::failed::{Context as _, Failed, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpSocket;
use tokio::process::ChildStdout;

/// The time limit for a start or stop on a busy machine.
const BOUND: Duration = Duration::from_secs(60);
/// Keeps a busy machine from looking like a store outage.
const STORE_TIMEOUT: &str = "10s";
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// `claimlock serve` in a temporary directory. Dropping it kills the server and its store.
#[derive(Debug)]
pub struct Server {
    program: PathBuf,
    flags: Vec<String>,
    env: BTreeMap<String, String>,
    home: TempDir,
    grpc: SocketAddr,
    http: SocketAddr,
    running: Option<Running>,
    _reserved_ports: [TcpSocket; 2],
}

#[derive(Debug)]
struct Running {
    process: Process,
    _stdout: BufReader<ChildStdout>,
}

impl Server {
    /// Starts a server on free ports, and waits until it is ready.
    pub async fn start(program: &Path, flags: &[&str]) -> Result<Self> {
        Self::start_with_env(program, flags, BTreeMap::new()).await
    }

    /// Like [`Server::start`], with extra environment variables.
    pub async fn start_with_env(
        program: &Path,
        flags: &[&str],
        env: BTreeMap<String, String>,
    ) -> Result<Self> {
        let (grpc_port, grpc) = reserve_port().context("cannot reserve a port")?;
        let (http_port, http) = reserve_port().context("cannot reserve a port")?;
        let mut server = Self {
            program: program.to_owned(),
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            home: TempDir::new().context("cannot create a temporary directory")?,
            env,
            grpc,
            http,
            running: None,
            _reserved_ports: [grpc_port, http_port],
        };
        server.start_again().await?;
        Ok(server)
    }

    pub fn grpc(&self) -> SocketAddr {
        self.grpc
    }

    pub fn http(&self) -> SocketAddr {
        self.http
    }

    /// Sends SIGKILL. The embedded store keeps running.
    pub async fn kill(&mut self) -> Result<()> {
        let running = self.running.take();
        let running = running.ok_or_else(|| Failed::new("the server is not running"))?;
        running.process.kill().await.map(|_| ())
    }

    /// Sends it a signal, such as SIGSTOP.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let running = self.running.as_ref();
        let running = running.ok_or_else(|| Failed::new("the server is not running"))?;
        running.process.signal(signal);
        Ok(())
    }

    /// Sends SIGTERM, and waits for the exit.
    pub async fn stop(&mut self) -> Result<()> {
        let running = self.running.take();
        let mut running = running.ok_or_else(|| Failed::new("the server is not running"))?;
        running.process.signal(Signal::SIGTERM);
        match tokio::time::timeout(BOUND, running.process.child.wait()).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Failed::new("the server did not exit").with(self.log())),
        }
    }

    /// Starts it on the same ports and data, and waits until it is ready.
    pub async fn start_again(&mut self) -> Result<()> {
        if self.running.is_some() {
            return Err(Failed::new("the server is already running"));
        }
        let deadline = Instant::now() + BOUND;
        self.running = Some(self.spawn().await?);
        while !is_ready(self.http).await {
            if Instant::now() > deadline {
                return Err(Failed::new("the server did not become ready").with(self.log()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn spawn(&self) -> Result<Running> {
        let words = [self.program.as_os_str(), "serve".as_ref()];
        let mut command = child::command(&words).expect("the command is not empty");
        command
            .args(["--grpc-addr", &self.grpc.to_string()])
            .args(["--http-addr", &self.http.to_string()])
            .arg("--data-dir")
            .arg(self.data())
            .args(&self.flags)
            .env("HOME", self.home.path())
            .env("CLAIMLOCK_STORE_TIMEOUT", STORE_TIMEOUT)
            .envs(&self.env)
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let mut process = Process::start(command, &self.log_file())?;
        let stdout = process.child.stdout.take().expect("it is piped");
        let mut stdout = BufReader::new(stdout);
        let mut line = String::new();
        let read = tokio::time::timeout(BOUND, stdout.read_line(&mut line)).await;
        if !matches!(read, Ok(Ok(_))) || !line.starts_with("claimlock serves gRPC on ") {
            return Err(Failed::new("the server did not start").with(self.log()));
        }
        Ok(Running {
            process,
            _stdout: stdout,
        })
    }

    pub fn log(&self) -> String {
        child::tail(&self.log_file())
    }

    fn log_file(&self) -> PathBuf {
        self.home.path().join("log")
    }

    pub fn data(&self) -> PathBuf {
        self.home.path().join("data")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.running.take());
        // The store outlives a killed server.
        let data = fs::canonicalize(self.data()).unwrap_or_default();
        let Ok(id) = fs::read_to_string(data.join("server.lock")) else {
            return;
        };
        let Ok(id) = id.trim().parse() else { return };
        if fs::read_link(format!("/proc/{id}/cwd")).is_ok_and(|directory| directory == data) {
            let _ = kill(Pid::from_raw(id), Signal::SIGKILL);
        }
    }
}

/// Binds a free port without listening. The kernel then assigns it to nobody else, even while the
/// server is down, and `SO_REUSEADDR` lets the server listen on it.
pub fn reserve_port() -> std::io::Result<(TcpSocket, SocketAddr)> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    let address = socket.local_addr()?;
    Ok((socket, address))
}

async fn is_ready(address: SocketAddr) -> bool {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let probe = async {
        let mut connection = tokio::net::TcpStream::connect(address).await?;
        let request =
            format!("GET /readyz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        connection.write_all(request.as_bytes()).await?;
        let mut response = Vec::new();
        connection.read_to_end(&mut response).await?;
        Ok::<_, std::io::Error>(response.starts_with(b"HTTP/1.1 200"))
    };
    probe.await.unwrap_or(false)
}
