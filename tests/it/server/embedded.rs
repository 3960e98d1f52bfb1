//! The embedded Redis: start, supervision, adoption after a crash, and shutdown.

mod storage;

use crate::support::data_dir::{
    DataDir, query, redis_server, server_pid, set, wait_for_exit, wait_for_key,
};
use crate::support::program::Program;
use crate::support::{BOUND, eventually};
use claimlock::testing::{Embedded, EmbeddedError, EmbeddedSettings};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpgid};
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};

/// A running server with the key `k`.
async fn start(dir: &DataDir) -> (Embedded, Pid) {
    let embedded = dir.start().await;
    set(&embedded, "k").await;
    let pid = server_pid(&embedded).await;
    (embedded, pid)
}

async fn start_with_fsync(dir: &DataDir) -> Embedded {
    let settings = EmbeddedSettings {
        fsync_always: true,
        ..dir.settings()
    };
    let embedded = Embedded::start(settings).await.unwrap();
    assert_eq!(config(&embedded, "appendfsync").await, "always");
    embedded
}

async fn config(embedded: &Embedded, name: &str) -> String {
    let reply = query::<(String, String)>(&embedded.redis_url(), &["CONFIG", "GET", name]).await;
    reply.unwrap().1
}

#[tokio::test]
async fn directory_made_by_mkdir_becomes_private() {
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    // A directory with other files keeps its mode, because it may have other users.
    for (has_other_files, expected) in [(false, 0o700), (true, 0o755)] {
        let dir = DataDir::new();
        fs::create_dir(&dir.path).unwrap();
        fs::set_permissions(&dir.path, fs::Permissions::from_mode(0o755)).unwrap();
        if has_other_files {
            fs::write(dir.path.join("notes"), "").unwrap();
        }
        let mut server = Program::serve_embedded(&dir.path).await;
        server.terminate().await;
        assert_eq!(mode(&dir.path), expected);
        if has_other_files {
            let file = dir.append_only_file();
            assert_eq!((mode(file.parent().unwrap()), mode(&file)), (0o700, 0o600));
        }
        assert!(!server.log().contains("other users"));
    }
}

async fn set_many(embedded: &Embedded, count: u32) {
    let script = format!("for i = 1, {count} do redis.call('SET', i, i) end");
    let reply = query::<()>(&embedded.redis_url(), &["EVAL", &script, "0"]).await;
    reply.unwrap();
}

/// Leaves Redis running, as a crash of Claimlock does.
async fn orphan(embedded: Embedded) {
    let lock = fs::File::open(embedded.socket_path().with_file_name("claimlock.lock")).unwrap();
    drop(embedded);
    eventually("the directory lock", async || lock.try_lock().ok()).await;
    // Closing is not enough while another test forks.
    lock.unlock().unwrap();
}

async fn start_manually(dir: &DataDir, data: &Path, arguments: &[&str]) -> Child {
    fs::create_dir_all(&dir.path).unwrap();
    let child = Command::new("redis-server")
        .args([
            "--port",
            "0",
            "--save",
            "",
            "--appendonly",
            "yes",
            "--unixsocket",
        ])
        .args([&dir.socket(), Path::new("--dir"), data])
        .args(arguments)
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn();
    let url = format!("unix://{}", dir.socket().display());
    eventually("a response", async || {
        query::<String>(&url, &["INFO"]).await
    })
    .await;
    child.unwrap()
}

fn log(dir: &DataDir) -> String {
    fs::read_to_string(dir.path.join("redis.log")).unwrap()
}

#[tokio::test]
async fn start_and_stop() {
    let dir = DataDir::below("not/there/yet with spaces & 100%");
    let (embedded, pid) = start(&dir).await;
    for path in [&dir.path, &dir.socket()] {
        assert_eq!(
            fs::metadata(path).unwrap().permissions().mode() & 0o777,
            0o700
        );
    }
    for (name, value) in [
        ("appendonly", "yes"),
        ("appendfsync", "everysec"),
        ("save", ""),
        ("maxmemory-policy", "noeviction"),
        ("port", "0"),
    ] {
        assert_eq!(config(&embedded, name).await, value, "{name}");
    }
    assert_eq!(getpgid(Some(pid)), Ok(pid), "Ctrl-C would reach Redis");
    for file in fs::read_dir(format!("/proc/{pid}/fd")).unwrap() {
        let file = fs::read_link(file.unwrap().path()).unwrap_or_default();
        assert!(
            !file.ends_with("claimlock.lock"),
            "Redis inherited the lock"
        );
    }
    let error = dir.start_error().await;
    let own = Some(std::process::id() as i32);
    assert!(
        matches!(&error, EmbeddedError::FolderInUse { path, pid } if (path, *pid) == (&dir.path, own))
    );
    embedded.stop(BOUND).await;
    assert_eq!(kill(pid, None), Err(Errno::ESRCH));
    assert!(log(&dir).contains("bye bye"), "{}", log(&dir));

    let embedded = start_with_fsync(&dir).await;
    wait_for_key(&embedded, "k").await;
    embedded.stop(BOUND).await;
}

#[tokio::test]
async fn stop_kills_a_paused_server() {
    let dir = DataDir::new();
    let (embedded, pid) = start(&dir).await;
    kill(pid, Signal::SIGSTOP).unwrap();
    embedded.stop(Duration::from_millis(100)).await;
    assert_eq!(kill(pid, None), Err(Errno::ESRCH));
    wait_for_key(&dir.start().await, "k").await;
}

#[tokio::test]
async fn restart_after_each_crash() {
    let dir = DataDir::new();
    let embedded = dir.start().await;
    for key in ["first", "second", "third"] {
        set(&embedded, key).await;
        let pid = server_pid(&embedded).await;
        kill(pid, Signal::SIGKILL).unwrap();
        assert_ne!(wait_for_key(&embedded, key).await, pid);
    }
}

