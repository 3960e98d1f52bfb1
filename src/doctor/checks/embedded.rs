//! Checks the embedded store.

use std::time::Duration;

use super::{Check, store};
use crate::config::Config;
use crate::doctor::redis::{examine, is_new_enough};
use crate::store::embedded::inspect::{DataDirStatus, Program, ServerStatus, inspect};

const CHECK: &str = "store";
const PROGRAM: &str = "program";
const DATA_DIR: &str = "data folder";

pub(in crate::doctor) async fn run(settings: &Config, timeout: Duration) -> Vec<Check> {
    let data_dir = match settings.effective_data_dir() {
        Ok(data_dir) => data_dir,
        Err(error) => {
            return vec![Check::fail(
                DATA_DIR,
                error.to_string(),
                "set --data-dir, or use an external Redis with --redis-url",
            )];
        }
    };
    let shown = data_dir.display().to_string();
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    match inspect(&data_dir, &search_path, timeout).await {
        Ok(ServerStatus::Running(running)) => {
            let target = format!("the embedded store in {shown}");
            match examine(running.url().as_str(), timeout).await {
                Ok(found) => {
                    let checks = store::checks(&found, &target).into_iter();
                    checks.map(with_embedded_advice).collect()
                }
                Err(why) => vec![store::unreachable(&why, &target, timeout)],
            }
        }
        Ok(ServerStatus::NotRunning { program, folder }) => {
            let none = Check::warn(
                CHECK,
                format!("no embedded store is running in {shown}"),
                "run claimlock serve, or set --redis-url if the server uses an external Redis",
            );
            vec![
                none,
                check_program(program.as_ref()),
                check_data_dir(folder, &shown),
            ]
        }
        Err(error) => vec![Check::fail(
            DATA_DIR,
            error.to_string(),
            "choose another directory with --data-dir",
        )],
    }
}

/// A limit that is set in the store itself would not survive its restart.
fn with_embedded_advice(mut check: Check) -> Check {
    let setting = "(--embedded-max-memory, or the container's memory limit)";
    check.advice = (check.advice).map(|advice| advice.replace(store::SET_MAX_MEMORY, setting));
    check
}

fn check_program(program: Option<&Program>) -> Check {
    const INSTALL: &str =
        "apt-get install redis-server (macOS: brew install redis, Fedora: dnf install valkey)";
    let Some(Program { path, version }) = program else {
        return Check::fail(
            PROGRAM,
            "neither valkey-server nor redis-server is on PATH",
            INSTALL,
        );
    };
    let path = path.display();
    match version {
        Ok((product, version)) => match is_new_enough(product, version) {
            Some(true) => Check::ok(PROGRAM, format!("{path} is {product} {version}")),
            Some(false) => Check::fail(
                PROGRAM,
                format!(
                    "{path} is {product} {version}: Redis 7.0 or newer, or Valkey, is required"
                ),
                format!("install a newer version earlier on PATH: {INSTALL}"),
            ),
            None => unrecognized_program(format!(
                "{path} reports an unrecognized version: {product} {version}"
            )),
        },
        Err(problem) => unrecognized_program(format!("{path}: {problem}")),
    }
}

fn unrecognized_program(finding: String) -> Check {
    Check::warn(
        PROGRAM,
        finding,
        "make sure that it is Redis 7.0 or newer, or Valkey",
    )
}

fn check_data_dir(status: DataDirStatus, shown: &str) -> Check {
    match status {
        DataDirStatus::Usable => Check::ok(DATA_DIR, format!("{shown} is usable")),
        DataDirStatus::CanBeMade => Check::ok(
            DATA_DIR,
            format!("{shown} does not exist but can be created"),
        ),
        DataDirStatus::OpenToOthers => Check::warn(
            DATA_DIR,
            format!("other users can read {shown}, which holds keys, holders and responses"),
            format!("chmod 700 {shown}"),
        ),
        DataDirStatus::CannotBeMade => Check::fail(
            DATA_DIR,
            format!("{shown} does not exist and the current user cannot create it"),
            "create it for this user, or choose another directory with --data-dir",
        ),
        DataDirStatus::NotWritable => Check::fail(
            DATA_DIR,
            format!("{shown} is not writable by the current user"),
            format!(
                "change its owner (chown -R USER {shown}), or choose another directory with \
                 --data-dir"
            ),
        ),
        DataDirStatus::NoFolder => Check::fail(
            DATA_DIR,
            format!("{shown} is not a directory"),
            "choose another directory with --data-dir",
        ),
    }
}
