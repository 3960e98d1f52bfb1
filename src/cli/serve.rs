//! `claimlock serve`.

use std::process::ExitCode;

use clap::Args;

use crate::app;
use crate::config::SettingsArgs;
use claimlock_common::settings::SettingsError;
use claimlock_common::telemetry;
use claimlock_ctl::Error;

const SUMMARY: &str = "\
Main settings:
  --config <PATH>             Configuration file, as written by claimlock init
  --redis-url <URL>           Redis or Valkey [default: embedded store]
  --steps-database-url <URL>  The application's PostgreSQL, for alerts
  --ledger-url <URL>          PostgreSQL that keeps claims if Redis loses them
  --grpc-addr <ADDRESS>       The API [default: 127.0.0.1:7420]
  --http-addr <ADDRESS>       Health and metrics [default: 127.0.0.1:7421]
  --tls-cert-file <PATH>      Certificate; enables TLS
  --tls-key-file <PATH>       Its private key
  --credentials-file <PATH>   Clients' credentials; enables authentication
  --strict                    Refuse all unsafe settings, not just the worst

Run claimlock serve --help for all settings, their variables and examples.";

const EXAMPLES: &str = "\
Flags override environment variables, which override the configuration file. An empty variable is \
treated as unset, or refused if that is dangerous. Run claimlock config to print the effective settings.

Examples:
  With the embedded store, in the user's data directory:
    claimlock serve

  In production, with an external Redis, TLS and authentication:
    claimlock serve --strict --redis-url redis://redis.example.com:6379 \\
        --grpc-addr 0.0.0.0:7420 --http-addr 0.0.0.0:7421 \\
        --tls-cert-file tls.crt --tls-key-file tls.key \\
        --credentials-file credentials.toml

  In a container behind a TLS-terminating proxy, with the URL in a secret:
    CLAIMLOCK_GRPC_ADDR=0.0.0.0:7420 CLAIMLOCK_HTTP_ADDR=0.0.0.0:7421 \\
        CLAIMLOCK_INSECURE=true \\
        CLAIMLOCK_REDIS_URL_FILE=/run/secrets/redis-url \\
        CLAIMLOCK_CREDENTIALS_FILE=/etc/claimlock/credentials.toml \\
        claimlock serve --log-format json

  With a PostgreSQL ledger, so that claims survive Redis data loss:
    CLAIMLOCK_LEDGER_PASSWORD_FILE=/run/secrets/ledger \\
        claimlock serve --redis-url redis://redis.example.com:6379 \\
        --ledger-url postgres://claimlock@db.example.com/claimlock

  With a configuration file generated from the current settings:
    claimlock config > claimlock.toml
    claimlock serve --config claimlock.toml";

/// Run the server until SIGTERM or Ctrl-C
#[derive(Args)]
#[command(after_help = SUMMARY, after_long_help = EXAMPLES)]
pub(in crate::cli) struct Serve {
    #[command(flatten)]
    settings: SettingsArgs,
}

/// Leaves only [`SUMMARY`] in `-h`.
pub(in crate::cli) fn shorten_help(command: clap::Command) -> clap::Command {
    command.mut_args(|arg| arg.hide_short_help(true))
}

impl Serve {
    pub(in crate::cli) async fn run(self) -> Result<ExitCode, Error> {
        let loaded = self.settings.read()?;
        loaded.enforce_strict()?;
        let settings = &loaded.settings;
        if let Some(url) = settings.redis_url.as_ref().filter(|url| url.is_redacted()) {
            return Err(redacted_url_error("redis-url", url));
        }
        let mut members = settings.lock_quorum.iter().flat_map(|q| &q.members);
        if let Some(url) = members.find(|url| url.is_redacted()) {
            return Err(redacted_url_error("lock-quorum-url", url));
        }
        if let Some(url) = settings.ledger.url.as_ref().filter(|url| url.is_redacted()) {
            return Err(redacted_url_error("ledger-url", url));
        }
        let telemetry =
            telemetry::start("claimlock", &loaded.settings.log, loaded.traces.as_ref())?;
        for warning in &loaded.warnings {
            tracing::warn!(about = warning.about.join(" "), "{}", warning.advice);
        }
        app::run_process(loaded.settings, telemetry).await?;
        Ok(ExitCode::SUCCESS)
    }
}

/// The error for a redacted URL copied from the output of `claimlock config`.
pub(in crate::cli) fn redacted_url_error(setting: &str, url: &dyn std::fmt::Display) -> Error {
    Error::Settings(SettingsError::new(format!(
        "{setting}: the password in {url} is a placeholder from claimlock config; use the real \
         password, or read the URL from a file with {setting}-file"
    )))
}
