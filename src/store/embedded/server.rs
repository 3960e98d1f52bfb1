//! Finds, spawns, adopts and stops the embedded server process.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::iter;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisError, RedisResult};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::{self, Instant};

use super::data_dir::{DataDir, failed_at, write_pid};
use super::{EmbeddedError, EmbeddedSettings, MemorySettings, aof, loss};
use crate::store::commands::info_field;
use claimlock_common::text_file;

pub(super) const LOG: &str = "redis.log";
const MAX_LOG_BYTES: u64 = 1 << 20;
const LOG_TAIL: u64 = 2 << 10;
const LOG_TAIL_LINES: usize = 8;

/// Records which executable last loaded the data.
pub(super) const LAST_PROGRAM_FILE: &str = "server";
/// Reserves disk space for the final AOF flush at shutdown.
const RESERVE_FILE: &str = "reserve";
/// More than the writes acknowledged while the disk fills up.
const RESERVE_BYTES: usize = 4 << 20;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A server from a previous run is replaced if it does not respond within this time. A server that
/// is loading data does respond.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(3);
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// Grace period for an unresponsive server to shut down.
const SIGTERM_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a killed process to exit.
const SIGKILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Finds the server executable. Prefers the one last used in `dir`, because Redis and Valkey data
/// files are not fully compatible, then Valkey, then Redis.
pub(super) fn find_program(search_path: &OsStr, dir: &Path) -> Option<PathBuf> {
    let used_last = text_file::read_to_string(dir.join(LAST_PROGRAM_FILE)).ok();
    used_last
        .as_deref()
        .map(str::trim)
        .into_iter()
        .chain(["valkey-server", "redis-server"])
        .map(|name| which::which_in_global(name, Some(search_path)))
        .find_map(|found| found.ok()?.next())
}

