//! The released entry points, which take [`Settings`].

use super::config::Settings;
use crate::app::{self, Error, Listeners};
use crate::ledger::{LedgerSettings, Migrated};
use crate::store::ConnectOptions;
use crate::telemetry::Telemetry;
use tokio_util::sync::CancellationToken;

/// Applies pending ledger migrations.
///
/// # Errors
///
/// Fails if the ledger URL is invalid, PostgreSQL is unreachable or a migration fails.
pub async fn migrate(settings: &Settings) -> Result<Migrated, Error> {
    app::migrate_ledger(&settings.to_config()).await
}

/// The ledger connection settings, or `None` if no ledger is configured.
pub fn ledger_settings(settings: &Settings) -> Option<LedgerSettings> {
    app::ledger_options(&settings.to_config())
}

/// The Redis connection settings, or `None` if the embedded store is used.
pub fn redis_access(settings: &Settings) -> Option<ConnectOptions> {
    app::redis_options(&settings.to_config())
}

impl Listeners {
    /// Binds both ports. Port 0 selects a free port.
    pub async fn bind(settings: &Settings) -> Result<Self, Error> {
        Self::open(&settings.to_config()).await
    }
}

/// Serves until SIGTERM or Ctrl-C. Prints the listen addresses as the first line of stdout.
/// Like [`run`], it always serves the HTTP API, because [`Settings`] has no field for it.
///
/// # Errors
///
/// Fails if the server cannot start or the ledger schema is unusable.
pub async fn run_until_signalled(settings: Settings, telemetry: Telemetry) -> Result<(), Error> {
    app::run_process(settings.to_config(), telemetry).await
}

/// Serves on the listeners until `shutdown` is cancelled, then drains within the grace period.
///
/// # Errors
///
/// Fails if the server cannot start or the ledger schema is unusable.
pub async fn run(
    settings: Settings,
    listeners: Listeners,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    app::run_announced(settings.to_config(), listeners, shutdown, |_| ()).await
}