#[tokio::test]
async fn restart_after_a_crash_during_rewrite() {
    let dir = DataDir::new();
    let embedded = dir.start().await;
    set_many(&embedded, 10_000).await;
    let url = embedded.redis_url();
    let slow_rewrite = ["CONFIG", "SET", "rdb-key-save-delay", "1000"];
    query::<()>(&url, &slow_rewrite).await.unwrap();
    query::<()>(&url, &["BGREWRITEAOF"]).await.unwrap();
    // The rewriting child notices its parent's death only at its next report, a second later.
    eventually("the child's first report", async || {
        let info: String = query(&url, &["INFO", "persistence"]).await?;
        (!info.contains("current_cow_size:0\r")).then_some(())
    })
    .await;
    let pid = server_pid(&embedded).await;
    kill(pid, Signal::SIGKILL).unwrap();
    assert_ne!(wait_for_key(&embedded, "10000").await, pid);
}

#[tokio::test]
async fn orphan_is_adopted_and_supervised() {
    let too_long_for_a_socket = ["a-name-of-twenty-five-byte"; 8].join("/");
    for path in ["data", &too_long_for_a_socket] {
        let dir = DataDir::below(path);
        let (first, pid) = start(&dir).await;
        assert!(dir.socket().exists());
        orphan(first).await;
        let second = start_with_fsync(&dir).await;
        assert_eq!(wait_for_key(&second, "k").await, pid);

        // A closed connection is not mistaken for a crash.
        let url = second.redis_url();
        for _ in 0..2 {
            let disconnect = ["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"];
            assert!(query::<i64>(&url, &disconnect).await >= Some(1));
            eventually("a new connection", async || {
                let clients = query::<String>(&url, &["CLIENT", "LIST"]).await;
                clients.filter(|clients| clients.lines().count() >= 2)
            })
            .await;
        }
        assert_eq!(server_pid(&second).await, pid);

        kill(pid, Signal::SIGKILL).unwrap();
        wait_for_exit(pid).await;
        let restarted = wait_for_key(&second, "k").await;
        orphan(second).await;
        dir.start().await.stop(BOUND).await;
        wait_for_exit(restarted).await;
        assert!(log(&dir).contains("bye bye"), "{}", log(&dir));
    }
}

#[tokio::test]
async fn unusable_orphan_is_replaced() {
    let faults: [fn(&DataDir, Pid); 2] = [
        |_, pid| kill(pid, Signal::SIGSTOP).unwrap(),
        |dir, _| fs::remove_file(dir.socket()).unwrap(),
    ];
    futures_util::future::join_all(faults.map(async |fault| {
        let dir = DataDir::new();
        let (first, pid) = start(&dir).await;
        orphan(first).await;
        fault(&dir, pid);
        let second = dir.start().await;
        wait_for_exit(pid).await;
        wait_for_key(&second, "k").await;
    }))
    .await;
}

async fn assert_adopts_manual_server(dir: &DataDir, arguments: &[&str]) {
    let mut child = start_manually(dir, &dir.path, arguments).await;
    let embedded = start_with_fsync(dir).await;
    assert_eq!(
        Some(server_pid(&embedded).await.as_raw() as u32),
        child.id()
    );
    embedded.stop(BOUND).await;
    child.wait().await.unwrap();
}

#[tokio::test]
async fn manual_server_is_adopted() {
    assert_adopts_manual_server(&DataDir::new(), &[]).await;
}

/// Loading takes longer than the time limit for an unresponsive server.
#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_loading_server_is_adopted() {
    let dir = DataDir::new();
    let embedded = dir.start().await;
    set_many(&embedded, 20_000).await;
    embedded.stop(BOUND).await;
    assert_adopts_manual_server(&dir, &["--key-load-delay", "400"]).await;
}

#[tokio::test]
async fn foreign_server_is_refused() {
    let (dir, elsewhere) = (DataDir::new(), tempfile::tempdir().unwrap());
    let mut child = start_manually(&dir, elsewhere.path(), &[]).await;
    let error = dir.start_error().await;
    assert!(
        matches!(error, EmbeddedError::ForeignServer { .. }),
        "{error:?}"
    );
    assert_eq!(child.try_wait().unwrap(), None);
}

#[tokio::test]
async fn choice_of_server_binary() {
    let binaries = tempfile::tempdir().unwrap();
    let install = |name: &str, target: &Path| {
        let _ = fs::remove_file(binaries.path().join(name));
        symlink(target, binaries.path().join(name)).unwrap();
    };
    let start = async |dir: &DataDir| {
        let embedded = Embedded::start(EmbeddedSettings {
            search_path: binaries.path().into(),
            ..dir.settings()
        })
        .await?;
        embedded.stop(BOUND).await;
        Ok::<_, EmbeddedError>(())
    };
    let (dir, broken) = (DataDir::new(), Path::new("/bin/false"));
    fs::write(binaries.path().join("redis-server"), "not executable").unwrap();
    let error = start(&dir).await.unwrap_err().to_string();
    assert!(
        error.contains("apt-get install redis-server") && !error.contains('\n'),
        "{error}"
    );
    assert!(!dir.path.exists());

    // Existing data stays with Redis when Valkey is installed.
    install("redis-server", &redis_server());
    start(&dir).await.unwrap();
    install("valkey-server", broken);
    start(&dir).await.unwrap();

    // New data goes to Valkey.
    install("redis-server", broken);
    install("valkey-server", &redis_server());
    start(&DataDir::new()).await.unwrap();
}
