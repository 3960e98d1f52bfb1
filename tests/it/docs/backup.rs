//! Runs the commands of docs/backup.md, and starts the embedded store on other backups.

use crate::support::Outcome;
use crate::support::data_dir::{DataDir, acknowledge_losses};
use crate::support::metrics::Scrape;
use crate::support::outcome::Request;
use crate::support::program::Program;
use crate::support::redis::{ADMIN, PASSWORD, RedisOptions, RedisServer, as_admin};
use crate::support::requests::{acquire, claim, complete, millis, response};
use crate::support::topology::{Layout, Topology};
use std::fs;
use std::path::Path;
use tempfile::TempDir;
use tokio::process::Command;

/// Too large to share a Redis key with its claim.
const BODY: &[u8] = &[b'x'; 5000];
/// Enough for every shard of a cluster.
const KEYS: [&str; 6] = ["a", "b", "c", "d", "it's \"quoted\"", "{e} f"];

async fn sh(dir: &Path, script: &str, variables: &[(&str, &str)]) {
    let mut shell = Command::new("sh");
    shell.args(["-euc", script]).current_dir(dir);
    shell.envs([("ADMIN", ADMIN), ("PASSWORD", PASSWORD)]);
    shell.envs(variables.iter().copied());
    let output = shell.output().await.unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// The commands in the page that contain `text`.
fn documented(text: &str) -> &'static str {
    let page = include_str!("../../../docs/backup.md");
    let blocks = page.split("```sh\n").skip(1);
    let mut blocks = blocks.filter_map(|rest| rest.split("```").next());
    blocks.find(|block| block.contains(text)).expect(text)
}

fn data_dir(directory: &DataDir) -> (&'static str, &str) {
    ("DATA_DIR", directory.path.to_str().unwrap())
}

async fn call(server: &Program, request: impl Request) -> Outcome {
    server.wait_until_ready().await;
    request.send(server.coordination().await).await.unwrap()
}

async fn fill(server: Program) -> Program {
    for key in KEYS {
        call(&server, claim(key, "a")).await.claimed();
        call(&server, complete(key, "a", BODY)).await;
    }
    let mut lock = acquire("lock", "a");
    lock.lease = millis(3_600_000);
    call(&server, lock).await.acquired();
    server
}

async fn assert_filled(server: Program) {
    for key in KEYS {
        let replay = call(&server, claim(key, "b")).await.replay();
        assert_eq!(replay.response, Some(response(BODY)));
    }
    call(&server, acquire("lock", "b")).await.held();
    assert_eq!(stop(server).await, 0.0);
}

/// Returns the number of data losses that the server reported.
async fn stop(mut server: Program) -> f64 {
    server.wait_until_ready().await;
    let scrape = Scrape::at(server.http).await;
    server.terminate().await;
    scrape.value("claimlock_store_data_losses_total")
}

async fn external() -> RedisServer {
    let options = RedisOptions {
        appendonly: true,
        tcp: true,
        ..RedisOptions::default()
    };
    RedisServer::with(options).await
}

