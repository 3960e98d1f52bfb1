//! The checks of the embedded store.

use super::*;
use crate::support::data_dir::DataDir;
use crate::support::program::Program;
use std::fs;

#[tokio::test]
async fn running_store() {
    // The second path is too long for a Unix socket.
    for name in ["data", &"so/long/".repeat(20)] {
        let directory = DataDir::below(name);
        let server = Program::serve_embedded(&directory.path).await;
        server.wait_until_ready().await;
        let path = directory.path.to_str().unwrap();
        let report = doctor(&Shell::new(server.grpc), &format!("--data-dir {path}")).await;
        report.has("ok store", path, "");
        report.has("ok scripts", "", "");
        report.assert_faults(&[]);
    }
}

#[tokio::test]
async fn data_directory_is_not_modified() {
    let (_f, sh) = setup().await;
    let path = sh.path("data").display().to_string();
    let flag = format!("--data-dir {path}");
    let report = doctor(&sh, &flag).await;
    report.has_only("warn store", &path, "claimlock serve");
    report.has("ok program", "-server", "");
    report.has("ok data folder", "", "");
    assert!(!sh.exists("data"));

    fs::create_dir(&path).unwrap();
    sh.chmod("data", 0o777);
    let report = doctor(&sh, &flag).await;
    report.has("warn data folder", "", "chmod 700");
    fs::remove_dir(&path).expect("it is still empty");

    sh.touch("data");
    let report = doctor(&sh, &flag).await;
    report.has("fail data folder", &path, "--data-dir");
}

#[tokio::test]
async fn missing_or_old_redis_server() {
    let (_f, sh) = setup().await;
    let path = sh.path("").display().to_string();
    let line = format!("doctor -o json --data-dir {path}data");
    let diagnose = async || Report::new(sh.run_with_env(&line, "PATH", &path).await);
    diagnose().await.has("fail program", "", "apt-get install");
    for (version, check, finding) in [
        ("Redis server v=6.2.14 sha=0:0", "fail program", "6.2.14"),
        ("Redis server v=7.4.1 sha=0:0", "ok program", "7.4.1"),
        ("something", "warn program", "something"),
    ] {
        sh.write("redis-server", format!("#!/bin/sh\necho '{version}'\n"));
        sh.chmod("redis-server", 0o755);
        let report = diagnose().await;
        report.has(check, finding, "");
        assert_eq!(report.output.code == 83, check == "fail program");
    }
}
