//! Configuration of the server.
//!
//! Precedence: flag, environment variable, TOML file, default. Each setting is defined once, in the
//! module of its topic. `schema` lists the topics, and `resolve` reads them into `Config`.

mod cgroup;
mod encryption;
mod environment;
mod init_args;
mod ledger;
mod limits;
mod listeners;
mod observability;
mod quorum;
mod quotas;
mod redis_url;
#[cfg(test)]
pub(crate) mod reference;
mod resolve;
mod schema;
mod store;
mod strict;
mod tenants;
mod tls;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgMatches, Args};

pub(crate) use cgroup::oom_kills;
use claimlock_common::settings::file::{CONFIG, ConfigFile};
use claimlock_common::settings::flags::{self, Flags, Topics};
use claimlock_common::settings::setting::Topic;
use claimlock_common::settings::sources::{RawValues, Sources};
use claimlock_common::settings::{
    ClientSettings, EffectiveSetting, LogSettings, Origin, SettingsError, StepsDatabase, Warning,
    client, steps,
};
use claimlock_common::tls::TlsFiles;
use claimlock_common::trace::Collector;
use claimlock_domain::data_loss::Standbys;
use claimlock_domain::encryption::Encryptor;
use claimlock_domain::limits::TenantRetention;
use claimlock_domain::name::Tenant;
use claimlock_domain::quota::Quotas;
pub(crate) use init_args::InitArgs;
pub use ledger::LedgerAccess;
pub use quorum::LockQuorum;
pub use redis_url::RedisUrl;
pub(crate) use store::{Fsync, RedisAccess};

/// The server's settings. `docs/configuration.md` lists their defaults and ranges.
#[derive(Debug, Clone)]
pub struct Config {
    /// Whether unsafe configurations are refused; `None` refuses only the dangerous ones.
    pub strict: Option<bool>,
    /// The gRPC listen address.
    pub grpc_addr: SocketAddr,
    /// The HTTP listen address for health checks and metrics.
    pub http_addr: SocketAddr,
    /// Whether the gRPC port also serves the HTTP API.
    pub http_api: bool,
    /// The TLS files of the gRPC port; `None` means plaintext.
    pub tls: Option<TlsFiles>,
    /// Whether plaintext is allowed on a non-loopback address.
    pub insecure: bool,
    /// The accepted credentials; `None` disables authentication.
    pub credentials_file: Option<PathBuf>,
    /// Whether a non-loopback address is allowed without authentication.
    pub no_credentials: bool,
    /// The Redis URL; `None` starts the embedded store.
    pub redis_url: Option<RedisUrl>,
    /// Credentials and TLS files for Redis.
    pub redis_access: RedisAccess,
    /// The Redis connection pool size.
    pub redis_connections: u32,
    /// Whether an unreadable eviction policy counts as `noeviction`.
    pub redis_assume_noeviction: bool,
    /// The maximum batch size of a script call.
    pub redis_batch_size: u32,
    /// The timeout of one Redis request.
    pub store_timeout: Duration,
    /// The configured data directory. [`Config::effective_data_dir`] applies the default.
    pub data_dir: Option<PathBuf>,
    /// The fsync policy of the embedded store.
    pub embedded_fsync: Fsync,
    /// The configured memory limit of the embedded store, in bytes; zero means unlimited.
    pub embedded_max_memory: Option<u64>,
    /// Whether new claims are refused while a loss of claims is unacknowledged.
    pub refuse_claims_after_data_loss: bool,
    /// The operator's name for a loss in Redis that the server cannot detect.
    pub record_data_loss: Option<String>,
    /// Where locks are taken; `None` keeps them in the main store.
    pub lock_quorum: Option<LockQuorum>,
    /// Connection settings of the ledger.
    pub ledger: LedgerAccess,
    /// The cap on the lifetime of cache entries; always `None` without a ledger.
    pub ledger_cache_ttl: Option<Duration>,
    /// Whether claims run on the ledger alone.
    pub no_ledger_cache: bool,
    /// Which failovers of the ledger may lose commits.
    pub ledger_standbys: Standbys,
    /// Whether a failover that the cache cannot vouch for counts as a loss of the ledger. It
    /// applies only with `refuse_claims_after_data_loss`.
    pub refuse_claims_after_possible_data_loss: bool,
    /// Whether spans have keys, scopes and resources.
    pub trace_identifiers: bool,
    /// The applications' databases to monitor.
    pub steps_databases: Vec<StepsDatabase>,
    /// Encrypts responses and checkpoints at rest.
    pub encryptor: Encryptor,
    /// Whether new responses are stored compressed.
    pub compress_responses: bool,
    /// The maximum retention that a client may request.
    pub max_retention: Duration,
    /// Lower retention limits of individual tenants.
    pub tenants: HashMap<Tenant, TenantRetention>,
    /// `--token-retention`: how long spent tokens and a lock's last fencing token are kept.
    pub memory: Duration,
    /// The maximum body size of a stored response, in bytes.
    pub max_response_body: usize,
    /// The maximum total size of a stored response's headers, in bytes.
    pub max_response_headers: usize,
    /// How long to keep serving after SIGTERM while readiness checks fail.
    pub drain_delay: Duration,
    /// The maximum time from SIGTERM to exit; at least `drain_delay`.
    pub drain_grace: Duration,
    /// Whether the end of standard input acts like SIGTERM.
    pub exit_on_stdin_close: bool,
    /// The maximum number of gRPC connections.
    pub max_connections: u32,
    /// The bytes that requests and responses may use beyond each connection's allowance.
    pub request_memory: usize,
    /// The age at which a connection is closed gracefully; `None` means never.
    pub max_connection_age: Option<Duration>,
    /// The time after which a resumable call or stream is drained; `None` means never.
    pub max_stream_duration: Option<Duration>,
    /// Per-tenant rate limits and quotas.
    pub quotas: Quotas,
    /// How many tenants get their own metric label.
    pub metrics_tenants: u32,
    /// The log format and level.
    pub log: LogSettings,
}

