//! Ledger startup: migrates the schema, publishes the server's limits and runs the sweeper.

use super::Error;
use crate::config::Config;
use crate::ledger::{Ledger, LedgerSettings, MigrateError};
use claimlock_domain::duration::Millis;
use claimlock_domain::limits::Limits;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// The delay between attempts to publish the limits.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The connection settings, or `None` if no ledger is configured.
pub(super) fn settings(settings: &Config, limits: &Limits) -> Option<LedgerSettings> {
    let access = &settings.ledger;
    Some(LedgerSettings {
        url: access.url.as_ref()?.expose_with_defaults(),
        password: access.password.clone(),
        connections: access.connections,
        timeout: access.timeout,
        memory: Millis::rounded_up(settings.memory),
        max_retention: limits.max_retention.clone(),
    })
}

/// Checks or migrates the schema. If PostgreSQL is unavailable, retries in the background so that
/// the server can start and serve cached state. The returned task only finishes if the ledger is
/// permanently unusable.
pub(super) async fn prepare(
    ledger: Ledger,
    may_migrate: bool,
    limits: Limits,
) -> Result<JoinHandle<MigrateError>, Error> {
    let schema = ledger.schema();
    let published = match schema.prepare(may_migrate).await {
        // Applications may call the SQL functions as soon as the server is up, so the limits must
        // be published first.
        Ok(()) => publish_limits(&ledger, &limits).await,
        Err(MigrateError::Away(_)) => false,
        Err(error) => return Err(error.into()),
    };
    Ok(tokio::spawn(async move {
        if let Err(error) = schema.prepare_with_retry(may_migrate).await {
            return error;
        }
        while !published && !publish_limits(&ledger, &limits).await {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        match ledger.sweep().await {}
    }))
}

/// Stores the limits enforced by the application-facing SQL functions. Returns `true` on success.
async fn publish_limits(ledger: &Ledger, limits: &Limits) -> bool {
    let configure = ledger.configure(limits, Instant::now() + ledger.timeout());
    configure
        .await
        .inspect_err(|failure| tracing::debug!(?failure, "failed to publish limits to the ledger"))
        .is_ok()
}
