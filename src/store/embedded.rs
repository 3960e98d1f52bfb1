//! The embedded store: a supervised Redis or Valkey process, used when no Redis URL is configured.
//!
//! If Claimlock is killed, the process keeps running to preserve its data, and the next startup
//! adopts it. A new one is spawned only if the lock file that the process holds throughout its life
//! is free (see `data_dir`).

mod aof;
mod data_dir;
pub(crate) mod inspect;
mod loss;
mod memory;
mod permissions;
mod restore;
mod server;

use std::ffi::OsString;
use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time;

use data_dir::{DataDir, failed_at};
pub(crate) use loss::Loss;
pub use memory::MemorySettings;
use memory::OomWatch;
pub(crate) use permissions::restrict_umask;
use server::{Launcher, Process};

/// How long `start` waits for readiness. A broken server exits within milliseconds. One with a
/// large dataset may load for longer, and the pool waits for it.
const STARTUP_WAIT: Duration = Duration::from_secs(2);
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Uptime after which the restart backoff is reset.
const STABLE_UPTIME: Duration = Duration::from_secs(10);

/// Settings of the embedded server.
#[derive(Debug, Clone)]
pub struct EmbeddedSettings {
    /// Directory for the append-only file, socket and log. Created with mode 0700 if absent.
    pub data_dir: PathBuf,
    /// Fsync before every response instead of once a second. Otherwise a host crash loses the last
    /// second or two of writes. So does a server crash during a slow fsync, because the server
    /// keeps acknowledging writes that it has only buffered.
    pub fsync_always: bool,
    /// Where to find the server's executable, in the syntax of `PATH`.
    pub search_path: OsString,
    /// The memory that the server may use.
    pub memory: MemorySettings,
}

/// Why the embedded server could not be started.
#[derive(Debug, thiserror::Error)]
pub enum EmbeddedError {
    /// Neither `valkey-server` nor `redis-server` was found.
    #[error(
        "neither valkey-server nor redis-server is on PATH: install one with \
         `apt-get install redis-server` (macOS: `brew install redis`, Fedora: `dnf install valkey`), \
         or connect to a running server with --redis-url"
    )]
    NoServerProgram,
    /// The data directory or a file in it cannot be created, read or written, or the data is in a
    /// format that the server does not support.
    #[error("cannot use data directory {}: {source}", path.display())]
    Folder {
        /// The directory or file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another instance has locked the data directory.
    #[error(
        "data directory {} is in use by another claimlock{}; stop it or set a different --data-dir",
        path.display(),
        pid_suffix(*pid)
    )]
    FolderInUse {
        /// The data directory.
        path: PathBuf,
        /// The other instance's process ID, if recorded.
        pid: Option<i32>,
    },
    /// The socket path is too long, and `/proc/self/fd` is not available to shorten it.
    #[error(
        "data directory path {} is too long for a Unix socket; set a shorter --data-dir",
        path.display()
    )]
    PathTooLong {
        /// The data directory.
        path: PathBuf,
    },
    /// An unrelated server is listening on the data directory's socket.
    #[error("socket {} belongs to a server with a different data directory", path.display())]
    ForeignServer {
        /// The socket.
        path: PathBuf,
    },
    /// A server from a previous run is unresponsive and could not be stopped.
    #[error(
        "embedded server from a previous run in {} is not responding; stop it{} and try again",
        path.display(),
        pid_suffix(*pid)
    )]
    Unreachable {
        /// The data directory.
        path: PathBuf,
        /// The server's process ID, if known.
        pid: Option<i32>,
    },
    /// The server executable could not be run.
    #[error("cannot run {}: {source}", program.display())]
    Spawn {
        /// The executable.
        program: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The server exited during startup.
    #[error(
        "embedded server exited during startup{}; last lines of {}:\n{log_tail}",
        status_suffix(*status),
        log.display()
    )]
    Ended {
        /// The exit status, if known.
        status: Option<ExitStatus>,
        /// The server's log.
        log: PathBuf,
        /// The last lines of the log that this server wrote.
        log_tail: String,
    },
}

fn pid_suffix(pid: Option<i32>) -> String {
    pid.map(|pid| format!(" (process {pid})"))
        .unwrap_or_default()
}

fn status_suffix(status: Option<ExitStatus>) -> String {
    status
        .map(|status| format!(" ({status})"))
        .unwrap_or_default()
}

/// A running server and its supervisor task.
///
/// Dropping it without [`Embedded::stop`] leaves the server running for the next startup to adopt.
#[derive(Debug)]
pub struct Embedded {
    url: String,
    socket: PathBuf,
    loss: Option<Loss>,
    stop: oneshot::Sender<Duration>,
    supervisor: JoinHandle<()>,
}

