//! The server's settings: their sources, validation and redaction.

mod formats;
mod help;
mod listener;
mod secrets;
mod sources;
mod stores;
mod strict;
mod tenants;

use crate::support::program::Program;
use crate::support::shell::{ClosedPort, RunOutput, assert_contains};
use std::process::Command;
use tempfile::TempDir;

/// Every setting with a default that does not depend on the user, and another valid value.
const SETTINGS: [(&str, &str, &str); 43] = [
    ("grpc-addr", "127.0.0.1:7420", "127.0.0.1:0"),
    ("http-addr", "127.0.0.1:7421", "0.0.0.0:0"),
    // Any other duration requires lock-quorum-url.
    ("lock-quorum-max-lease", "60s", "1m"),
    ("tls-client-auth", "require", "optional"),
    ("insecure", "false", "true"),
    ("no-http-api", "false", "true"),
    ("no-credentials", "false", "true"),
    ("redis-connections", "4", "64"),
    ("redis-assume-noeviction", "false", "true"),
    ("redis-calls-at-once", "64", "1"),
    ("store-timeout", "1s", "10ms"),
    ("embedded-fsync", "always", "everysec"),
    ("refuse-claims-after-data-loss", "true", "false"),
    ("ledger-connections", "16", "500"),
    ("ledger-timeout", "2s", "100ms"),
    ("ledger-cache-ttl", "0s", "1m"),
    ("no-ledger-cache", "false", "true"),
    ("ledger-standbys", "auto", "asynchronous"),
    ("no-migrate", "false", "true"),
    ("max-retention", "30d", "10y"),
    ("token-retention", "10m", "24h"),
    ("max-response-body", "1MiB", "1048577"),
    ("max-response-headers", "32KiB", "31KiB"),
    ("compress-responses", "false", "true"),
    ("drain-delay", "0s", "3s"),
    ("drain-grace", "10s", "1h"),
    ("exit-on-stdin-close", "false", "true"),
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
    ("trace-identifiers", "false", "true"),
    ("log-format", "text", "json"),
    ("log-level", "info", "warn,claimlock=debug"),
];

/// The settings without a fixed default, except [`PROTECTIONS`].
const WITHOUT_DEFAULT: &str = "redis-url redis-url-file redis-user redis-password \
    redis-password-file redis-ca-file redis-cert-file redis-key-file redis-sentinel-user \
    redis-sentinel-password redis-sentinel-password-file redis-replica-acks data-dir ledger-url \
    ledger-url-file ledger-password ledger-password-file record-data-loss embedded-max-memory \
    refuse-claims-after-possible-data-loss";

/// The settings that enable a protection.
const PROTECTIONS: &str = "strict lock-quorum-url lock-quorum-url-file tls-cert-file tls-key-file \
    tls-client-ca-file credentials-file sealing-keys-file steps-database-url \
    steps-database-url-file";

const SOURCES: [&str; 3] = ["flag", "environment", "file"];
const LEDGER_URL: &str = "postgres://user@localhost/claims";
/// [`run`] asserts that this is never printed.
const SECRET: &str = "tr0ub4dor";

/// The home and working directory of a CLI with an otherwise empty environment.
struct Home(TempDir);

impl Home {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn write(&self, name: &str, text: &str) -> String {
        std::fs::write(self.path(name), text).unwrap();
        self.path(name)
    }

    /// `line` is split at whitespace.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(crate::support::program::FILE);
        command.args(line.split_whitespace()).current_dir(&self.0);
        command.env_clear().env("HOME", self.0.path());
        command
    }

    fn config(&self, flags: &str) -> RunOutput {
        self.config_with(flags, &[])
    }

    /// Sets the variables of these settings.
    fn config_with(&self, flags: &str, settings: &[(&str, &str)]) -> RunOutput {
        let variables = settings.iter().map(|(name, value)| (variable(name), value));
        run(self.command(&format!("config {flags}")).envs(variables))
    }

    fn config_file(&self, text: &str) -> RunOutput {
        self.write("claimlock.toml", text);
        self.config("--config claimlock.toml")
    }

    /// Supplies one setting through one of [`SOURCES`].
    fn set(&self, source: &str, name: &str, value: &str) -> RunOutput {
        self.set_with("", source, name, value)
    }

    fn set_with(&self, flags: &str, source: &str, name: &str, value: &str) -> RunOutput {
        let mut command = self.command(&format!("config {flags}"));
        run(match source {
            "flag" => command.arg(format!("--{name}={value}")),
            "environment" => command.env(variable(name), value),
            _ => {
                self.write("claimlock.toml", &format!("{name} = {value:?}"));
                command.args(["--config", "claimlock.toml"])
            }
        })
    }

    /// Asserts that the output of `claimlock config` is a file with the same settings.
    #[track_caller]
    fn assert_round_trip(&self, first: &RunOutput) {
        let [first, second] = [first, &self.config_file(&first.stdout)].map(|output| {
            assert_eq!(output.code, 0, "{output:?}");
            let lines = output.stdout.lines();
            let lines = lines.filter_map(|line| line.split("  # from ").next());
            Vec::from_iter(lines).join("\n")
        });
        assert_eq!(first, second);
    }
}

#[track_caller]
fn run(command: &mut Command) -> RunOutput {
    let output = RunOutput::from(command.output().unwrap());
    assert!(!format!("{output:?}").contains(SECRET), "{output:?}");
    output
}

fn variable(setting: &str) -> String {
    format!("CLAIMLOCK_{}", setting.replace('-', "_").to_uppercase())
}

impl RunOutput {
    /// The rest of the line of `claimlock config` that starts with `prefix`.
    #[track_caller]
    fn line_after(&self, prefix: &str) -> &str {
        assert_eq!(self.code, 0, "{}", self.stderr);
        let rest = self.stdout.lines().find_map(|l| l.strip_prefix(prefix));
        rest.unwrap_or_else(|| panic!("no {prefix:?} in {}", self.stdout))
    }

    #[track_caller]
    fn assert_setting(&self, name: &str, value: &str, source: &str) {
        let line = format!("value = {}", self.line_after(&format!("{name} = ")));
        let printed = match toml::from_str::<toml::Table>(&line).unwrap()["value"].clone() {
            toml::Value::String(text) => text,
            other => other.to_string(),
        };
        let (_, from) = line.rsplit_once("# from ").unwrap();
        assert_eq!((&*printed, from), (value, source), "{name}");
    }

    /// The comment printed in place of a setting that is unset or secret.
    #[track_caller]
    fn comment(&self, name: &str) -> &str {
        self.line_after(&format!("# {name}: "))
    }

    /// Asserts a one-line usage error that contains these texts.
    #[track_caller]
    fn assert_rejected(&self, texts: &[&str]) {
        self.assert_error(2, texts);
        assert_eq!(self.stderr.lines().count(), 1, "{}", self.stderr);
    }
}
