//! Chooses the server's `maxmemory`, and reports when the kernel kills it for lack of memory.

use std::fs::File;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::ExitStatus;

use bytesize::ByteSize;
use nix::sys::signal::Signal;

/// Marks a data directory that gets the derived limit. Without it, the data may be from a release
/// that had no limit, and one would refuse requests that used to succeed.
const MARKER_FILE: &str = "limit-memory";

/// What the server may use of its container's memory.
#[derive(Clone, Copy, Debug)]
pub struct MemorySettings {
    /// The operator's limit in bytes, which applies to any directory. Zero means unlimited.
    pub configured: Option<u64>,
    /// The limit that fits the container, if that has one.
    pub derived: Option<u64>,
    /// Reads how many of the container's processes the kernel has killed for lack of memory.
    pub oom_kills: fn() -> u64,
}

impl MemorySettings {
    /// The `maxmemory` for the data in `dir`, or `None` to leave it unset.
    pub(super) fn limit_for(&self, dir: &Path) -> Option<u64> {
        if self.configured.is_some() {
            return self.configured;
        }
        let derived = self.derived?;
        let size = ByteSize(derived);
        if dir.join(MARKER_FILE).exists() {
            tracing::info!(
                "the embedded store is limited to {size} to fit the container; \
                 --embedded-max-memory overrides this"
            );
            return Some(derived);
        }
        tracing::warn!(
            "the embedded store has no memory limit, because its data is from an earlier version \
             or a backup, so it can be OOM-killed; set --embedded-max-memory ({size} fits this \
             container, and 0 means unlimited)"
        );
        None
    }
}

/// Records that `dir` has never held data.
pub(super) fn mark_as_new(dir: &Path) -> io::Result<()> {
    File::create(dir.join(MARKER_FILE))?;
    File::open(dir)?.sync_all()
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
    fn only_a_new_directory_gets_the_derived_limit() {
        let (new, old) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        mark_as_new(new.path()).unwrap();
        for (configured, derived, expected) in [
            (None, None, [None, None]),
            (None, Some(5), [Some(5), None]),
            (Some(9), Some(5), [Some(9), Some(9)]),
            (Some(0), Some(5), [Some(0), Some(0)]),
        ] {
            let settings = MemorySettings {
                configured,
                derived,
                oom_kills: || 0,
            };
            let limits = [&new, &old].map(|dir| settings.limit_for(dir.path()));
            assert_eq!(limits, expected, "{settings:?}");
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
