//! Runs PostgreSQL's programs.

use nix::unistd::{Pid, User, geteuid};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Stops the server and removes its directory when standard input closes, which also happens if this process is killed.
/// If it reads a process id instead, it waits for that process to exit.
const WATCHDOG: &str = r#"
trap '' INT TERM HUP
read -r owner && tail --pid="$owner" -f /dev/null
"$1"pg_ctl stop -D "$2/data" -m immediate -t 10 >/dev/null 2>&1 ||
    kill -KILL "$(head -n 1 "$2/data/postmaster.pid" 2>/dev/null)" 2>/dev/null
rm -rf "$2"
"#;

/// Runs a command that must succeed, and returns its output.
pub fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A program of the newest installed PostgreSQL version.
pub fn program(name: &str) -> Command {
    unprivileged(binaries().join(name))
}

/// Runs a program as `postgres` if the tests run as root.
pub fn unprivileged(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    if let Some(user) = other_user() {
        command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
        // That user may not be able to enter the working directory.
        command.current_dir("/");
    }
    command
}

pub(super) fn watchdog(directory: &Path) -> Child {
    let mut command = Command::new("sh");
    let mut binaries = binaries().into_os_string();
    binaries.push("/");
    command
        .args(["-c", WATCHDOG, "watchdog"])
        .arg(binaries)
        .arg(directory)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0);
    if let Some(user) = other_user() {
        command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
    }
    command.spawn().unwrap()
}

/// Debian installs them per version, outside PATH.
fn binaries() -> PathBuf {
    let by_version = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let newest = by_version.flatten().filter_map(|entry| {
        let version: u32 = entry.file_name().to_str()?.parse().ok()?;
        let directory = entry.path().join("bin");
        directory
            .join("postgres")
            .exists()
            .then_some((version, directory))
    });
    let newest = newest.max().map(|(_, directory)| directory);
    newest.unwrap_or_else(|| {
        let path = Command::new("sh")
            .args(["-c", "command -v initdb"])
            .output()
            .unwrap();
        let path = String::from_utf8_lossy(&path.stdout).trim().to_owned();
        let directory = Path::new(&path).parent().filter(|_| !path.is_empty());
        directory
            .expect("PostgreSQL is not installed: scripts/install-needs.sh postgresql")
            .to_owned()
    })
}

/// PostgreSQL refuses to run as root.
fn other_user() -> Option<User> {
    geteuid()
        .is_root()
        .then(|| User::from_name("postgres").unwrap().unwrap())
}

pub fn chown_to_postgres(path: &Path) {
    if let Some(user) = other_user() {
        chown(path, Some(user.uid.as_raw()), Some(user.gid.as_raw())).unwrap();
    }
}

/// Whether a process exists and is not a zombie.
pub(super) fn is_running(process: Pid) -> bool {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").map(|(_, rest)| &rest[..1]);
    state.is_some_and(|state| state != "Z")
}

pub(super) fn pid(child: &Child) -> Pid {
    let id = child.id().try_into();
    Pid::from_raw(id.unwrap())
}
