//! Counts a primary's replicas and tests their acknowledgements.

use super::{Probe, ProbeError, ProbeResult, server};
use crate::store::replication::Acks;

/// Why a test write was not acknowledged.
pub(crate) enum AckError {
    WaitUnavailable(String),
    Failed(ProbeError),
}

/// Excludes replicas that are still synchronizing. Returns `None` if INFO does not report any count.
pub(super) async fn count_replicas(probe: &mut Probe) -> Option<usize> {
    let info = server::info(probe, "replication").await.ok()?;
    let connected: usize = info.get("connected_slaves")?.parse().ok()?;
    let is_syncing = |line: &&String| line.contains(",state=") && !line.contains(",state=online");
    Some(connected.saturating_sub(info.values().filter(is_syncing).count()))
}

/// Returns `None` if no acknowledgements are configured.
pub(super) async fn test_acks(probe: &mut Probe, key: &str) -> Option<Result<(), AckError>> {
    let acks = Acks::new(probe.connector.endpoint().replica_acks?, probe.timeout)?;
    if let Some(message) = wait_refusal(probe).await {
        return Some(Err(AckError::WaitUnavailable(message)));
    }
    let confirmed = probe.with_timeout(async |c| acks.confirm(c, key).await);
    Some(confirmed.await.map_err(|e| AckError::Failed(e.into())))
}

pub(super) async fn wait_refusal(probe: &mut Probe) -> Option<String> {
    match probe
        .query::<u64>(&immediate_wait())
        .await
        .map_err(ProbeError::from)
    {
        Err(ProbeError::Refused(message)) => Some(message),
        _ => None,
    }
}

/// A WAIT for no replicas, which only tests whether the command is available.
pub(super) fn immediate_wait() -> redis::Cmd {
    redis::cmd("WAIT").arg(0).arg(1).clone()
}

pub(super) async fn requires_full_coverage(probe: &mut Probe) -> ProbeResult<bool> {
    let config = server::config(probe, &["cluster-require-full-coverage"]).await?;
    Ok(config.values().any(|value| value == "yes"))
}