/// Starts and restarts the server.
#[derive(Debug)]
pub(super) struct Launcher {
    program: PathBuf,
    dir: DataDir,
    memory: MemorySettings,
    /// The settings that also apply to an adopted server.
    required: [(&'static str, String); 4],
}

/// A server process, which may have just exited.
#[derive(Debug)]
pub(super) enum Process {
    Started {
        child: Child,
        log: LogSegment,
    },
    /// Not our child, so its exit is detected when the otherwise unused `connection` closes.
    Adopted {
        pid: Pid,
        connection: UnixStream,
        log: LogSegment,
        socket: PathBuf,
    },
}

#[derive(Debug)]
pub(super) struct Exit {
    pub(super) status: Option<ExitStatus>,
    pub(super) log_tail: String,
}

/// Whether an already running server belongs to our data directory.
enum Ownership {
    Ours,
    Foreign,
    Unknown(RedisError),
}

impl Launcher {
    pub(super) fn new(program: PathBuf, dir: DataDir, settings: &EmbeddedSettings) -> Self {
        let appendfsync = match settings.fsync_always {
            true => "always",
            false => "everysec",
        };
        let required = [
            ("appendonly", "yes".to_owned()),
            ("appendfsync", appendfsync.to_owned()),
            // Before the limit, so that an adopted server evicts nothing.
            ("maxmemory-policy", "noeviction".to_owned()),
            ("maxmemory", settings.memory.initial_limit().to_string()),
        ];
        Self {
            program,
            dir,
            memory: settings.memory,
            required,
        }
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn log_path(&self) -> PathBuf {
        self.dir.path().join(LOG)
    }

    /// Adopts the running server or spawns one. Never runs two in the same directory, because they
    /// would corrupt each other's data.
    pub(super) async fn start_or_adopt(&self) -> Result<Process, EmbeddedError> {
        let deadline = Instant::now() + ADOPT_TIMEOUT;
        let socket = self.dir.socket_to_connect();
        loop {
            match UnixStream::connect(socket).await {
                Ok(connection) => match self.check_ownership(deadline).await {
                    Ownership::Ours => return self.adopt(connection),
                    Ownership::Foreign => {
                        return Err(EmbeddedError::ForeignServer {
                            path: socket.to_owned(),
                        });
                    }
                    Ownership::Unknown(error) => {
                        tracing::debug!(%error, "embedded server is not responding")
                    }
                },
                Err(error) if is_not_listening(&error) => {
                    // The lock may be held without a listener: the server is starting, its socket
                    // was deleted, or it was killed and its child has not exited yet.
                    if let Some(lock) = self.dir.lock_for_server()? {
                        return self.spawn(lock);
                    }
                }
                // The listen backlog is full.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(failed_at(socket)(error)),
            }
            if Instant::now() >= deadline {
                return self.replace().await;
            }
            time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the server has loaded its data and responds. Then sets its memory limit, and
    /// records the executable, unless the server was adopted and may be a different one.
    pub(super) async fn wait_ready(&self, is_spawned: bool) {
        loop {
            let result: RedisResult<()> = async {
                let mut connection = self.connect(PING_TIMEOUT).await?;
                redis::cmd("PING").exec_async(&mut connection).await?;
                self.limit_memory(&mut connection).await
            }
            .await;
            match result {
                Ok(()) => break,
                // LOADING does not count as ready: the file may still turn out to be unreadable.
                Err(error) if error.code().is_some_and(|code| code != "LOADING") => break,
                Err(_) => time::sleep(POLL_INTERVAL).await,
            }
        }
        loss::advance_generation(self.dir.path(), is_spawned);
        let marker = self.dir.path().join(LAST_PROGRAM_FILE);
        let name = self.program.file_name().unwrap_or_default().as_bytes();
        if is_spawned && !fs::read(&marker).is_ok_and(|recorded| recorded == name) {
            // On failure, the next startup uses the default search order.
            let _ = fs::write(marker, name);
        }
    }

    async fn limit_memory(&self, connection: &mut MultiplexedConnection) -> RedisResult<()> {
        let mut info = redis::cmd("INFO");
        let info: String = info.arg("memory").query_async(connection).await?;
        let used = info_field(&info, "used_memory").and_then(|bytes| bytes.parse().ok());
        let limit = self.memory.limit_for(self.dir.path(), used.unwrap_or(0));
        let mut change = redis::cmd("CONFIG");
        change.arg("SET").arg("maxmemory").arg(limit);
        change.exec_async(connection).await
    }

    /// The error for a server that exited before it was ready.
    pub(super) fn startup_error(&self, Exit { status, log_tail }: Exit) -> EmbeddedError {
        let dir = self.dir.path();
        let Some(writer) = aof::incompatible_writer(dir, &log_tail) else {
            return EmbeddedError::Ended {
                status,
                log: self.log_path(),
                log_tail,
            };
        };
        failed_at(dir)(io::Error::new(
            io::ErrorKind::InvalidData,
            format!(
                "its data was written by {writer}, in a format that {} cannot read; put {writer} \
                 or later on PATH. If both Redis and Valkey are installed, write the name of the \
                 executable to {}",
                self.program.display(),
                dir.join(LAST_PROGRAM_FILE).display(),
            ),
        ))
    }

    /// Waits until all acknowledged writes are in the AOF; returns `false` on timeout. On a full
    /// disk the server buffers them and would lose them at exit, so this frees the reserved space.
    pub(super) async fn wait_for_aof_flush(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while self.aof_write_failed(timeout / 2).await {
            // Best effort: another process may take the freed space first.
            let _ = fs::remove_file(self.dir.path().join(RESERVE_FILE));
            if Instant::now() >= deadline {
                return false;
            }
            time::sleep(POLL_INTERVAL).await;
        }
        true
    }

    async fn aof_write_failed(&self, timeout: Duration) -> bool {
        let result: RedisResult<String> = async {
            let mut connection = self.connect(timeout).await?;
            let mut command = redis::cmd("INFO");
            command.arg("persistence");
            command.query_async(&mut connection).await
        }
        .await;
        result.is_ok_and(|info| info.contains("aof_last_write_status:err"))
    }

    /// Failure is not fatal, because the reserve only matters on a full disk.
    fn reserve_disk_space(&self) {
        let path = self.dir.path().join(RESERVE_FILE);
        let exists = fs::metadata(&path).is_ok_and(|file| file.len() == RESERVE_BYTES as u64);
        if !exists && let Err(error) = fs::write(&path, vec![0; RESERVE_BYTES]) {
            tracing::warn!(%error, "cannot reserve disk space for embedded server shutdown");
            let _ = fs::remove_file(&path);
        }
    }

    async fn connect(&self, timeout: Duration) -> RedisResult<MultiplexedConnection> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(timeout))
            .set_response_timeout(Some(timeout));
        redis::Client::open(self.dir.socket_url())?
            .get_multiplexed_async_connection_with_config(&config)
            .await
    }

    /// Checks that the server uses our data directory. If so, applies the required settings,
    /// which may differ from those it was started with.
    async fn check_ownership(&self, deadline: Instant) -> Ownership {
        let result: RedisResult<bool> = async {
            let left = deadline.saturating_duration_since(Instant::now());
            let mut connection = self.connect(left).await?;
            // Pipelined, because a loading server responds only intermittently.
            let mut pipeline = redis::pipe();
            for name in iter::once("dir").chain(self.required.iter().map(|(name, _)| *name)) {
                pipeline.cmd("CONFIG").arg("GET").arg(name);
            }
            let responses: Vec<(String, Vec<u8>)> = pipeline.query_async(&mut connection).await?;
            let [(_, dir), current @ ..] = &responses[..] else {
                return Ok(false);
            };
            if dir != self.dir.path().as_os_str().as_bytes() {
                return Ok(false);
            }
            for ((name, value), (_, current)) in self.required.iter().zip(current) {
                // A loading server rejects some of these even if the value is unchanged.
                if current != value.as_bytes() {
                    let mut change = redis::cmd("CONFIG");
                    change
                        .arg("SET")
                        .arg(name)
                        .arg(value)
                        .exec_async(&mut connection)
                        .await?;
                }
            }
            Ok(true)
        }
        .await;
        match result {
            Ok(true) => Ownership::Ours,
            Ok(false) => Ownership::Foreign,
            Err(error) => Ownership::Unknown(error),
        }
    }

    fn adopt(&self, connection: UnixStream) -> Result<Process, EmbeddedError> {
        let socket = self.dir.socket_to_connect();
        let Some(pid) = peer(&connection) else {
            return Err(EmbeddedError::ForeignServer {
                path: socket.to_owned(),
            });
        };
        let dir = self.dir.path().display();
        tracing::info!(%pid, folder = %dir, "adopted the embedded server from a previous run");
        Ok(Process::Adopted {
            pid,
            connection,
            log: LogSegment::at_end(&self.log_path()),
            socket: socket.to_owned(),
        })
    }

    /// Stops the unresponsive server that holds the lock and spawns a new one.
    async fn replace(&self) -> Result<Process, EmbeddedError> {
        let holder = self.dir.lock_holder();
        if let Some(pid) = holder {
            tracing::warn!(%pid, "embedded server from a previous run is not responding; replacing it");
            for (signal, bound) in [
                (Signal::SIGTERM, SIGTERM_TIMEOUT),
                (Signal::SIGKILL, SIGKILL_TIMEOUT),
            ] {
                send(pid, signal);
                let deadline = Instant::now() + bound;
                while Instant::now() < deadline {
                    if let Some(lock) = self.dir.lock_for_server()? {
                        return self.spawn(lock);
                    }
                    time::sleep(POLL_INTERVAL).await;
                }
            }
        }
        Err(EmbeddedError::Unreachable {
            path: self.dir.path().to_owned(),
            pid: holder.map(Pid::as_raw),
        })
    }

    fn spawn(&self, lock: File) -> Result<Process, EmbeddedError> {
        aof::remove_trailing_zeros(self.dir.path()).map_err(failed_at(self.dir.path()))?;
        let log_path = self.log_path();
        let (output, log) = LogSegment::begin(&log_path).map_err(failed_at(&log_path))?;
        let mut record = lock.try_clone().map_err(failed_at(self.dir.path()))?;
        let errors = output.try_clone().map_err(failed_at(&log_path))?;
        let child = Command::new(&self.program)
            .args(self.arguments())
            // Redis 8 exits if the environment names a locale that is not installed.
            .env("LC_ALL", "C")
            .stdin(Stdio::from(lock))
            .stdout(Stdio::from(output))
            .stderr(Stdio::from(errors))
            // Keep Ctrl-C from reaching the server. Claimlock stops it after draining.
            .process_group(0)
            .spawn()
            .map_err(|source| EmbeddedError::Spawn {
                program: self.program.clone(),
                source,
            })?;
        self.reserve_disk_space();
        if let Some(pid) = child.id() {
            // Only needed to replace a hung server.
            if let Err(error) = write_pid(&mut record, pid) {
                tracing::warn!(%error, "cannot record the embedded server's process ID");
            }
            tracing::info!(
                pid,
                program = %self.program.display(),
                folder = %self.dir.path().display(),
                "started the embedded server"
            );
        }
        Ok(Process::Started { child, log })
    }

    /// Passes all settings as arguments, so that no system configuration file is read.
    fn arguments(&self) -> Vec<OsString> {
        let dir = self.dir.path();
        let settings: [(&str, &OsStr); 9] = [
            ("--port", "0".as_ref()),
            ("--unixsocket", self.dir.socket_to_listen().as_ref()),
            ("--unixsocketperm", "700".as_ref()),
            ("--dir", dir.as_ref()),
            ("--daemonize", "no".as_ref()),
            // A partial write by a killed server was never acknowledged and can be discarded.
            ("--aof-load-truncated", "yes".as_ref()),
            ("--save", "".as_ref()),
            ("--pidfile", "redis.pid".as_ref()),
            ("--logfile", "".as_ref()),
        ];
        let required = self.required.iter();
        settings
            .iter()
            .flat_map(|(name, value)| [OsString::from(name), value.to_os_string()])
            .chain(required.flat_map(|(name, value)| [format!("--{name}").into(), value.into()]))
            .collect()
    }
}

impl Process {
    pub(super) fn is_spawned(&self) -> bool {
        matches!(self, Self::Started { .. })
    }

    /// Waits for the server to exit. Cancel-safe.
    pub(super) async fn wait_for_exit(&mut self) -> Exit {
        match self {
            Self::Started { child, log } => {
                let status = child.wait().await.ok();
                Exit {
                    status,
                    log_tail: log.tail(),
                }
            }
            Self::Adopted {
                pid,
                connection,
                log,
                socket,
            } => {
                loop {
                    closed(connection).await;
                    // An operator may have killed the connection, so reconnect to confirm the exit.
                    match UnixStream::connect(&*socket).await {
                        Ok(again) => {
                            *pid = peer(&again).unwrap_or(*pid);
                            *connection = again;
                        }
                        Err(error) if is_not_listening(&error) => break,
                        Err(_) => time::sleep(POLL_INTERVAL).await,
                    }
                }
                Exit {
                    status: None,
                    log_tail: log.tail(),
                }
            }
        }
    }

    /// Sends SIGTERM, then SIGKILL after `timeout`.
    pub(super) async fn terminate(mut self, timeout: Duration) {
        let Some(pid) = self.pid() else { return };
        send(pid, Signal::SIGTERM);
        if time::timeout(timeout, self.wait_for_exit()).await.is_ok() {
            tracing::info!(%pid, "stopped the embedded server");
            return;
        }
        tracing::warn!(%pid, "the embedded server did not stop in time, killing it");
        send(pid, Signal::SIGKILL);
        if time::timeout(SIGKILL_TIMEOUT, self.wait_for_exit())
            .await
            .is_err()
        {
            tracing::error!(%pid, "the embedded server could not be killed");
        }
    }

    /// `None` once the child has been reaped.
    fn pid(&self) -> Option<Pid> {
        match self {
            Self::Started { child, .. } => child
                .id()
                .map(|id| Pid::from_raw(id.try_into().expect("a process ID fits in i32"))),
            Self::Adopted { pid, .. } => Some(*pid),
        }
    }
}

/// The part of the log file written by one process.
#[derive(Debug)]
pub(super) struct LogSegment {
    path: PathBuf,
    start: u64,
}

impl LogSegment {
    /// Opens the log for a new process. Rotates a large log so that a crash loop cannot fill the
    /// disk.
    fn begin(path: &Path) -> io::Result<(File, Self)> {
        if fs::metadata(path).is_ok_and(|log| log.len() > MAX_LOG_BYTES) {
            fs::rename(path, path.with_extension("log.old"))?;
        }
        let file = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(path)?;
        Ok((file, Self::at_end(path)))
    }

    fn at_end(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            start: fs::metadata(path).map_or(0, |log| log.len()),
        }
    }

    fn tail(&self) -> String {
        let read = || -> io::Result<Vec<u8>> {
            let mut text = Vec::new();
            let mut log = File::open(&self.path)?;
            let end = log.metadata()?.len();
            log.seek(SeekFrom::Start(
                self.start.max(end.saturating_sub(LOG_TAIL)),
            ))?;
            log.take(LOG_TAIL).read_to_end(&mut text)?;
            Ok(text)
        };
        match read() {
            Ok(text) => last_lines(&String::from_utf8_lossy(&text)),
            Err(error) => format!("(cannot be read: {error})"),
        }
    }
}

fn last_lines(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
}

/// The peer's process ID, or `None` if it is in another PID namespace and cannot be managed.
fn peer(connection: &UnixStream) -> Option<Pid> {
    let pid = connection.peer_cred().ok()?.pid()?;
    (pid > 0).then_some(Pid::from_raw(pid))
}

async fn closed(connection: &UnixStream) {
    while connection.readable().await.is_ok() {
        match connection.try_read(&mut [0; 64]) {
            Ok(0) => return,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => return,
        }
    }
}

fn is_not_listening(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
    )
}

fn send(pid: Pid, signal: Signal) {
    // The process may have exited already; callers check that next.
    if let Err(error) = kill(pid, signal) {
        tracing::debug!(%pid, %signal, %error, "cannot signal the embedded server");
    }
}
