//! The settings of the real program: where each comes from, and what is refused.

mod formats;
mod ledger;
mod redis;
mod secrets;
mod sources;
mod strict;
mod tenants;
mod tls;

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;

use tempfile::TempDir;

/// Every setting with a default that does not depend on the user, and another valid value.
const SETTINGS: [(&str, &str, &str); 35] = [
    ("strict", "false", "true"),
    ("grpc-addr", "127.0.0.1:7420", "127.0.0.1:0"),
    ("http-addr", "127.0.0.1:7421", "0.0.0.0:0"),
    // Any other duration requires lock-quorum-url.
    ("lock-quorum-max-lease", "60s", "1m"),
    ("tls-client-auth", "require", "optional"),
    ("insecure", "false", "true"),
    ("no-credentials", "false", "true"),
    ("redis-connections", "4", "64"),
    ("redis-calls-at-once", "64", "1"),
    ("store-timeout", "1s", "10ms"),
    ("embedded-fsync", "everysec", "always"),
    ("ledger-connections", "16", "500"),
    ("ledger-timeout", "2s", "100ms"),
    ("no-migrate", "false", "true"),
    ("max-retention", "30d", "10y"),
    ("token-retention", "10m", "24h"),
    ("max-response-body", "1MiB", "1048577"),
    ("max-response-headers", "32KiB", "31KiB"),
    ("drain-delay", "0s", "3s"),
    ("drain-grace", "10s", "1h"),
    ("max-connections", "10000", "10"),
    ("request-memory", "256MiB", "16MiB"),
    ("max-connection-age", "0s", "1s"),
    ("max-stream-duration", "25s", "0s"),
    ("calls-per-second", "0", "1000000"),
    ("calls-burst", "0", "1"),
    ("calls-in-flight", "0", "1000000"),
    ("waiters", "50000", "0"),
    ("keep-alive-leases", "0", "10000000"),
    ("streams-per-connection", "0", "1000"),
    ("max-lease", "24h", "30s"),
    ("max-wait", "1h", "0s"),
    ("metrics-tenants", "0", "1000"),
    ("log-format", "text", "json"),
    ("log-level", "info", "warn,claimlock=debug"),
];

/// Those without a default to print: none is set, or it is the user's own folder.
const WITHOUT_DEFAULT: [&str; 24] = [
    "tls-cert-file",
    "tls-key-file",
    "tls-client-ca-file",
    "credentials-file",
    "redis-url",
    "redis-url-file",
    "redis-user",
    "redis-password",
    "redis-password-file",
    "redis-ca-file",
    "redis-cert-file",
    "redis-key-file",
    "redis-sentinel-user",
    "redis-sentinel-password",
    "redis-sentinel-password-file",
    "redis-replica-acks",
    "data-dir",
    "lock-quorum-url",
    "lock-quorum-url-file",
    "ledger-url",
    "ledger-url-file",
    "ledger-password",
    "ledger-password-file",
    "sealing-keys-file",
];

/// Those of them that turn a protection on.
const PROTECTING: [&str; 7] = [
    "lock-quorum-url",
    "lock-quorum-url-file",
    "tls-cert-file",
    "tls-key-file",
    "tls-client-ca-file",
    "credentials-file",
    "sealing-keys-file",
];

const SECRET: &str = "tr0ub4dor";

/// A home folder, and the program in an environment with nothing else in it.
struct World {
    home: TempDir,
}

impl World {
    fn new() -> Self {
        Self {
            home: TempDir::new().expect("a temporary folder can be made"),
        }
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.home.path().join(name);
        std::fs::write(&path, text).expect("a temporary folder can be written to");
        path
    }

    fn claimlock(&self, subcommand: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_claimlock"));
        command
            .arg(subcommand)
            .env_clear()
            .env("HOME", self.home.path())
            .current_dir(self.home.path());
        command
    }

    /// `claimlock config` with these flags and variables.
    fn config(&self, flags: &[&str], variables: &[(&str, &str)]) -> Ran {
        let mut command = self.claimlock("config");
        Ran::from(command.args(flags).envs(variables.iter().copied()))
    }