#[tokio::test]
async fn embedded_backup_loaded_or_rejected() {
    let (work, original) = (TempDir::new().unwrap(), DataDir::new());
    let server = fill(Program::serve_embedded(&original.path).await).await;
    let back_up = documented("redis.sock\" --rdb");
    sh(work.path(), back_up, &[data_dir(&original)]).await;
    stop(server).await;
    let take_files = "mv $DATA_DIR/appendonlydir .";
    sh(work.path(), take_files, &[data_dir(&original)]).await;
    let emptied = Program::serve_embedded(&original.path).await;
    assert_eq!(stop(emptied).await, 1.0);

    let copy = |files: &str| format!("mkdir $DATA_DIR; cp -R {files}");
    for restore in [
        documented("mkdir").to_owned(),
        copy("appendonlydir $DATA_DIR"),
        copy("appendonlydir/*.incr.aof $DATA_DIR/appendonly.aof"),
    ] {
        let directory = DataDir::new();
        sh(work.path(), &restore, &[data_dir(&directory)]).await;
        let server = Program::serve_embedded(&directory.path).await;
        assert_eq!(acknowledge_losses(&server).await, 1, "{restore}");
        call(&server, claim("later", "a")).await.claimed();
        call(&server, complete("later", "a", b"")).await;
        assert_eq!(stop(server).await, 1.0);

        // A restart does not load the backup again.
        let server = Program::serve_embedded(&directory.path).await;
        call(&server, claim("later", "b")).await.replay();
        assert_filled(server).await;
    }

    let after_a_start = format!("{}/. dump.rdb $DATA_DIR", original.path.display());
    for (files, named) in [
        ("dump.rdb $DATA_DIR/monday.rdb", "monday.rdb"),
        ("dump.rdb $DATA_DIR; : >$DATA_DIR/dump.rdb", "dump.rdb"),
        ("appendonlydir/* $DATA_DIR", "appendonly.aof."),
        ("appendonlydir $DATA_DIR; rm $DATA_DIR/*/*.manifest", "incr"),
        (&after_a_start, "dump.rdb"),
    ] {
        let directory = DataDir::new();
        sh(work.path(), &copy(files), &[data_dir(&directory)]).await;
        for _restart in 0..2 {
            let error = directory.start_error().await.to_string();
            let is_helpful = error.contains(named) && error.contains("new data directory");
            assert!(is_helpful, "{files}: {error}");
        }
    }

    let (directory, snapshot) = (DataDir::new(), work.path().join("dump.rdb"));
    let bytes = fs::read(&snapshot).unwrap();
    fs::write(snapshot, &bytes[..bytes.len() / 2]).unwrap();
    sh(work.path(), documented("mkdir"), &[data_dir(&directory)]).await;
    for _restart in 0..2 {
        directory.start_error().await;
    }
}

#[tokio::test]
async fn external_backup_restored() {
    let (work, mut redis) = (TempDir::new().unwrap(), external().await);
    stop(fill(Program::serve(&redis.url(), &[]).await).await).await;
    let url = as_admin(&format!("redis://{}", redis.host()));
    let variable = "REDIS_ADMIN_URL";
    sh(work.path(), documented(variable), &[(variable, &url)]).await;
    redis.run("FLUSHALL").await;
    redis.kill();

    let socket = redis.socket_path();
    let dir = ("REDIS_DIR", socket.parent().unwrap().to_str().unwrap());
    sh(work.path(), documented("REDIS_DIR"), &[dir]).await;
    redis.restart().await;
    assert_filled(Program::serve(&redis.url(), &[]).await).await;
}

#[tokio::test]
async fn embedded_to_external_to_cluster() {
    let (directory, redis) = (DataDir::new(), external().await);
    let server = fill(Program::serve_embedded(&directory.path).await).await;
    let port = redis.port().to_string();
    let variables = [data_dir(&directory), ("HOST", "127.0.0.1"), ("PORT", &port)];
    sh(&directory.path, documented("MIGRATE"), &variables).await;
    assert_filled(server).await;
    assert_filled(Program::serve(&redis.url(), &[]).await).await;

    let cluster = Topology::start(Layout::Cluster(2), 0).await;
    let (source, port) = (redis.host(), cluster.nodes[0].port().to_string());
    let variables = [("SOURCE", &*source), ("HOST", "127.0.0.1"), ("PORT", &port)];
    sh(&directory.path, documented("--cluster import"), &variables).await;
    assert_filled(Program::serve(&cluster.url(), &[]).await).await;
    for shard in &cluster.nodes {
        assert!(!shard.list("KEYS cl:c:*").await.is_empty());
        assert_eq!(shard.keys_without_expiry().await, [""; 0]);
    }
}
