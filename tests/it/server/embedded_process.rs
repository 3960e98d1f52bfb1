//! `claimlock serve` with its embedded Redis.

use crate::support::BOUND;
use crate::support::client_ext::ClientExt as _;
use crate::support::data_dir::{DataDir, server_pid_at, wait_for_exit};
use crate::support::outcome::Request as _;
use crate::support::program::{FILE, Program, claimlock, path};
use crate::support::requests::{claim, complete, response};
use crate::support::shell::{Shell, assert_contains};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::process::Stdio;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

async fn start(dir: &DataDir) -> Program {
    let program = Program::serve_embedded(&dir.path).await;
    program.wait_until_ready().await;
    program
}

fn serve(home: &TempDir, dir: &DataDir) -> Command {
    let mut command = claimlock(home);
    let addresses = ["--grpc-addr=localhost:0", "--http-addr=localhost:0"];
    command.env("PATH", path()).arg("serve").args(addresses);
    command.arg("--data-dir").arg(&dir.path);
    command
}

async fn redis_pid(dir: &DataDir) -> Pid {
    server_pid_at(&format!("unix://{}", dir.socket().display())).await
}

#[tokio::test]
async fn claims_survive_sigkill() {
    let dir = DataDir::new();
    let mut program = start(&dir).await;
    for (key, kills_claimlock, kills_redis) in
        [("a", true, false), ("b", false, true), ("c", true, true)]
    {
        let client = program.coordination().await;
        claim(key, "a")
            .send(client.clone())
            .await
            .unwrap()
            .claimed();
        complete(key, "a", b"done").send(client).await.unwrap();
        let redis = redis_pid(&dir).await;
        if kills_claimlock {
            program.signal(Signal::SIGKILL);
            program.wait().await;
        }
        if kills_redis {
            kill(redis, Signal::SIGKILL).unwrap();
            wait_for_exit(redis).await;
        }
        if kills_claimlock {
            program = start(&dir).await;
        }
        program.wait_until_ready().await;
        let outcome = claim(key, "b").send(program.coordination().await).await;
        assert_eq!(outcome.unwrap().replay().response, Some(response(b"done")));
        assert_eq!(redis_pid(&dir).await != redis, kills_redis);
    }
    let redis = redis_pid(&dir).await;
    program.signal(Signal::SIGTERM);
    assert_eq!(program.wait().await.code(), Some(0));
    wait_for_exit(redis).await;
}

/// `tests/system/deploy/test_container.py` tests the limit that a cgroup gives.
#[tokio::test]
async fn memory_limit_refuses_only_new_work() {
    let dir = DataDir::new();
    let data_dir = format!("--data-dir={}", dir.path.display());
    let start = async |limit| {
        let limit = format!("--embedded-max-memory={limit}");
        Program::serve_binary(FILE, &[&data_dir, &limit, "--store-timeout=10s"]).await
    };
    let (keys, body) = (["a", "b", "c", "d", "e", "f"], vec![b'x'; 1_000_000]);
    let mut program = start("4MiB").await;
    let client = program.coordination().await;
    for key in keys {
        client.call(claim(key, "a")).await.claimed();
    }
    for key in keys {
        let completed = complete(key, "a", &body).send(client.clone()).await;
        completed.unwrap();
    }
    let (shell, doctor) = (Shell::new(program.grpc), format!("doctor {data_dir}"));
    let report = shell.exits(83, &doctor).await.stdout;
    assert_contains(&report, &["--embedded-max-memory"]);

    // After SIGKILL, the next start adopts the store.
    for (signal, limit, is_full) in [
        (Signal::SIGTERM, "4MiB", true),
        (Signal::SIGKILL, "0", false),
        (Signal::SIGKILL, "5MiB", true),
    ] {
        program.signal(signal);
        program.wait().await;
        program = start(limit).await;
        let client = program.coordination().await;
        for key in keys {
            let replay = client.call(claim(key, "b")).await.replay();
            assert!(replay.response == Some(response(&body)));
        }
        let refusal = claim(limit, "a").send(client).await.err();
        let says_full = refusal.map(|status| status.message().contains("store is full"));
        assert_eq!(says_full, is_full.then_some(true), "{limit}");
    }
}

#[tokio::test]
async fn only_an_empty_directory_gets_the_derived_limit() {
    let (dir, restored) = (DataDir::new(), DataDir::new());
    let is_marked = |dir: &DataDir| dir.path.join("limit-memory").exists();
    dir.start().await.stop(BOUND).await;
    assert!(is_marked(&dir));

    fs::remove_file(dir.path.join("limit-memory")).unwrap();
    fs::create_dir(&restored.path).unwrap();
    let snapshot = dir.path.join("appendonlydir/appendonly.aof.1.base.rdb");
    fs::copy(snapshot, restored.path.join("dump.rdb")).unwrap();
    for dir in [dir, restored] {
        dir.start().await.stop(BOUND).await;
        assert!(!is_marked(&dir));
    }
}

/// Scripts take the line with the addresses as a successful start.
#[tokio::test]
async fn failed_start_prints_only_the_cause() {
    let (used, unused, home) = (DataDir::new(), DataDir::new(), TempDir::new().unwrap());
    let first = start(&used).await;
    for (dir, path, causes) in [
        (&used, &*path(), ["--data-dir", &first.pid().to_string()]),
        (&unused, "/nowhere", ["apt-get install", "redis-server"]),
    ] {
        let output = serve(&home, dir).env("PATH", path).output().await.unwrap();
        assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0));
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(causes.iter().all(|cause| error.contains(cause)), "{error}");
    }
}

#[tokio::test]
async fn missing_locale() {
    let (dir, home) = (DataDir::new(), TempDir::new().unwrap());
    let mut command = serve(&home, &dir);
    let mut child = command
        .env("LANG", "xx_XX.UTF-8")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let line = lines.next_line().await.unwrap().unwrap();
    assert!(line.contains("gRPC on 127.0.0.1:"), "{line}");
}