    fn config_of_file(&self, text: &str) -> Ran {
        let file = self.write("claimlock.toml", text);
        self.config(&["--config", path(&file)], &[])
    }
}

fn path(path: &Path) -> &str {
    path.to_str().expect("temporary paths are UTF-8")
}

fn variable(setting: &str) -> String {
    format!("CLAIMLOCK_{}", setting.replace('-', "_").to_uppercase())
}

struct Ran {
    code: i32,
    stdout: String,
    stderr: String,
}

impl Ran {
    fn from(command: &mut Command) -> Self {
        let Output {
            status,
            stdout,
            stderr,
        } = command.output().expect("the program starts");
        Self {
            code: status.code().expect("no signal ends it"),
            stdout: String::from_utf8(stdout).expect("it prints UTF-8"),
            stderr: String::from_utf8(stderr).expect("it prints UTF-8"),
        }
    }

    /// The value and source of a setting.
    #[track_caller]
    fn setting(&self, name: &str) -> (String, String) {
        assert_eq!(self.code, 0, "{}", self.stderr);
        let line = self
            .stdout
            .lines()
            .find(|line| line.starts_with(&format!("{name} = ")));
        let line = line.unwrap_or_else(|| panic!("no {name} in {}", self.stdout));
        let source = line
            .rsplit_once("# from ")
            .expect("each line says its source")
            .1;
        let value = match toml::from_str::<toml::Table>(line)
            .expect("a line is TOML")
            .remove(name)
        {
            Some(toml::Value::String(text)) => text,
            Some(other) => other.to_string(),
            None => panic!("{line} sets something else"),
        };
        (value, source.to_owned())
    }

    fn without_sources(&self) -> Vec<&str> {
        let lines = self.stdout.lines();
        lines
            .map(|line| line.split("  # from ").next().unwrap_or(line))
            .collect()
    }

    /// The one line that says what is wrong.
    #[track_caller]
    fn refusal(&self) -> &str {
        assert_eq!(self.code, 2, "{}{}", self.stdout, self.stderr);
        assert_eq!(self.stdout, "");
        assert_eq!(self.stderr.lines().count(), 1, "{}", self.stderr);
        self.stderr.trim_end()
    }

    /// Asserts a usage error that contains each of these identifiers.
    #[track_caller]
    fn refusal_names(&self, names: &[&str]) {
        let refusal = self.refusal();
        for name in names {
            assert!(refusal.contains(name), "no {name:?} in: {refusal}");
        }
    }

    /// The comment printed in place of a setting that is unset or secret.
    #[track_caller]
    fn comment(&self, name: &str) -> &str {
        let start = format!("# {name}: ");
        let comment = self
            .stdout
            .lines()
            .find_map(|line| line.strip_prefix(&start));
        comment.unwrap_or_else(|| panic!("no comment for {name} in {}", self.stdout))
    }

    #[track_caller]
    fn shows_no_secret(&self) {
        let shown = format!("{}{}", self.stdout, self.stderr);
        assert!(!shown.contains(SECRET), "{shown}");
    }
}

fn is(value: &str, source: &str) -> (String, String) {
    (value.to_owned(), source.to_owned())
}

#[test]
fn unknown_variables_warn_and_harm_nothing() {
    let world = World::new();
    let ran = world.config(
        &[],
        &[
            ("CLAIMLOCK_REDIS_PASWORD", SECRET),
            ("CLAIMLOCK_PORT", "tcp://10.0.0.1:7420"),
            ("CLAIMLOCK_PORT_7420_TCP_ADDR", "10.0.0.1"),
            ("CLAIMLOCK_SERVICE_HOST", "10.0.0.1"),
        ],
    );
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    let [unknown, injected] = ran.stderr.lines().collect::<Vec<_>>()[..] else {
        panic!("{}", ran.stderr);
    };
    assert!(
        unknown.contains("warning") && unknown.contains("CLAIMLOCK_REDIS_PASWORD"),
        "{unknown}"
    );
    let names = "CLAIMLOCK_PORT, CLAIMLOCK_PORT_7420_TCP_ADDR, CLAIMLOCK_SERVICE_HOST";
    assert!(
        injected.contains(names) && injected.to_lowercase().contains("kubernetes"),
        "{injected}"
    );
    ran.shows_no_secret();
}

