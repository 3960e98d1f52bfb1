//! The data directories of the embedded store that the released binaries wrote.

use super::snapshot::{load, now, save};
use super::{ALL, Release, Saved, V1, V7, failover, read, write};
use crate::support::data_dir::{DataDir, redis_server};
use crate::support::eventually;
use crate::support::faketime::{offset, write_clock};
use crate::support::program::{FILE, Program};
use crate::support::redis::movable_clock;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;

#[derive(Serialize, Deserialize)]
struct Directory {
    /// Unix time in seconds.
    taken_at: f64,
    saved: Saved,
    /// In base64, by relative path.
    files: BTreeMap<String, String>,
}

/// Runs `work` on a server whose embedded Redis has this clock offset, and then stops it.
async fn with_server<T>(
    binary: &str,
    data: &Path,
    clock_offset: f64,
    work: impl AsyncFnOnce(&Program) -> T,
) -> T {
    // The only program on the server's PATH is a wrapper that sets the clock.
    let path = tempfile::tempdir().unwrap();
    write_clock(path.path(), &offset(clock_offset));
    let mut script = "#!/bin/sh\n".to_owned();
    for (name, value) in movable_clock(path.path()) {
        script += &format!("export {name}='{value}'\n");
    }
    script += &format!("exec '{}' \"$@\"\n", redis_server().display());
    let wrapper = path.path().join("redis-server");
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(wrapper, Permissions::from_mode(0o755)).unwrap();

    let flags = ["--data-dir", data.to_str().unwrap(), "--store-timeout=10s"];
    let mut server = Program::start(binary, &[("PATH", path.path())], &flags).await;
    server.wait_until_ready().await;
    let result = work(&server).await;
    server.terminate().await;
    result
}

pub async fn record(release: Release, binary: &str) {
    let data = DataDir::new();
    let write_states = async |server: &Program| write(server, ALL).await;
    let saved = with_server(binary, &data.path, 0.0, write_states).await;
    let entries = [data.path.clone(), data.path.join("appendonlydir")].map(fs::read_dir);
    let mut files = BTreeMap::new();
    for entry in entries.into_iter().flat_map(Result::unwrap) {
        let path = entry.unwrap().path();
        // The reserve is 4 MiB of padding.
        if path.is_file() && !path.ends_with("reserve") {
            let name = path.strip_prefix(&data.path).unwrap().display().to_string();
            files.insert(name, BASE64_STANDARD.encode(fs::read(path).unwrap()));
        }
    }
    let directory = Directory {
        taken_at: now(),
        saved,
        files,
    };
    save(release, "embedded", &directory);
}

impl Directory {
    fn restore(&self) -> DataDir {
        let data = DataDir::new();
        for (name, content) in &self.files {
            let path = data.path.join(name);
            let mut private = DirBuilder::new();
            private.recursive(true).mode(0o700);
            private.create(path.parent().unwrap()).unwrap();
            fs::write(path, BASE64_STANDARD.decode(content).unwrap()).unwrap();
        }
        data
    }
}

#[tokio::test]
async fn directory_is_readable() {
    for release in [V1, V7] {
        let directory: Directory = load(release, "embedded");
        let data = directory.restore();
        let check = async |server: &Program| {
            read(server, ALL, &directory.saved).await;
            assert_eq!(failover::losses(server).await, [""; 0]);
        };
        with_server(FILE, &data.path, directory.taken_at - now(), check).await;
    }
}

/// The control for the test above. The other files show that the directory has had data.
#[tokio::test]
async fn missing_data_is_reported() {
    for release in [V1, V7] {
        let data = load::<Directory>(release, "embedded").restore();
        fs::remove_dir_all(data.path.join("appendonlydir")).unwrap();
        let check = async |server: &Program| {
            eventually("the loss to be listed", async || {
                (failover::losses(server).await == ["redis"]).then_some(())
            })
            .await;
        };
        with_server(FILE, &data.path, 0.0, check).await;
    }
}
