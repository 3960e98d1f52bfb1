//! Checks replicas and their acknowledgements, and reports what a failover can lose.

use super::{Check, store};
use crate::doctor::redis::{AckError, Deployment, Primary, ProbeError, Topology};

pub(in crate::doctor) fn check_replicas(found: &Deployment, primary: &Primary) -> Option<Check> {
    const CHECK: &str = "replicas";
    const ADD_REPLICAS: &str =
        "add or reconnect replicas (redis-cli INFO replication), or lower --redis-replica-acks";
    let required = usize::from(found.replica_acks.unwrap_or(0));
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
        (None, None) if found.replica_acks.is_some() => {
            Check::ok(CHECK, "not counted; this check needs +info")
        }
        (None, None) => Check::warn(
            CHECK,
            "INFO does not show them, so writes wait for none. Unless it shows run_id, new grants \
             also pause for 3 s after each restart or failover",
            "add +info to the Redis user's ACL, or set --redis-replica-acks",
        ),
        (None, Some(0)) if matches!(found.topology, Topology::Direct) => return None,
        (None, _) if let Some(message) = &primary.wait_refusal => Check::warn(
            CHECK,
            format!(
                "writes wait for none, because WAIT failed: {}",
                message.trim_end()
            ),
            "add +wait to the Redis user's ACL; if the provider does not support WAIT, set \
             --redis-replica-acks 0",
        ),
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
    let is_direct = matches!(found.topology, Topology::Direct);
    let primaries = || found.primaries.iter().flat_map(|(_, primary)| primary);
    if !primaries().any(|primary| primary.replicas.map_or(!is_direct, |online| online > 0)) {
        return None;
    }
    let can_wait = |primary: &Primary| primary.replicas.is_some() && primary.wait_refusal.is_none();
    let waits = (found.replica_acks).map_or_else(|| primaries().all(can_wait), |count| count > 0);
    let finding = match (has_ledger, waits) {
        (true, true) => "the ledger protects claims; locks survive if the new primary acknowledged",
        (true, false) => {
            "the ledger protects claims; recent locks can be lost, and are then blocked"
        }
        (false, true) => "claims and locks survive if the new primary acknowledged",
        (false, false) => {
            "can lose recent claims and locks; new claims then wait for an operator by default"
        }
    };
    Some(Check::ok(CHECK, finding))
}