#[test]
fn the_variables_of_clients_are_known() {
    let world = World::new();
    let names = [
        "ENDPOINT",
        "TENANT",
        "CREDENTIAL",
        "CA_FILE",
        "CLIENT_CERT_FILE",
        "CLIENT_KEY_FILE",
    ];
    let variables = names.map(|name| format!("CLAIMLOCK_{name}"));
    let variables: Vec<_> = variables.iter().map(|name| (name.as_str(), "x")).collect();
    let protected = [
        "--credentials-file=x",
        "--tls-cert-file=x",
        "--tls-key-file=x",
    ];
    let ran = world.config(&protected, &variables);
    assert_eq!((ran.code, ran.stderr.as_str()), (0, ""));
}

/// Ends a service that a test has started, however the test ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn serve_logs_unknown_variables_in_the_format_that_is_set() {
    let world = World::new();
    let mut command = world.claimlock("serve");
    command
        .args([
            "--grpc-addr=127.0.0.1:0",
            "--http-addr=127.0.0.1:0",
            "--log-format=json",
        ])
        .args(["--redis-url=redis://127.0.0.1:1"])
        .env("CLAIMLOCK_GRPC_ADR", SECRET)
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut serve = Running(command.spawn().expect("the program starts"));
    let stderr = serve.0.stderr.take().expect("it is piped");

    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || {
        let lines = BufReader::new(stderr).lines().map_while(Result::ok);
        lines.for_each(|line| drop(sender.send(line)));
    });
    let line = lines
        .recv_timeout(crate::support::BOUND)
        .expect("it logs before it serves");
    let event: serde_json::Value = serde_json::from_str(&line).expect("each line is JSON");
    assert_eq!(event["level"], "WARN");
    assert_eq!(event["about"], "CLAIMLOCK_GRPC_ADR");
    assert!(!line.contains(SECRET), "{line}");
}

#[test]
fn help_lists_every_setting_with_its_default_and_variable() {
    let world = World::new();
    for subcommand in ["serve", "config"] {
        let ran = Ran::from(world.claimlock(subcommand).arg("--help"));
        assert_eq!(ran.code, 0);
        let help = ran.stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        let none = [
            "config",
            "redis-url-file",
            "redis-user",
            "redis-password-file",
            "redis-cert-file",
            "redis-key-file",
            "ledger-url-file",
            "ledger-password-file",
        ];
        let none = none.map(|name| (name, "none", ""));
        for (name, default, _) in SETTINGS.into_iter().chain(none) {
            let start = help
                .find(&format!("--{name} <"))
                .or_else(|| help.find(&format!("--{name}[=<")))
                .unwrap_or_else(|| panic!("no {name}"));
            let entry = &help[start..];
            let entry = &entry[..=entry.find(&variable(name)).expect("it names its variable")];
            assert!(
                entry.contains(&format!("[default: {default}]")),
                "{name}: {entry}"
            );
            assert_eq!(entry.matches("[default: ").count(), 1, "{entry}");
        }
        for name in ["redis-url", "data-dir", "ledger-url"] {
            assert!(
                help.contains(&format!("[env: {}]", variable(name))),
                "{name}"
            );
        }
        assert!(help.contains("Examples:"));
    }
}

#[test]
fn every_setting_that_config_prints_is_in_the_list_of_these_tests() {
    let printed = World::new().config(&[], &[]).stdout;
    let lines = printed
        .lines()
        .filter(|line| line.contains("  # from "))
        .count();
    assert_eq!(lines, SETTINGS.len() + WITHOUT_DEFAULT.len());
}

#[test]
fn version_is_told() {
    let ran = Ran::from(&mut World::new().claimlock("--version"));
    let version = format!("claimlock {}\n", env!("CARGO_PKG_VERSION"));
    assert_eq!((ran.code, ran.stdout), (0, version));
}
