//! The data directory: lock files and socket path.
//!
//! Both locks use `flock`, so the kernel releases them however the holder exits:
//!
//! - `claimlock.lock` excludes a second Claimlock instance. It is close-on-exec, so the Redis
//!   server does not inherit it.
//! - `server.lock` is held by the Redis server as its standard input. It is the only reliable sign
//!   that a server is running: sockets can be deleted and process IDs reused.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process;

use nix::unistd::Pid;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use super::{EmbeddedError, permissions};

const INSTANCE_LOCK: &str = "claimlock.lock";
const SERVER_LOCK: &str = "server.lock";
const SOCKET: &str = "redis.sock";

/// The smallest platform limit is 104 bytes including the NUL, and Redis silently truncates one
/// byte earlier.
const MAX_SOCKET_PATH: usize = 100;

const PATH_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// A data directory, exclusively locked until dropped.
#[derive(Debug)]
pub(super) struct DataDir {
    path: PathBuf,
    socket: Socket,
    _lock: InstanceLock,
}

/// The paths that Redis and Claimlock use for the same socket.
#[derive(Debug)]
pub(super) struct Socket {
    to_listen: PathBuf,
    to_connect: PathBuf,
    /// Keeps open the file descriptor that `to_connect` refers to.
    _dir: Option<File>,
}

/// Unlocks explicitly on drop. Closing is not enough, because a concurrently forked child holds a
/// copy of the descriptor until it calls exec.
#[derive(Debug)]
struct InstanceLock(File);

impl Drop for InstanceLock {
    fn drop(&mut self) {
        // On failure, the kernel releases the lock at process exit.
        let _ = self.0.unlock();
    }
}

impl DataDir {
    pub(super) fn open(path: &Path) -> Result<Self, EmbeddedError> {
        let failed = failed_at(path);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(&failed)?;
        // Redis reports its directory with symbolic links resolved.
        let path = fs::canonicalize(path).map_err(&failed)?;
        permissions::protect(&path);
        if permissions::is_exposed(&path) {
            tracing::warn!(folder = %path.display(), "other users can read the data directory");
        }
        let lock = lock_for_instance(&path)?;
        let socket = Socket::in_dir(&path)?;
        Ok(Self {
            path,
            socket,
            _lock: lock,
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn socket_to_listen(&self) -> &Path {
        &self.socket.to_listen
    }

    pub(super) fn socket_to_connect(&self) -> &Path {
        self.socket.to_connect()
    }

    pub(super) fn socket_url(&self) -> String {
        self.socket.url()
    }

    /// Acquires the lock for a new server. Returns `None` if it is held.
    pub(super) fn lock_for_server(&self) -> Result<Option<File>, EmbeddedError> {
        let path = self.path.join(SERVER_LOCK);
        try_lock(&path)
            .map(|(_, lock)| lock)
            .map_err(failed_at(&path))
    }

    /// The process ID of the server holding the lock, if it can be verified.
    ///
    /// The recorded ID is not enough: the server may have died and its ID been reused while an AOF
    /// rewrite child still holds the lock.
    pub(super) fn lock_holder(&self) -> Option<Pid> {
        let path = self.path.join(SERVER_LOCK);
        let pid = read_pid(&mut File::open(&path).ok()?)?;
        let standard_input = fs::read_link(format!("/proc/{pid}/fd/0")).ok()?;
        (standard_input == path).then_some(Pid::from_raw(pid))
    }
}

impl Socket {
    pub(super) fn to_connect(&self) -> &Path {
        &self.to_connect
    }

    pub(super) fn url(&self) -> String {
        let path = percent_encode(self.to_connect.as_os_str().as_bytes(), PATH_ENCODE_SET);
        format!("unix://{path}")
    }

    pub(super) fn in_dir(dir: &Path) -> Result<Self, EmbeddedError> {
        let path = dir.join(SOCKET);
        if path.as_os_str().len() <= MAX_SOCKET_PATH {
            return Ok(Self {
                to_listen: path.clone(),
                to_connect: path,
                _dir: None,
            });
        }
        // Keep the socket in the data directory so that later runs find it. Redis uses a path
        // relative to its working directory, and we connect through a descriptor of that directory.
        let opened = File::open(dir).map_err(failed_at(dir))?;
        let shortcut = PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd()));
        if !shortcut.exists() {
            return Err(EmbeddedError::PathTooLong {
                path: dir.to_owned(),
            });
        }
        Ok(Self {
            to_listen: PathBuf::from(SOCKET),
            to_connect: shortcut.join(SOCKET),
            _dir: Some(opened),
        })
    }
}

fn lock_for_instance(dir: &Path) -> Result<InstanceLock, EmbeddedError> {
    let path = dir.join(INSTANCE_LOCK);
    let failed = failed_at(&path);
    let (mut file, lock) = try_lock(&path).map_err(&failed)?;
    let Some(lock) = lock else {
        return Err(EmbeddedError::FolderInUse {
            path: dir.to_owned(),
            pid: read_pid(&mut file),
        });
    };
    let mut lock = InstanceLock(lock);
    write_pid(&mut lock.0, process::id()).map_err(&failed)?;
    Ok(lock)
}

/// Opens the file and tries to lock it. The second handle is present if that succeeded.
fn try_lock(path: &Path) -> io::Result<(File, Option<File>)> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    let lock = match file.try_lock() {
        Ok(()) => Some(file.try_clone()?),
        Err(TryLockError::WouldBlock) => None,
        Err(TryLockError::Error(error)) => return Err(error),
    };
    Ok((file, lock))
}

/// Records the holder's process ID in a lock file.
pub(super) fn write_pid(file: &mut File, pid: u32) -> io::Result<()> {
    file.set_len(0)?;
    file.seek(SeekFrom::Start(0))?;
    writeln!(file, "{pid}")
}

fn read_pid(file: &mut File) -> Option<i32> {
    let mut text = String::new();
    file.read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

/// Replaces a small file atomically and durably.
pub(super) fn write_durably(path: &Path, text: &str) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = File::create(&temporary)?;
    writeln!(file, "{text}")?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    File::open(path.with_file_name("."))?.sync_all()
}

pub(super) fn read_number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

pub(super) fn failed_at(path: &Path) -> impl Fn(io::Error) -> EmbeddedError {
    move |source| EmbeddedError::Folder {
        path: path.to_owned(),
        source,
    }
}
