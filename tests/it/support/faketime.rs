//! A clock of a server's own, by libfaketime, that a test moves.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// What the environment of a server has to say for its clock to be the one in a folder.
pub fn clock_environment(folder: &Path) -> [(&'static str, String); 5] {
    // Redis brings jemalloc, which asks for the time before libfaketime is ready for it, and dies
    // of the answer. With the C library right behind libfaketime, malloc is the C library's again.
    let preload = format!("{} libc.so.6", libfaketime().display());
    [
        ("LD_PRELOAD", preload),
        (
            "FAKETIME_TIMESTAMP_FILE",
            clock_file(folder).display().to_string(),
        ),
        ("FAKETIME_NO_CACHE", "1".to_owned()),
        // Timers must go on when the clock is set back. The name differs between versions.
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ("DONT_FAKE_MONOTONIC", "1".to_owned()),
    ]
}

/// The variant for programs with threads, which Redis is: the other one reads the clock's file
/// unguarded.
fn libfaketime() -> PathBuf {
    let fixed = ["/usr/lib", "/usr/lib64", "/usr/local/lib"].map(PathBuf::from);
    let by_architecture = fs::read_dir("/usr/lib")
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    fixed
        .into_iter()
        .chain(by_architecture)
        .map(|folder| folder.join("faketime/libfaketimeMT.so.1"))
        .find(|library| library.exists())
        .expect("libfaketime is installed (apt-get install libfaketime)")
}

fn clock_file(folder: &Path) -> PathBuf {
    folder.join("clock")
}

/// A clock that is off by so many seconds. A number without a sign would end the process.
pub fn offset(seconds: f64) -> String {
    format!("{seconds:+.3}")
}

/// A clock that stands so long into a day to come.
pub fn standing(into_the_day: Duration) -> String {
    let seconds = into_the_day.as_secs();
    let (hour, minute, second) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
    let micros = into_the_day.subsec_micros();
    format!("2100-01-01 {hour:02}:{minute:02}:{second:02}.{micros:06}")
}

/// Sets the clock in a folder, at once.
pub fn write_clock(folder: &Path, time: &str) {
    // libfaketime ends the process over a half-written file.
    let next = folder.join("clock.next");
    fs::write(&next, format!("{time}\n")).expect("the clock's file can be written");
    fs::rename(&next, clock_file(folder)).expect("the clock's file can be replaced");
}

/// Removes the shared memory that libfaketime leaves behind when a process is killed.
pub fn clean_up_after(pid: u32) {
    for name in ["faketime_shm", "sem.faketime_sem"] {
        let _ = fs::remove_file(format!("/dev/shm/{name}_{pid}"));
    }
}
