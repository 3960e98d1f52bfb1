//! `claimlock serve` with its embedded Redis.

use crate::support::data_dir::{DataDir, server_pid_at, wait_for_exit};
use crate::support::outcome::Request as _;
use crate::support::program::{Program, claimlock, path};
use crate::support::requests::{claim, complete, response};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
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
