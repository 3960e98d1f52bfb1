//! Read-only inspection of the embedded server and its data directory, for `claimlock doctor`.

use super::data_dir::{Socket, failed_at};
use super::server::find_program;
use super::{EmbeddedError, permissions};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};
use tokio::net::UnixStream;
use tokio::process::Command;

use nix::unistd::{AccessFlags, access};

/// The status of the embedded server.
#[derive(Debug)]
pub(crate) enum ServerStatus {
    /// A server is running. Its URL may become invalid when this value is dropped.
    Running(Running),
    /// No server is running.
    NotRunning {
        /// The server executable, if found.
        program: Option<Program>,
        /// Whether the data directory is usable.
        folder: DataDirStatus,
    },
}

/// A running server.
#[derive(Debug)]
pub(crate) struct Running {
    socket: Socket,
}

impl Running {
    /// The server's `unix://` URL.
    pub(crate) fn url(&self) -> String {
        self.socket.url()
    }
}

/// A server executable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Program {
    /// The path of the executable.
    pub path: PathBuf,
    /// The product (`redis` or `valkey`) and version, or why `--version` failed.
    pub version: Result<(String, String), String>,
}

/// The status of a data directory with no running server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataDirStatus {
    /// Usable, and accessible only to its owner and group.
    Usable,
    /// Usable, but accessible to other users.
    OpenToOthers,
    /// Missing, but can be created.
    CanBeMade,
    /// Missing, and cannot be created.
    CannotBeMade,
    /// Not writable by the current user.
    NotWritable,
    /// The path is not a directory.
    NoFolder,
}

/// Checks for a server running in `data_dir`, or else for an executable in `search_path` (in `PATH`
/// format). `timeout` applies to each step.
///
/// # Errors
///
/// Fails if the socket path cannot be resolved on this system.
pub(crate) async fn inspect(
    data_dir: &Path,
    search_path: &OsStr,
    timeout: Duration,
) -> Result<ServerStatus, EmbeddedError> {
    if data_dir.is_dir() {
        let dir = fs::canonicalize(data_dir).map_err(failed_at(data_dir))?;
        let socket = Socket::in_dir(&dir)?;
        let connecting = UnixStream::connect(socket.to_connect());
        // A timeout means that a server exists but is not accepting connections.
        let exists = match tokio::time::timeout(timeout, connecting).await {
            Ok(Ok(_)) | Err(_) => true,
            Ok(Err(error)) => !matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
            ),
        };
        if exists {
            return Ok(ServerStatus::Running(Running { socket }));
        }
    }
    let program = match find_program(search_path, data_dir) {
        Some(path) => Some(Program {
            version: version(&path, timeout).await,
            path,
        }),
        None => None,
    };
    let folder = inspect_data_dir(data_dir);
    Ok(ServerStatus::NotRunning { program, folder })
}

fn inspect_data_dir(path: &Path) -> DataDirStatus {
    let may_write = |path: &Path| access(path, AccessFlags::W_OK | AccessFlags::X_OK).is_ok();
    match fs::metadata(path) {
        Ok(found) if !found.is_dir() => DataDirStatus::NoFolder,
        Ok(_) if !may_write(path) => DataDirStatus::NotWritable,
        Ok(_) if permissions::is_exposed(path) => DataDirStatus::OpenToOthers,
        Ok(_) => DataDirStatus::Usable,
        Err(_) => {
            let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
            let nearest = path.ancestors().find(|dir| dir.exists());
            if nearest.is_some_and(|dir| dir.is_dir() && may_write(dir)) {
                DataDirStatus::CanBeMade
            } else {
                DataDirStatus::CannotBeMade
            }
        }
    }
}

/// Runs `--version`, which prints `Redis server v=7.0.15 sha=…`.
async fn version(program: &Path, timeout: Duration) -> Result<(String, String), String> {
    let mut command = Command::new(program);
    command.arg("--version").kill_on_drop(true);
    let output = match tokio::time::timeout(timeout, command.output()).await {
        Ok(Ok(output)) => String::from_utf8_lossy(&output.stdout).into_owned(),
        Ok(Err(error)) => return Err(error.to_string()),
        Err(_) => return Err("--version timed out".to_owned()),
    };
    parse_version(&output).ok_or_else(|| {
        let first = output.lines().next().unwrap_or_default();
        format!("unexpected --version output: {first:?}")
    })
}

fn parse_version(output: &str) -> Option<(String, String)> {
    let product = output.split_whitespace().next()?.to_lowercase();
    let version = output
        .split_whitespace()
        .find_map(|word| word.strip_prefix("v="))?;
    Some((product, version.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_servers_say_their_version() {
        let output =
            "Redis server v=7.0.15 sha=00000000:0 malloc=jemalloc-5.3.0 bits=64 build=ae4d7";
        let redis = ("redis".to_owned(), "7.0.15".to_owned());
        assert_eq!(parse_version(output), Some(redis));
        let output = "Valkey server v=8.1.1 sha=00000000:0 malloc=jemalloc-5.3.0 bits=64 build=1";
        let valkey = ("valkey".to_owned(), "8.1.1".to_owned());
        assert_eq!(parse_version(output), Some(valkey));
        assert_eq!(parse_version("command not found"), None);
    }
}
