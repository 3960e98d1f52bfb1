//! Damaged files and a full disk.

use super::{log, orphan, start};
use crate::support::data_dir::{DataDir, query, wait_for_exit, wait_for_key};
use crate::support::{BOUND, eventually};
use claimlock::testing::{Embedded, EmbeddedSettings};
use nix::sys::signal::{Signal, kill};
use std::fs;
use std::process::Command;

#[tokio::test]
async fn truncated_write_and_stale_socket() {
    let dir = DataDir::new();
    let (first, pid) = start(&dir).await;
    orphan(first).await;
    kill(pid, Signal::SIGKILL).unwrap();
    wait_for_exit(pid).await;
    assert!(dir.socket().exists());
    let mut data = fs::read(dir.append_only_file()).unwrap();
    data.extend_from_slice(b"*3\r\n$3\r\nSET\r\n$4\r\nhal");
    fs::write(dir.append_only_file(), data).unwrap();
    wait_for_key(&dir.start().await, "k").await;
}

#[tokio::test]
async fn trailing_zeros_are_removed_with_a_backup() {
    let dir = DataDir::new();
    start(&dir).await.0.stop(BOUND).await;
    let file = dir.append_only_file();
    let intact = fs::read(&file).unwrap();
    for (partial_write, zeros) in [
        ("", 20_000),
        ("*", 1),
        ("*2\r\n$3\r\nDEL\r\n$1\r\nk", 4096),
        ("*1\r\n$5\r\nMULTI\r\n*2\r\n$3\r\nDEL\r\n$1\r\nk\r\n", 512),
    ] {
        let damaged = [&intact, partial_write.as_bytes(), &vec![0; zeros]].concat();
        fs::write(&file, &damaged).unwrap();
        let embedded = dir.start().await;
        wait_for_key(&embedded, "k").await;
        embedded.stop(BOUND).await;
        let mut files = fs::read_dir(&dir.path).unwrap().flatten();
        assert!(files.any(|copy| fs::read(copy.path()).is_ok_and(|copy| copy == damaged)));
    }
}

#[tokio::test]
async fn corrupt_file_is_reported() {
    let dir = DataDir::new();
    let (embedded, pid) = start(&dir).await;
    dir.damage_append_only_file();
    kill(pid, Signal::SIGKILL).unwrap();
    let failed_twice = async || (log(&dir).matches("Bad file format").count() >= 2).then_some(());
    eventually("two failed restarts", failed_twice).await;
    let stop = tokio::time::timeout(BOUND / 2, embedded.stop(BOUND));
    stop.await.expect("the stop must not wait for a restart");

    let error = dir.start_error().await.to_string();
    let log_file = dir.path.join("redis.log").display().to_string();
    assert!(
        error.contains("Bad file format") && error.contains(&log_file),
        "{error}"
    );
}

#[tokio::test]
async fn newer_format_names_its_writer() {
    let dir = DataDir::new();
    dir.start().await.stop(BOUND).await;
    let marker = dir.path.join("server");
    fs::write(&marker, "uninstalled-server").unwrap();
    let base = dir.path.join("appendonlydir/appendonly.aof.1.base.rdb");
    for (header, writer) in [
        (&b"REDIS0999\xfa\x09redis-ver\x0699.1.0"[..], "Redis 99.1.0"),
        (b"VALKEY999\xfa\x0avalkey-ver\x0699.2.0", "Valkey 99.2.0"),
    ] {
        fs::write(&base, header).unwrap();
        let error = dir.start_error().await.to_string();
        assert!(error.contains(&format!("written by {writer}")), "{error}");
        assert_eq!(fs::read(&marker).unwrap(), b"uninstalled-server");
    }
}

#[tokio::test]
async fn unusable_directory_is_named() {
    let dir = DataDir::below("file/data");
    fs::write(dir.path.parent().unwrap(), "").unwrap();
    let error = dir.start_error().await.to_string();
    assert!(error.contains(dir.path.to_str().unwrap()), "{error}");
}

/// An 8 MB tmpfs, unmounted on drop.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = ["-t", "tmpfs", "-o", "size=8m", "claimlock-test"];
        let status = Command::new("mount").args(options).arg(dir.path()).status();
        assert!(status.unwrap().success(), "cannot mount a tmpfs");
        Self(dir)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

#[tokio::test]
#[ignore = "needs permission to mount a tmpfs: make test-disk-full"]
async fn disk_full_loses_no_acknowledged_write() {
    let disk = SmallDisk::mount();
    let settings = EmbeddedSettings {
        data_dir: disk.0.path().join("data"),
        ..DataDir::new().settings()
    };
    let embedded = Embedded::start(settings.clone()).await.unwrap();
    let (url, filler) = (embedded.redis_url(), disk.0.path().join("filler"));
    let error = fs::write(&filler, vec![0; 16 << 20]).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    // More than fits in the file's last page.
    let value = "x".repeat(64 * 1024);
    query::<()>(&url, &["SET", "k", &value]).await.unwrap();
    eventually("the write error", async || {
        let info = query::<String>(&url, &["INFO", "persistence"]).await;
        info.filter(|info| info.contains("aof_last_write_status:err"))
    })
    .await;
    embedded.stop(BOUND).await;
    fs::remove_file(&filler).unwrap();

    let embedded = Embedded::start(settings).await.unwrap();
    assert!(query(&url, &["GET", "k"]).await == Some(value));
    embedded.stop(BOUND).await;
}
