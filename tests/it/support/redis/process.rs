//! The command line of `redis-server`.

use super::{ADMIN, PASSWORD, RedisOptions, SERVICE, ServerMode, is_valkey, rules_for};
use crate::support::faketime::{clock_environment, install_library, preload};
use crate::support::topology::cluster::NODE_TIMEOUT_MS;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};

pub(super) fn spawn(options: &RedisOptions, port: u16, bus_port: u16, directory: &Path) -> Child {
    let log = File::options()
        .append(true)
        .create(true)
        .open(directory.join("log"))
        .unwrap();
    let port_text = port.to_string();
    let mut command = Command::new("redis-server");
    match &options.mode {
        ServerMode::Standalone => command.args(users(options)),
        ServerMode::Cluster => command
            .args(users(options))
            .args(["--cluster-enabled", "yes"])
            .args(["--cluster-port", &bus_port.to_string()])
            .args(["--cluster-require-full-coverage", "no"])
            .args(["--cluster-node-timeout", NODE_TIMEOUT_MS]),
        ServerMode::Sentinel(config) => {
            let file = directory.join("sentinel.conf");
            fs::write(&file, config).unwrap();
            command.arg(file).arg("--sentinel")
        }
    };
    command
        .args(["--port", if options.tls { "0" } else { &port_text }])
        .args(["--tls-port", if options.tls { &port_text } else { "0" }])
        .args(["--bind", "127.0.0.1"])
        .args([
            "--unixsocket",
            "redis.sock",
            "--unixsocketperm",
            "700",
            "--save",
            "",
        ])
        .args([
            "--appendonly",
            if options.appendonly { "yes" } else { "no" },
        ])
        .arg("--dir")
        .arg(directory)
        .args(&options.args)
        .stdin(Stdio::null())
        .stderr(log.try_clone().unwrap())
        .stdout(log);
    if options.movable_clock {
        command.envs(movable_clock(directory));
    }
    command.spawn().expect("redis-server is on PATH")
}

/// The environment in which `redis-server` reads its clock from a file in this directory.
pub fn movable_clock(directory: &Path) -> BTreeMap<&'static str, String> {
    let mut source = include_str!("libc_allocator.c").to_owned();
    if is_valkey() {
        source += include_str!("valkey_clock.c");
    }
    let library = install_library(&source, directory);
    let mut environment = BTreeMap::from(clock_environment(directory));
    environment.insert("LD_PRELOAD", format!("{} {}", preload(), library.display()));
    environment
}

/// The admin, the server's user, and the default user for URLs without credentials.
fn users(options: &RedisOptions) -> Vec<String> {
    let rules = rules_for(options.acl_url.as_deref()).join(" ");
    let service = rules.replace("PASSWORD", PASSWORD);
    let default = match options.acl_url {
        // As in docs/deployment.md: some versions load the AOF with this user's permissions.
        Some(_) => "off ~* +@all".to_owned(),
        None => rules.replace(">PASSWORD", "nopass"),
    };
    let admin = format!("on ~* &* +@all >{PASSWORD}");
    let users =
        format!("--user {ADMIN} {admin} --user {SERVICE} {service} --user default {default}");
    users.split(' ').map(str::to_owned).collect()
}