impl Config {
    /// The data directory of the embedded store.
    ///
    /// # Errors
    ///
    /// If none is configured and the user has no home directory.
    pub fn effective_data_dir(&self) -> Result<PathBuf, SettingsError> {
        self.data_dir
            .clone()
            .or_else(store::default_data_dir)
            .ok_or_else(|| {
                SettingsError::new(
                    "data-dir (from default): the user has no home directory; \
                     set --data-dir or --redis-url",
                )
            })
    }

    /// The memory limit of an embedded store that fits this process's container, if that has one.
    pub fn derived_embedded_memory(&self) -> Option<u64> {
        let (container, requests) = (cgroup::memory_limit()?, self.request_memory as u64);
        Some(store::embedded_memory_within(container, requests))
    }
}

impl Default for Config {
    fn default() -> Self {
        resolve::defaults()
    }
}

/// The result of loading the server's configuration.
#[derive(Debug, Clone)]
pub(crate) struct LoadedConfig {
    /// The parsed settings.
    pub settings: Config,
    /// The effective values for display, in the order of the help.
    pub effective: Vec<EffectiveSetting>,
    /// The trace export settings, if export is enabled.
    pub traces: Option<Collector>,
    /// To be logged once logging has started.
    pub warnings: Vec<Warning>,
    /// Whether the settings only say how to reach servers, so that the defaults describe none.
    pub is_for_client: bool,
    /// The error of a server that would be open to other machines.
    protection: Result<(), SettingsError>,
}

/// The flags and variables of the server.
#[derive(Args)]
pub(crate) struct SettingsArgs {
    #[command(flatten)]
    flags: Flags<Self>,
}

impl Topics for SettingsArgs {
    const TOPICS: &[&[Topic]] = &[schema::SERVER];
}

impl SettingsArgs {
    /// Loads the settings from all sources.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or a setting is invalid.
    pub(crate) fn read(&self) -> Result<LoadedConfig, SettingsError> {
        let loaded = self.read_without_listening()?;
        loaded.protection.clone()?;
        Ok(loaded)
    }

