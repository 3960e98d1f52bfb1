//! The service that clients are held against: the program itself, on a server of its own.

use crate::child::{self, Process};
use crate::failed::{Doing as _, Failed, Result};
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

/// How long a start or a stop may take on a loaded machine.
const BOUND: Duration = Duration::from_secs(60);
/// A store that is slow for a second, as on a busy machine, is not to be what a client is held against.
const STORE_TIMEOUT: &str = "10s";
const BETWEEN_LOOKS: Duration = Duration::from_millis(5);

/// `claimlock serve` on its embedded server, in a temporary folder. All of it is gone with the value.
#[derive(Debug)]
pub struct Service {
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
    /// Kept open for as long as it runs.
    _stdout: BufReader<ChildStdout>,
}

impl Service {
    /// Starts one on free ports, with more flags; it listens and is ready when this returns.
    ///
    /// # Errors
    ///
    /// Where it does not start.
    pub async fn start(program: &Path, flags: &[&str]) -> Result<Self> {
        Self::start_with_env(program, flags, BTreeMap::new()).await
    }

    /// Like [`Service::start`], with extra environment variables.
    ///
    /// # Errors
    ///
    /// Fails if the server does not start.
    pub async fn start_with_env(
        program: &Path,
        flags: &[&str],
        env: BTreeMap<String, String>,
    ) -> Result<Self> {
        let (grpc_port, grpc) = reserve_port().doing("cannot reserve a port")?;
        let (http_port, http) = reserve_port().doing("cannot reserve a port")?;
        let mut service = Self {
            program: program.to_owned(),
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            home: TempDir::new().doing("cannot make a temporary folder")?,
            env,
            grpc,
            http,
            running: None,
            _reserved_ports: [grpc_port, http_port],
        };
        service.start_again().await?;
        Ok(service)
    }

    /// Where it answers gRPC.
    #[must_use]
    pub fn grpc(&self) -> SocketAddr {
        self.grpc
    }

    /// Where it answers HTTP: `/readyz`, `/metrics`.
    #[must_use]
    pub fn http(&self) -> SocketAddr {
        self.http
    }

    /// Kills it: no drain, no goodbye. Its store lives on, as that of a service that was killed does.
    ///
    /// # Errors
    ///
    /// Where it does not run.
    pub async fn kill(&mut self) -> Result<()> {
        let running = self.running.take();
        let running = running.ok_or_else(|| Failed::new("the service does not run"))?;
        running.process.kill().await.map(|_| ())
    }

    /// Sends it a signal, such as SIGSTOP.
    ///
    /// # Errors
    ///
    /// Fails if it is not running.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let running = self.running.as_ref();
        let running = running.ok_or_else(|| Failed::new("the service does not run"))?;
        running.process.signal(signal);
        Ok(())
    }

    /// Stops it as an operator would, and waits for its end.
    ///
    /// # Errors
    ///
    /// Where it does not run, or does not end.
    pub async fn stop(&mut self) -> Result<()> {
        let running = self.running.take();
        let mut running = running.ok_or_else(|| Failed::new("the service does not run"))?;
        running.process.signal(Signal::SIGTERM);
        match tokio::time::timeout(BOUND, running.process.child.wait()).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Failed::new("the service does not end").with(self.log())),
        }
    }

    /// Starts it on the ports and in the folder that it had; it listens and is ready when this returns.
    ///
    /// # Errors
    ///
    /// Where it runs already, or does not start.
    pub async fn start_again(&mut self) -> Result<()> {
        if self.running.is_some() {
            return Err(Failed::new("the service runs already"));
        }
        let give_up = Instant::now() + BOUND;
        self.running = Some(self.spawn().await?);
        while !is_ready(self.http).await {
            if Instant::now() > give_up {
                return Err(Failed::new("the service does not become ready").with(self.log()));
            }
            tokio::time::sleep(BETWEEN_LOOKS).await;
        }
        Ok(())
    }

    async fn spawn(&self) -> Result<Running> {
        let words = [self.program.as_os_str(), "serve".as_ref()];
        let mut command = child::command(&words).expect("there is a first word");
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
            return Err(Failed::new("the service does not start").with(self.log()));
        }
        Ok(Running {
            process,
            _stdout: stdout,
        })
    }

    /// The end of what it logged.
    #[must_use]
    pub fn log(&self) -> String {
        child::end_of(&self.log_file())
    }

    fn log_file(&self) -> PathBuf {
        self.home.path().join("log")
    }

    /// Where its store keeps its files.
    #[must_use]
    pub fn data(&self) -> PathBuf {
        self.home.path().join("data")
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        drop(self.running.take());
        // The store outlives a service that was killed.
        let data = fs::canonicalize(self.data()).unwrap_or_default();
        let Ok(id) = fs::read_to_string(data.join("server.lock")) else {
            return;
        };
        let Ok(id) = id.trim().parse() else { return };
        if fs::read_link(format!("/proc/{id}/cwd")).is_ok_and(|folder| folder == data) {
            let _ = kill(Pid::from_raw(id), Signal::SIGKILL);
        }
    }
}

/// Binds a free port without listening. The kernel then assigns it to nobody else, even while the
/// server is down, and `SO_REUSEADDR` lets the server listen on it.
fn reserve_port() -> std::io::Result<(TcpSocket, SocketAddr)> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    let address = socket.local_addr()?;
    Ok((socket, address))
}

/// Whether the service says that it can answer calls.
async fn is_ready(address: SocketAddr) -> bool {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let ask = async {
        let mut connection = tokio::net::TcpStream::connect(address).await?;
        let request =
            format!("GET /readyz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        connection.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        connection.read_to_end(&mut answer).await?;
        Ok::<_, std::io::Error>(answer.starts_with(b"HTTP/1.1 200"))
    };
    ask.await.unwrap_or(false)
}
