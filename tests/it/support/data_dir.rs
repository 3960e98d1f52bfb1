//! Data directories for the embedded Redis, and queries to it.

use std::fs;
use std::path::PathBuf;

use claimlock::testing::{Embedded, EmbeddedError, EmbeddedSettings, MemorySettings};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redis::AsyncTypedCommands;
use tempfile::TempDir;

use super::eventually;
use super::program::Program;
use super::redis::connect;
use super::shell::Shell;

/// On drop, kills a Redis that still runs in it.
pub struct DataDir {
    pub path: PathBuf,
    _root: TempDir,
}

impl DataDir {
    pub fn new() -> Self {
        Self::below("data")
    }

    pub fn below(path: &str) -> Self {
        let root = tempfile::tempdir().unwrap();
        let path = fs::canonicalize(root.path()).unwrap().join(path);
        Self { path, _root: root }
    }

    pub fn settings(&self) -> EmbeddedSettings {
        EmbeddedSettings {
            data_dir: self.path.clone(),
            fsync_always: false,
            search_path: std::env::var_os("PATH").unwrap(),
            memory: MemorySettings {
                configured: None,
                derived: None,
                oom_kills: || 0,
            },
        }
    }

    pub async fn start(&self) -> Embedded {
        Embedded::start(self.settings()).await.unwrap()
    }

    pub async fn start_error(&self) -> EmbeddedError {
        Embedded::start(self.settings()).await.unwrap_err()
    }

    pub fn socket(&self) -> PathBuf {
        self.path.join("redis.sock")
    }

    pub fn append_only_file(&self) -> PathBuf {
        let files = fs::read_dir(self.path.join("appendonlydir")).unwrap();
        files
            .map(|file| file.unwrap().path())
            .find(|path| path.to_string_lossy().ends_with(".incr.aof"))
            .unwrap()
    }

    pub fn damage_append_only_file(&self) {
        let file = self.append_only_file();
        let mut bytes = fs::read(&file).unwrap();
        bytes.splice(0..0, *b"damaged\r\n");
        fs::write(&file, bytes).unwrap();
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        let Ok(text) = fs::read_to_string(self.path.join("server.lock")) else {
            return;
        };
        let Ok(pid) = text.trim().parse() else { return };
        if fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|dir| dir == self.path) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

pub async fn query<T: redis::FromRedisValue>(url: &str, command: &[&str]) -> Option<T> {
    let mut connection = connect(url).await.ok()?;
    redis::cmd(command[0])
        .arg(&command[1..])
        .query_async(&mut connection)
        .await
        .ok()
}

pub async fn server_pid(embedded: &Embedded) -> Pid {
    server_pid_at(&embedded.redis_url()).await
}

/// Returns the process id once every acknowledged write is in the AOF. Redis buffers them for up to 2 s on a slow disk.
pub async fn server_pid_at(url: &str) -> Pid {
    eventually("the AOF buffer to be flushed", async || {
        let info: String = query(url, &["INFO", "persistence"]).await?;
        let is_written = info
            .lines()
            .any(|line| line.trim() == "aof_buffer_length:0");
        is_written.then_some(())
    })
    .await;
    let info: String = query(url, &["INFO", "server"]).await.unwrap();
    let pid = info
        .lines()
        .find_map(|line| line.strip_prefix("process_id:"))
        .unwrap();
    Pid::from_raw(pid.trim().parse().unwrap())
}

pub async fn set(embedded: &Embedded, key: &str) {
    let mut connection = connect(&embedded.redis_url()).await.unwrap();
    connection.set(key, "value").await.unwrap();
}

/// Waits for the server, asserts that it has the key, and returns its process id.
pub async fn wait_for_key(embedded: &Embedded, key: &str) -> Pid {
    let url = embedded.redis_url();
    let has = eventually("a response", async || {
        query::<bool>(&url, &["EXISTS", key]).await
    })
    .await;
    assert!(has, "{key} is lost");
    server_pid(embedded).await
}

pub async fn wait_for_exit(pid: Pid) {
    eventually("the process to exit", async || {
        (kill(pid, None) == Err(Errno::ESRCH)).then_some(())
    })
    .await;
}

pub fn redis_server() -> PathBuf {
    let path = std::env::var_os("PATH").unwrap();
    std::env::split_paths(&path)
        .map(|dir| dir.join("redis-server"))
        .find(|program| program.exists())
        .unwrap()
}

/// Acknowledges the server's open data losses, and returns their number.
pub async fn acknowledge_losses(server: &Program) -> usize {
    server.wait_until_ready().await;
    let shell = Shell::new(server.grpc);
    let listed = shell.exits(0, "data-loss ls -o json").await.stdout;
    for line in listed.lines() {
        let loss: serde_json::Value = serde_json::from_str(line).unwrap();
        let id = loss["id"].as_str().unwrap();
        let command = format!("data-loss acknowledge {id} --reason test");
        shell.exits(0, &command).await;
    }
    listed.lines().count()
}
