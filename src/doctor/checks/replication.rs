//! Checks replicas and their acknowledgements, and reports what a failover can lose.

use super::{Check, store};
use crate::doctor::redis::{AckError, Deployment, Primary, ProbeError, Topology};

pub(in crate::doctor) fn check_replicas(found: &Deployment, primary: &Primary) -> Option<Check> {
    const CHECK: &str = "replicas";
    const ADD_REPLICAS: &str =
        "add or reconnect replicas (redis-cli INFO replication), or lower --redis-replica-acks";
    let required = usize::from(found.replica_acks);
    Some(match (&primary.acks, primary.replicas) {
        (Some(Err(AckError::WaitUnavailable(message))), _) => Check::fail(
            CHECK,
            format!(
                "--redis-replica-acks needs WAIT, which failed: {}",
                message.trim_end()
            ),
            "grant +wait; if the provider does not support WAIT, set --redis-replica-acks 0 and \
             protect claims with --ledger-url",
        ),
        (Some(Err(_)), Some(online)) if online < required => Check::fail(
            CHECK,
            format!("{online} online, but --redis-replica-acks is {required}"),
            ADD_REPLICAS,
        ),
        (Some(Err(AckError::Failed(ProbeError::Refused(message)))), _) => {
            Check::fail(CHECK, message, ADD_REPLICAS)
        }
        (Some(Err(AckError::Failed(error))), _) => store::inconclusive(CHECK, error, ADD_REPLICAS),
        (Some(Ok(())), online) => {
            let mut finding = format!("{required} acknowledged a test write");
            if online == Some(required) {
                finding.push_str("; none is spare, so requests fail while a node is down");
            }
            Check::ok(CHECK, finding)
        }
        (None, None | Some(0)) if matches!(found.topology, Topology::Direct) => return None,
        (None, None) => Check::ok(CHECK, "not counted; this check needs +info"),
        (None, Some(0)) => Check::warn(
            CHECK,
            "none online, so the primary cannot fail over",
            "add a replica on another host (REPLICAOF, or CLUSTER REPLICATE on a cluster)",
        ),
        (None, Some(online)) => Check::ok(CHECK, format!("{online} online")),
    })
}

/// Returns `None` if Redis is not replicated.
pub(in crate::doctor) fn check_failover(found: &Deployment, has_ledger: bool) -> Option<Check> {
    const CHECK: &str = "failover";
    const RISK: &str = "can lose recent claims and locks, causing duplicate work";
    const ADVICE: &str =
        "protect claims with --ledger-url, or reduce the risk with --redis-replica-acks 1";
    let is_direct = matches!(found.topology, Topology::Direct);
    let mut primaries = found.primaries.iter().flat_map(|(_, primary)| primary);
    if !primaries.any(|primary| primary.replicas.map_or(!is_direct, |online| online > 0)) {
        return None;
    }
    let finding = match (has_ledger, found.replica_acks > 0) {
        (true, true) => "the ledger protects claims; locks survive if the new primary acknowledged",
        (true, false) => "the ledger protects claims; recent locks can be lost",
        (false, true) => "claims and locks survive if the new primary acknowledged",
        // Not a warning: behind a plain URL, a replica may be a backup that is never promoted.
        (false, false) if is_direct => &format!("{RISK}; {ADVICE}"),
        (false, false) => return Some(Check::warn(CHECK, RISK, ADVICE)),
    };
    Some(Check::ok(CHECK, finding))
}