impl Embedded {
    /// Starts a server or adopts the one running in the data directory, and restarts it
    /// whenever it exits.
    ///
    /// Returns once the server is ready, or after two seconds if it is still loading. If it exits
    /// before then, the error includes the end of its log.
    pub async fn start(settings: EmbeddedSettings) -> Result<Self, EmbeddedError> {
        let program = server::find_program(&settings.search_path, &settings.data_dir)
            .ok_or(EmbeddedError::NoServerProgram)?;
        let dir = DataDir::open(&settings.data_dir)?;
        let mut has_lost_data = false;
        if let Some(lock) = dir.lock_for_server()? {
            let path = dir.path();
            has_lost_data = loss::has_occurred(path);
            let mut prepared = restore::prepare(path);
            if has_lost_data {
                prepared = prepared.and_then(|()| loss::save(path).and(memory::forget_limit(path)));
            }
            lock.unlock().and(prepared).map_err(failed_at(path))?;
        }
        let loss = loss::latest(dir.path(), has_lost_data).map_err(failed_at(dir.path()))?;
        let url = dir.socket_url();
        let socket = dir.socket_to_connect().to_owned();
        let launcher = Launcher::new(program, dir, &settings);
        let mut oom = OomWatch::new(&settings.memory);

        let mut process = launcher.start_or_adopt().await?;
        let is_spawned = process.is_spawned();
        let is_ready = tokio::select! {
            exit = process.wait_for_exit() => {
                oom.report(exit.status);
                return Err(launcher.startup_error(exit));
            }
            ready = time::timeout(STARTUP_WAIT, launcher.wait_ready(is_spawned)) => ready.is_ok(),
        };
        if !is_ready {
            tracing::warn!("embedded server is not ready yet; it may still be loading data");
        }
        let (stop, stopped) = oneshot::channel();
        let supervisor = tokio::spawn(supervise(launcher, process, is_ready, oom, stopped));
        Ok(Self {
            url,
            socket,
            loss,
            stop,
            supervisor,
        })
    }

    /// The server's `unix://` URL.
    pub fn redis_url(&self) -> String {
        self.url.clone()
    }

    /// The last time that a start found the data missing or restored from a backup.
    pub(crate) fn loss(&self) -> Option<&Loss> {
        self.loss.as_ref()
    }

    /// The socket path. May be valid only within this process.
    pub fn socket_path(&self) -> &Path {
        &self.socket
    }

    /// Shuts the server down gracefully so that it syncs its data, and kills it after `timeout`.
    ///
    /// Killing it during a slow fsync can lose acknowledged writes; see
    /// [`EmbeddedSettings::fsync_always`].
    pub async fn stop(self, timeout: Duration) {
        // If the supervisor has already exited, joining it reports why.
        let _ = self.stop.send(timeout);
        if let Err(error) = self.supervisor.await {
            tracing::error!(%error, "embedded server supervisor failed");
        }
    }
}

async fn shut_down(launcher: &Launcher, process: Process, timeout: Duration) {
    let deadline = Instant::now() + timeout;
    if launcher.wait_for_aof_flush(timeout / 2).await {
        process
            .terminate(deadline.saturating_duration_since(Instant::now()))
            .await;
        loss::advance_generation(launcher.dir(), false);
    } else {
        tracing::error!(
            "embedded server cannot persist acknowledged writes because the disk is full; \
             it is left running, so free disk space and restart claimlock"
        );
    }
}

/// Restarts the server until `stop` fires. Dropping the sender leaves the server running.
async fn supervise(
    launcher: Launcher,
    mut process: Process,
    mut is_ready: bool,
    mut oom: OomWatch,
    mut stop: oneshot::Receiver<Duration>,
) {
    let mut backoff = INITIAL_BACKOFF;
    loop {
        let since = Instant::now();
        // The server may still be loading, or may replace an adopted one.
        let is_spawned = process.is_spawned();
        let finish_startup = async {
            if !std::mem::take(&mut is_ready) {
                launcher.wait_ready(is_spawned).await;
            }
            pending().await
        };
        let exit = tokio::select! {
            exit = finish_startup => exit,
            exit = process.wait_for_exit() => exit,
            timeout = &mut stop => {
                if let Ok(timeout) = timeout {
                    shut_down(&launcher, process, timeout).await;
                }
                return;
            }
        };
        if since.elapsed() > STABLE_UPTIME {
            backoff = INITIAL_BACKOFF;
        }
        oom.report(exit.status);
        tracing::error!(
            status = exit.status.map(tracing::field::display),
            log_tail = exit.log_tail,
            "embedded server exited; restarting"
        );
        process = loop {
            tokio::select! {
                () = time::sleep(backoff) => {}
                _ = &mut stop => return,
            }
            backoff = (backoff * 2).min(MAX_BACKOFF);
            // Cancel-safe: `start_or_adopt` does not await after spawning, so it cannot leak a
            // process.
            tokio::select! {
                started = launcher.start_or_adopt() => match started {
                    Ok(process) => break process,
                    Err(error) => tracing::error!(%error, "cannot start the embedded server"),
                },
                _ = &mut stop => return,
            }
        };
    }
}
