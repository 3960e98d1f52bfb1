//! Chooses the server's `maxmemory`, and reports when the kernel kills it for lack of memory.

use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::ExitStatus;
use std::{fs, io};

use bytesize::ByteSize;
use nix::sys::signal::Signal;

use super::data_dir::{read_number, write_durably};

/// The last limit that applied to the data, if any. Without it, each restart of a full store
/// would add headroom again.
const LIMIT_FILE: &str = "maxmemory";
/// Existing data may grow by this fraction.
const HEADROOM_DIVISOR: u64 = 4;

/// What the server may use of its container's memory.
#[derive(Clone, Copy, Debug)]
pub struct MemorySettings {
    /// The operator's limit in bytes, which applies whatever the size of the data. Zero means unlimited.
    pub configured: Option<u64>,
    /// The limit that fits the container, if that has one.
    pub derived: Option<u64>,
    /// Reads how many of the container's processes the kernel has killed for lack of memory.
    pub oom_kills: fn() -> u64,
}

impl MemorySettings {
    /// The `maxmemory` until the size of the data is known. Zero means unlimited.
    pub(super) fn initial_limit(&self) -> u64 {
        self.configured.or(self.derived).unwrap_or(0)
    }

    /// Chooses and saves the `maxmemory` for a server that uses `used` bytes after loading `dir`.
    pub(super) fn limit_for(&self, dir: &Path, used: u64) -> u64 {
        let file = dir.join(LIMIT_FILE);
        let (mut limit, previous) = (self.initial_limit(), read_number(&file));
        if let (None, Some(derived)) = (self.configured, self.derived) {
            let needed = used + used / HEADROOM_DIVISOR;
            limit = derived.max(needed.min(previous.unwrap_or(u64::MAX)));
            let (size, fitting) = (ByteSize(limit), ByteSize(derived));
            if limit > derived {
                tracing::warn!(
                    "the embedded store is limited to {size} because of its existing data, but \
                     only {fitting} fits the container, so it can be OOM-killed; raise the \
                     container's memory limit, or set --embedded-max-memory"
                );
            } else {
                tracing::info!(
                    "the embedded store is limited to {size} to fit the container; \
                     --embedded-max-memory overrides this"
                );
            }
        }
        let saved = match limit {
            0 => forget_limit(dir),
            _ if previous == Some(limit) => Ok(()),
            _ => write_durably(&file, &limit.to_string()),
        };
        if let Err(error) = saved {
            tracing::warn!(%error, "cannot save the embedded store's memory limit");
        }
        limit
    }
}

/// Call it when `dir` gets data to which its last limit did not apply.
pub(super) fn forget_limit(dir: &Path) -> io::Result<()> {
    match fs::remove_file(dir.join(LIMIT_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Tells an out-of-memory (OOM) kill from another SIGKILL, by the container's count of them.
#[derive(Debug)]
pub(super) struct OomWatch {
    read_kills: fn() -> u64,
    kills: u64,
}

impl OomWatch {
    pub(super) fn new(settings: &MemorySettings) -> Self {
        Self {
            read_kills: settings.oom_kills,
            kills: (settings.oom_kills)(),
        }
    }

    /// Call it after each exit of the server. An adopted server has no `status`.
    pub(super) fn report(&mut self, status: Option<ExitStatus>) {
        if self.is_oom_kill(status) {
            tracing::error!(
                "embedded server was OOM-killed: the kernel ran out of memory for it; raise the \
                 container's memory limit, and keep --embedded-max-memory well below it"
            );
        }
    }

    fn is_oom_kill(&mut self, status: Option<ExitStatus>) -> bool {
        let before = std::mem::replace(&mut self.kills, (self.read_kills)());
        self.kills > before && status.is_none_or(|it| it.signal() == Some(Signal::SIGKILL as i32))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_limit_covers_the_data_without_growing() {
        let dir = tempfile::tempdir().unwrap();
        for (start, configured, derived, used, expected) in [
            ("older data", None, Some(50), 80, 100),
            ("full", None, Some(50), 120, 100),
            ("some has expired", None, Some(50), 60, 75),
            ("most has expired", None, Some(50), 8, 50),
            ("smaller container", None, Some(20), 32, 40),
            ("configured", Some(9), Some(20), 32, 9),
            ("no container", None, None, 32, 0),
            ("grown without a limit", None, Some(20), 400, 500),
            ("unlimited", Some(0), Some(20), 400, 0),
        ] {
            let settings = MemorySettings {
                configured,
                derived,
                oom_kills: || 0,
            };
            assert_eq!(settings.limit_for(dir.path(), used), expected, "{start}");
        }
    }

    #[test]
    fn an_oom_kill_is_a_sigkill_that_the_kernel_counted() {
        let signal = |signal| Some(ExitStatus::from_raw(signal as i32));
        for (kills, status, expected) in [
            (0, signal(Signal::SIGKILL), true),
            (0, None, true),
            (0, signal(Signal::SIGSEGV), false),
            (1, signal(Signal::SIGKILL), false),
        ] {
            let read_kills = || 1;
            let mut watch = OomWatch { read_kills, kills };
            assert_eq!(watch.is_oom_kill(status), expected, "{kills} {status:?}");
            assert!(!watch.is_oom_kill(status), "a kill counts once");
        }
    }
}
