//! Finds and signals the processes of a job.
//!
//! On Linux the calling process adopts orphans, so every process of the job stays its descendant in `/proc`, even after
//! `setsid` or a double fork. Without `/proc`, only the command or its process group can be reached.

use std::collections::HashSet;
use std::fs;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpgid, getpid};
use rustix::process::{WaitId, WaitIdOptions, WaitOptions, wait, waitid};
use tokio::signal::unix::{SignalKind, signal};

/// How often a job is checked while it is being terminated.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The process name of a supervisor. It lacks the program's name so that it survives `pkill -9 claimlock`.
pub(super) const SUPERVISOR: &str = "job-supervisor";

/// The descendants of this process.
pub(super) struct Tree {
    /// Children that this process had before the job, as after `sidecar & exec claimlock …`.
    unrelated: Vec<Pid>,
    /// The argument to `kill` for the command: its process ID, negated if it leads a process group.
    command: Option<Pid>,
    /// Processes that have been sent SIGTERM. Many treat a second one as a request to skip their cleanup.
    terminated: HashSet<Pid>,
}

impl Tree {
    /// Call before the job starts.
    pub(super) fn adopt_orphans() -> Self {
        #[cfg(target_os = "linux")]
        let _ = nix::sys::prctl::set_child_subreaper(true);
        let mut tree = Self {
            unrelated: Vec::new(),
            command: None,
            terminated: HashSet::new(),
        };
        if has_children() {
            tree.unrelated = tree.members(|_| true);
        }
        tree
    }

    pub(super) fn set_command(&mut self, pid: i32, leads_group: bool) {
        self.command = Some(Pid::from_raw(if leads_group { -pid } else { pid }));
    }

    /// Whether this is a running process outside the job.
    pub(super) fn excludes(&self, pid: Pid) -> bool {
        !self.members(|_| true).contains(&pid)
            && Process::read(pid).is_some_and(|process| !process.exited)
    }

    /// Whether the command is in the same process group as `other`.
    pub(super) fn shares_group(&self, other: Pid) -> bool {
        getpgid(self.command) == getpgid(Some(other))
    }

    pub(super) fn is_empty(&self) -> bool {
        // A scan can miss a process that forks and exits; the kernel's list of children cannot.
        !has_children() && self.members(|_| true).is_empty()
    }

    /// Signals the command or its process group, as a shell would.
    pub(super) fn forward(&mut self, signal: Signal) {
        let Some(command) = self.command else { return };
        if signal == Signal::SIGTERM {
            let mut receivers = self.members(|_| true);
            receivers.retain(|&pid| {
                pid == command
                    || Process::read(pid).is_some_and(|process| -process.group == command.as_raw())
            });
            self.terminated.extend(receivers);
        }
        let _ = kill(command, signal);
    }

    pub(super) fn terminate(&mut self) {
        // A nested wrapper forwards the signal to its own job.
        for pid in self.members(|process| process.name != SUPERVISOR) {
            if self.terminated.insert(pid) {
                let _ = kill(pid, Signal::SIGTERM);
            }
            // A stopped process would not handle it.
            let _ = kill(pid, Signal::SIGCONT);
        }
    }

    /// Returns whether any process was still running.
    pub(super) fn kill(&self) -> bool {
        self.broadcast(Signal::SIGKILL)
    }

    pub(super) fn pause(&self) {
        self.broadcast(Signal::SIGSTOP);
    }

    pub(super) fn resume(&self) {
        // Children first, so that no parent sees a stopped child. A nested supervisor checks its own lease and resumes its job.
        for pid in self
            .members(|process| process.name != SUPERVISOR)
            .into_iter()
            .rev()
        {
            let _ = kill(pid, Signal::SIGCONT);
        }
    }

    /// Scans again until no new process appears, because the job can fork during a scan.
    fn broadcast(&self, signal: Signal) -> bool {
        let mut seen = HashSet::new();
        loop {
            let members = self.members(|_| true).into_iter();
            let signalled = members.filter(|&pid| seen.insert(pid) && kill(pid, signal).is_ok());
            if signalled.count() == 0 {
                return !seen.is_empty();
            }
        }
    }

    /// The live processes, parents first, without the descendants of those that `descend` rejects.
    fn members(&self, descend: impl Fn(&Process) -> bool) -> Vec<Pid> {
        let Some(mut rest) = Process::all() else {
            return Vec::from_iter(self.command.filter(|&pid| kill(pid, None).is_ok()));
        };
        rest.retain(|process| !self.unrelated.contains(&process.pid));
        let (mut members, mut parents) = (Vec::new(), vec![getpid()]);
        while let Some(parent) = parents.pop() {
            for child in rest.extract_if(.., |process| process.parent == parent) {
                parents.extend(descend(&child).then_some(child.pid));
                members.extend((!child.exited).then_some(child.pid));
            }
        }
        members
    }
}

/// Reaps every child of this process from now on. As PID 1 it inherits all orphans in its container.
pub(crate) fn reap_children() -> std::io::Result<()> {
    let mut children = signal(SignalKind::child())?;
    tokio::spawn(async move {
        loop {
            while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
            children.recv().await;
        }
    });
    Ok(())
}

fn has_children() -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    waitid(WaitId::All, options).is_ok()
}

pub(super) fn is_suspended(pid: Pid) -> bool {
    Process::read(pid).is_some_and(|process| process.stopped)
}

/// Fields of `/proc/PID/stat`.
struct Process {
    pid: Pid,
    name: String,
    parent: Pid,
    group: i32,
    stopped: bool,
    exited: bool,
}

impl Process {
    fn all() -> Option<Vec<Self>> {
        // The /proc of another PID namespace numbers processes differently.
        if fs::read_link("/proc/self").ok()?.to_str()? != getpid().to_string() {
            return None;
        }
        let entries = fs::read_dir("/proc").ok()?;
        let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        Some(pids.map(Pid::from_raw).filter_map(Self::read).collect())
    }

    fn read(pid: Pid) -> Option<Self> {
        let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
        // The name can contain any bytes, including spaces and parentheses.
        let stat = String::from_utf8_lossy(&stat);
        let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
        let fields: Vec<_> = fields.split(' ').collect();
        let (state, threads) = (*fields.first()?, *fields.get(17)?);
        Some(Self {
            pid,
            name: name.to_owned(),
            parent: Pid::from_raw(fields[1].parse().ok()?),
            group: fields[2].parse().ok()?,
            stopped: state == "T",
            // A process whose main thread has exited also shows as a zombie.
            exited: state == "Z" && threads == "1",
        })
    }
}
