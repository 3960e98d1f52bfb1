//! `claimlock doctor --store-ids`, with which `install.sh` finds out whether two configurations reach
//! the same data. It cannot start a server for that: one on the wrong ledger records a data loss.
//!
//! Scripts run with other versions' binaries, so the output is a stored format; see
//! `docs/internals/stored-formats.md`.

use std::time::Instant;

use crate::app;
use crate::config::Config;
use crate::doctor::MIN_TIMEOUT;
use crate::ledger::Ledger;
use crate::metrics::{Metrics, TenantLimit};
use crate::store::Store;
use claimlock_domain::encryption::Encryptor;

/// Omits a store that is embedded, unreachable or read-only, and a ledger without tables.
pub(in crate::doctor) async fn lines(settings: &Config, nonce: u32) -> Result<String, app::Error> {
    let mut settings = settings.clone();
    let timeout = settings.store_timeout.max(MIN_TIMEOUT) + settings.ledger.timeout;
    (settings.store_timeout, settings.ledger.timeout) = (timeout, timeout);
    (settings.redis_connections, settings.ledger.connections) = (1, 1);
    let deadline = || Instant::now() + timeout;
    let metrics = Metrics::new("", TenantLimit::none());
    let options = app::store_settings(&settings);
    let open = |redis| Store::open(redis, options, Encryptor::off(), metrics.clone());
    let store = app::redis_options(&settings).map(open).transpose()?;
    let open = |options| Ledger::open(options, Encryptor::off(), metrics);
    let ledger = app::ledger_options(&settings).map(open).transpose()?;

    let mut lines = String::new();
    if let Some(store) = &store
        && let Ok((live, lasting)) = store.identify(nonce, deadline()).await
    {
        lines += &format!("redis {live} {lasting}\n");
    }
    if let Some(ledger) = &ledger
        && ledger.identify(deadline()).await.is_ok()
        && let Some(it) = ledger.identity().filter(|it| !it.is_standby)
    {
        lines += &format!("ledger {0}/{1} {0}\n", it.id, it.incarnation);
        if let Ok(true) = ledger.imported(deadline()).await {
            lines += "imported\n";
        }
        if let Some(store) = &store
            && let Ok(true) = store.knows_ledger(it.id, deadline()).await
        {
            lines += "paired\n";
        }
    }
    Ok(lines)
}