    /// For a command that opens no port. It may run in an image, which sets a public address.
    pub(crate) fn read_without_listening(&self) -> Result<LoadedConfig, SettingsError> {
        let file = read_file(&self.flags.0)?;
        resolve::load(&self.flags.0, &file)
    }
}

/// The flags and variables of both the server and its clients.
#[derive(Args)]
pub(crate) struct AllSettingsArgs {
    #[command(flatten)]
    flags: Flags<Self>,
}

impl Topics for AllSettingsArgs {
    const TOPICS: &[&[Topic]] = &[schema::SERVER, &[client::TOPIC]];
}

impl AllSettingsArgs {
    /// Loads the settings from all sources.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or a setting is invalid.
    pub(crate) fn read(&self) -> Result<(LoadedConfig, ClientSettings), SettingsError> {
        let file = read_file(&self.flags.0)?;
        let mut server = resolve::load(&self.flags.0, &file)?;
        let warnings = &mut server.warnings;
        warnings.retain(|warning| !strict::is_about_client_variable(warning));
        let mut sources = Sources::new(&self.flags.0, &file.client);
        if server.settings.steps_databases.is_empty() {
            server.settings.steps_databases = steps::read(&mut sources)?;
        }
        let client = client::read(sources)?;
        let Config {
            redis_url,
            data_dir,
            ledger,
            lock_quorum,
            ..
        } = &server.settings;
        let names_store = redis_url.is_some()
            || data_dir.is_some()
            || ledger.url.is_some()
            || lock_quorum.is_some();
        let is_elsewhere = file.client.contains_key("endpoint") || !is_local(&client.endpoint);
        server.is_for_client = file.server.is_empty() && !names_store && is_elsewhere;
        if !server.is_for_client {
            server.protection.clone()?;
        }
        Ok((server, client))
    }

    /// Whether `--strict` is set on the command line, rather than in the environment or the file.
    pub(crate) fn has_strict_flag(&self) -> bool {
        let strict = self.flags.0.get(schema::STRICT.name);
        strict.is_some_and(|value| value.origin == Origin::Flag)
    }
}

fn read_file(flags: &RawValues) -> Result<ConfigFile, SettingsError> {
    ConfigFile::read(flags, Some(schema::FILE_LAYOUT))
}

/// Checks every key of a client command's `--config` file. The command itself reads only the
/// `[client]` table, so it would ignore an `endpoint` outside it and call the wrong server.
pub(crate) fn check_file(matches: &ArgMatches) -> Result<(), SettingsError> {
    // Not every command has the flag.
    if matches.try_contains_id(CONFIG.name).unwrap_or(false) {
        let value = flags::value(matches, &CONFIG);
        read_file(&RawValues::from_iter(value.map(|path| (CONFIG.name, path))))?;
    }
    Ok(())
}

/// Whether the endpoint can be that of `claimlock serve` with the defaults, on this machine.
fn is_local(endpoint: &str) -> bool {
    let address = endpoint
        .split_once("://")
        .map_or(endpoint, |(_, rest)| rest);
    let hosts = ["127.", "localhost", "[::1]"];
    !address.contains(',') && hosts.iter().any(|host| address.starts_with(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_that_can_be_printed_shows_the_password() {
        let url = "redis://user:tr0ub4dor@localhost";
        let settings = Config {
            redis_url: Some(RedisUrl::parse(url).expect("it is a valid URL")),
            ..Config::default()
        };
        let error = SettingsError::new(format!("data-dir: no folder {url}"));
        for text in [
            format!("{settings:?}"),
            format!("{error:?}"),
            error.to_string(),
        ] {
            assert!(text.contains("redis://user:***@localhost"), "{text}");
            assert!(!text.contains("tr0ub4dor"), "{text}");
        }
    }

    #[test]
    fn explicit_data_dir_is_unchanged() {
        let settings = Config {
            data_dir: Some("relative/folder".into()),
            ..Config::default()
        };
        assert_eq!(settings.effective_data_dir(), Ok("relative/folder".into()));
    }
}
