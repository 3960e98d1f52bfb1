//! Checks for unacknowledged data losses, through the server and directly in the stores.

use std::time::Instant;

use claimlock_client::proto::DataLoss;
use claimlock_client::{Failure, FailureKind};

use super::{Check, MIN_TIMEOUT};
use crate::app;
use crate::config::Config;
use crate::coordinator::sync_data_losses;
use crate::ledger::Ledger;
use crate::metrics::{Metrics, TenantLimit};
use crate::store::Store;
use crate::store::embedded::inspect::{ServerStatus, inspect};
use claimlock_ctl::{DATA_LOSS_ADVICE as ADVICE, describe_data_loss as describe};
use claimlock_domain::data_loss::{FAILOVER, LEDGER, REDIS};
use claimlock_domain::encryption::Encryptor;

const CHECK: &str = "data loss";

/// An argument is `None` if its source is unreachable, which another check reports.
pub(in crate::doctor) fn checks(
    from_server: Option<Result<Vec<DataLoss>, Failure>>,
    from_stores: Option<Vec<DataLoss>>,
    refuses_claims: bool,
) -> Vec<Check> {
    use FailureKind::{Forbidden, Unauthenticated};
    let losses = match (from_server, from_stores) {
        (Some(Ok(losses)), Some(stored)) if losses.is_empty() => stored,
        (Some(Ok(losses)), _) | (_, Some(losses)) => losses,
        (Some(Err(failure)), None) => {
            let finding = format!("not checked: {failure}");
            return vec![match failure.kind {
                Forbidden | Unauthenticated => Check::ok(CHECK, finding),
                _ => Check::warn(CHECK, finding, "check the server log"),
            }];
        }
        (None, None) => return Vec::new(),
    };
    if losses.is_empty() {
        return vec![Check::ok(CHECK, "no unacknowledged loss is recorded")];
    }
    let check = |loss: &DataLoss| {
        if refuses_claims && [REDIS, LEDGER, FAILOVER].contains(&loss.store()) {
            let advice = format!("it stops new claims; {ADVICE}");
            return Check::fail(CHECK, describe(loss), advice);
        }
        Check::warn(CHECK, describe(loss), ADVICE)
    };
    losses.iter().map(check).collect()
}

/// Needs neither a running server nor a credential for one, and writes nothing.
pub(in crate::doctor) async fn read_stores(settings: &Config) -> Option<Vec<DataLoss>> {
    let mut settings = settings.clone();
    let timeout = settings.store_timeout.max(MIN_TIMEOUT) + settings.ledger.timeout;
    (settings.store_timeout, settings.ledger.timeout) = (timeout, timeout);
    (settings.redis_connections, settings.ledger.connections) = (1, 1);
    // The URL may be valid only while this exists.
    let embedded;
    let redis = match app::redis_options(&settings) {
        Some(options) => options,
        None => {
            embedded = inspect(&settings.effective_data_dir().ok()?, "".as_ref(), timeout).await;
            let Ok(ServerStatus::Running(running)) = &embedded else {
                return None;
            };
            running.url().as_str().into()
        }
    };
    let metrics = Metrics::new("", TenantLimit::none());
    let open = |options| Ledger::open(options, Encryptor::off(), metrics.clone());
    let ledger = app::ledger_options(&settings).map(open).transpose().ok()?;
    let options = app::store_settings(&settings);
    let store = Store::open(redis, options, Encryptor::off(), metrics).ok()?;
    let losses = sync_data_losses(&store, ledger.as_ref(), None, Instant::now() + timeout).await;
    Some(
        losses
            .ok()?
            .into_iter()
            .map(crate::rpc::data_loss_to_proto)
            .collect(),
    )
}
