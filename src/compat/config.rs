//! The released settings. They gain no fields: a later setting has its default when they are used.

use crate::config::{
    AllSettingsArgs, ClientSettings, Config, EffectiveSetting, Fsync, LedgerAccess, LoadedConfig,
    LockQuorum, LogSettings, RedisAccess, RedisUrl, SettingsArgs, SettingsError, Traces, Warning,
};
use crate::domain::encryption::Encryptor;
use crate::domain::limits::TenantRetention;
use crate::domain::name::Tenant;
use crate::domain::quota::Quotas;
use crate::tls::TlsFiles;
use clap::ArgMatches;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Defines [`Settings`], and its conversions from and to [`Config`]. Two settings have no field, so
/// they travel inside the ledger's URL and the encryptor.
macro_rules! settings {
    ($($(#[$doc:meta])* pub $field:ident: $type:ty,)*) => {
        /// The server's settings. `docs/configuration.md` lists their defaults and ranges.
        #[derive(Debug, Clone)]
        pub struct Settings {
            $($(#[$doc])* pub $field: $type,)*
        }

        impl Settings {
            fn from_config(mut config: Config) -> Self {
                if let Some(url) = &mut config.ledger.url {
                    url.released_cache_ttl = config.ledger_cache_ttl;
                }
                config.sealer = config.sealer.with_compression(config.compress_responses);
                Self { $($field: config.$field,)* }
            }

            pub(super) fn to_config(&self) -> Config {
                Config {
                    ledger_cache_ttl: self.ledger.url.as_ref().and_then(|url| url.released_cache_ttl),
                    compress_responses: self.sealer.compresses(),
                    $($field: self.$field.clone(),)*
                    ..Config::default()
                }
            }
        }
    };
}

settings! {
    /// Whether to refuse to serve with an unsafe configuration, instead of warning.
    pub strict: bool,
    /// The gRPC listen address.
    pub grpc_addr: SocketAddr,
    /// The HTTP listen address for health checks and metrics.
    pub http_addr: SocketAddr,
    /// The TLS files of the gRPC port; `None` means plaintext.
    pub tls: Option<TlsFiles>,
    /// Whether plaintext is allowed on a non-loopback address.
    pub insecure: bool,
    /// The accepted credentials; `None` disables authentication.
    pub credentials_file: Option<PathBuf>,
    /// The Redis URL; `None` starts the embedded store.
    pub redis_url: Option<RedisUrl>,
    /// Credentials and TLS files for Redis.
    pub redis_access: RedisAccess,
    /// The Redis connection pool size.
    pub redis_connections: u32,
    /// The maximum batch size of a script call.
    pub redis_calls_at_once: u32,
    /// The timeout of one Redis request.
    pub store_timeout: Duration,
    /// The configured data directory. [`Settings::data_folder`] applies the default.
    pub data_dir: Option<PathBuf>,
    /// The fsync policy of the embedded store.
    pub embedded_fsync: Fsync,
    /// Where locks are taken; `None` keeps them in the main store.
    pub lock_quorum: Option<LockQuorum>,
    /// Connection settings of the ledger.
    pub ledger: LedgerAccess,
    /// Encrypts responses and checkpoints at rest.
    pub sealer: Encryptor,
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

impl Settings {
    /// The data directory of the embedded store.
    ///
    /// # Errors
    ///
    /// If none is configured and the user has no home directory.
    pub fn data_folder(&self) -> Result<PathBuf, SettingsError> {
        self.to_config().data_folder()
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self::from_config(Config::default())
    }
}

/// The result of loading the server's configuration.
#[derive(Debug, Clone)]
pub struct LoadedSettings {
    /// The parsed settings.
    pub settings: Settings,
    /// The effective values for display, in the order of the help.
    pub in_force: Vec<EffectiveSetting>,
    /// The trace export settings, if export is enabled.
    pub traces: Option<Traces>,
    /// To be logged once logging has started.
    pub warnings: Vec<Warning>,
}

impl LoadedSettings {
    fn from_config(loaded: LoadedConfig) -> Self {
        Self {
            settings: Settings::from_config(loaded.settings),
            in_force: loaded.in_force,
            traces: loaded.traces,
            warnings: loaded.warnings,
        }
    }
}

impl SettingsArgs {
    /// Loads the settings from all sources.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or a setting is invalid.
    pub fn load(&self, _matches: &ArgMatches) -> Result<LoadedSettings, SettingsError> {
        self.read().map(LoadedSettings::from_config)
    }
}

impl AllSettingsArgs {
    /// Loads the settings from all sources.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or a setting is invalid.
    pub fn load(
        &self,
        _matches: &ArgMatches,
    ) -> Result<(LoadedSettings, ClientSettings), SettingsError> {
        let (server, client) = self.read()?;
        Ok((LoadedSettings::from_config(server), client))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Args as _, FromArgMatches as _};

    #[test]
    fn settings_without_a_field_are_kept() {
        let flags =
            "serve --ledger-url postgres://db/ledger --ledger-cache-ttl 1h --compress-responses";
        let command = SettingsArgs::augment_args(clap::Command::new("serve"));
        let matches = command.get_matches_from(flags.split(' '));
        let args = SettingsArgs::from_arg_matches(&matches).unwrap();
        let config = args.load(&matches).unwrap().settings.to_config();
        assert_eq!(config.ledger_cache_ttl, Some(Duration::from_secs(3600)));
        assert!(config.compress_responses);
    }
}
