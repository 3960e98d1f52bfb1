//! `claimlock serve` with its embedded Redis.

use crate::support::cases::cases;
use crate::support::client_ext::ClientExt as _;
use crate::support::data_dir::{
    DataDir, acknowledge_losses, query, redis_server, server_pid_at, wait_for_exit,
};
use crate::support::faketime::install_library;
use crate::support::outcome::Request as _;
use crate::support::program::{FILE, Program, claimlock, path};
use crate::support::requests::{claim, complete, response};
use crate::support::shell::{Shell, assert_contains};
use crate::support::{BOUND, Outcome, eventually};
use claimlock::testing::Embedded;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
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
    let start = async |limit: Option<&str>| {
        let limit = limit.map(|limit| format!("--embedded-max-memory={limit}"));
        let mut flags = vec![data_dir.as_str(), "--store-timeout=10s"];
        flags.extend(limit.as_deref());
        Program::serve_binary(FILE, &flags).await
    };
    let (mut keys, body) = (
        Vec::from(["a", "b", "c", "d"].map(String::from)),
        vec![b'x'; 100_000],
    );
    // An empty Redis 8 uses over 5 MiB once the scripts are loaded.
    let mut program = start(Some("8MiB")).await;
    let client = program.coordination().await;
    for key in &keys {
        client.call(claim(key, "a")).await.claimed();
    }
    for key in (0..100).map(|number| number.to_string()) {
        if claim(&key, "a").send(client.clone()).await.is_ok() {
            client.call(complete(&key, "a", &body)).await;
            keys.push(key);
        }
    }
    for key in &keys[..4] {
        client.call(complete(key, "a", &body)).await;
    }
    let (shell, doctor) = (Shell::new(program.grpc), format!("doctor {data_dir}"));
    let report = shell.exits(83, &doctor).await.stdout;
    assert_contains(&report, &["--embedded-max-memory"]);

    // After SIGKILL, the next start adopts the store.
    for (signal, limit, is_full) in [
        (Signal::SIGTERM, Some("4MiB"), true),
        (Signal::SIGKILL, Some("0"), false),
        (Signal::SIGKILL, Some("4100KiB"), true),
        (Signal::SIGKILL, None, false),
    ] {
        program.signal(signal);
        program.wait().await;
        program = start(limit).await;
        let client = program.coordination().await;
        for key in &keys {
            let replay = client.call(claim(key, "b")).await.replay();
            assert!(replay.response == Some(response(&body)));
        }
        let refusal = claim(&format!("{limit:?}"), "a").send(client).await.err();
        let says_full = refusal.map(|status| status.message().contains("store is full"));
        assert_eq!(says_full, is_full.then_some(true), "{limit:?}");
    }
}

#[tokio::test]
async fn derived_limit_leaves_headroom_for_older_data() {
    let dir = DataDir::new();
    let mut settings = dir.settings();
    settings.memory.derived = Some(4 << 20);
    let write = async |embedded: &Embedded, key: &str, bytes: &str| {
        let command = ["SETRANGE", key, bytes, "x"];
        let reply = query::<u64>(&embedded.redis_url(), &command).await;
        reply.is_some()
    };
    let unlimited = dir.start().await;
    assert!(write(&unlimited, "old", "16000000").await);
    unlimited.stop(BOUND).await;

    let limited = Embedded::start(settings.clone()).await.unwrap();
    assert!(write(&limited, "fills it", "8000000").await);
    assert!(!write(&limited, "new", "1").await);
    limited.stop(BOUND).await;

    let restarted = Embedded::start(settings).await.unwrap();
    assert!(!write(&restarted, "new", "1").await);
    restarted.stop(BOUND).await;
}

// Each script fills `$new` from the stopped directory `$old`, or from the earlier copy `backup`.
cases! { losses_are_recorded_once:
    moved("mv $old $new", 0),
    copied("cp -R $old $new", 0),
    interrupted_first_start("mv $old $new; rm $new/server $new/generation $new/*/generation", 0),
    files_gone("mv $old $new; rm -r $new/appendonlydir", 1),
    snapshot("mkdir $new; cp backup/*.base.rdb $new/dump.rdb", 1),
    single_file("mkdir $new; cp backup/*.incr.aof $new/appendonly.aof", 1),
    directory("mkdir $new; cp -R backup $new/appendonlydir", 1),
    directory_in_place("mv $old $new; rm -r $new/appendonlydir; cp -R backup $new/appendonlydir", 1),
}

async fn losses_are_recorded_once(script: &str, losses: usize) {
    for is_interrupted in [false, true] {
        let (old, new) = (DataDir::new(), DataDir::new());
        let sh = async |script: &str| {
            let mut shell = Command::new("sh");
            shell
                .args(["-euc", script])
                .envs([("old", &old.path), ("new", &new.path)]);
            let status = shell.current_dir(old.path.parent().unwrap()).status().await;
            assert!(status.unwrap().success());
        };
        let mut program = start(&old).await;
        program.coordination().await.charge("early").await;
        sh("cp -R $old/appendonlydir backup").await;
        program.coordination().await.charge("late").await;
        program.terminate().await;
        sh(script).await;
        if is_interrupted {
            // The store loads the data, but no instance records anything in it.
            new.start().await.stop(BOUND).await;
        }
        for expected in [losses, 0] {
            let mut program = start(&new).await;
            assert_eq!(acknowledge_losses(&program).await, expected);
            if losses == 0 {
                program.coordination().await.assert_replay("late").await;
            }
            program.terminate().await;
        }
    }
}

/// An fsync takes 50 ms. One in the background does not end while the file `slow` exists.
const SLOW_FSYNC: &str = r#"
#define _GNU_SOURCE
#include <unistd.h>
int fdatasync(int fd) {
  do usleep(50000); while (gettid() != getpid() && access("slow", F_OK) == 0);
  return fsync(fd);
}"#;

cases! { kill_during_a_slow_fsync:
    default_keeps_the_key(&[], true),
    everysec_loses_it(&["--embedded-fsync=everysec"], false),
}

async fn kill_during_a_slow_fsync(flags: &[&str], is_kept: bool) {
    let (dir, bin) = (DataDir::new(), TempDir::new().unwrap());
    let (library, redis) = (install_library(SLOW_FSYNC, bin.path()), redis_server());
    let script = format!("#!/bin/sh\nLD_PRELOAD={library:?} exec {redis:?} \"$@\"\n");
    let wrapper = bin.path().join("redis-server");
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    let data_dir = format!("--data-dir={}", dir.path.display());
    let flags = [&[&data_dir, "--store-timeout=10s"], flags].concat();
    let mut program = Program::start(FILE, &[("PATH", bin.path())], &flags).await;
    program.wait_until_ready().await;
    let (client, redis) = (program.coordination().await, redis_pid(&dir).await);

    fs::write(dir.path.join("slow"), "").unwrap();
    client.call(claim("paid", "a")).await.claimed();
    let url = format!("unix://{}", dir.socket().display());
    eventually("the claim's fsync to start", async || {
        let info: String = query(&url, &["INFO", "persistence"]).await?;
        (is_kept || info.contains("aof_pending_bio_fsync:1")).then_some(())
    })
    .await;
    client.complete_done("paid").await;
    program.signal(Signal::SIGKILL);
    kill(redis, Signal::SIGKILL).unwrap();
    program.wait().await;
    wait_for_exit(redis).await;

    let mut program = start(&dir).await;
    let outcome = program.coordination().await.call(claim("paid", "b")).await;
    assert_eq!(
        matches!(outcome, Outcome::Replay(_)),
        is_kept,
        "{outcome:?}"
    );
    program.terminate().await;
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
