//! Checks Sentinel and Cluster discovery, and combines the checks of all primaries.

use std::time::Duration;

use super::{Check, Level, replication, store};
use crate::doctor::redis::{
    CLUSTER_COMMANDS, Deployment, Primary, ProbeResult, SeedError, ShardProblem, Sharding,
    Topology, Unreachable,
};

const CHECK: &str = "topology";

pub(in crate::doctor) fn checks(
    found: &Deployment,
    url: &str,
    timeout: Duration,
    has_ledger: bool,
) -> Vec<Check> {
    let mut checks = check_topology(found);
    if let Topology::Cluster { problems, .. } = &found.topology {
        checks.retain(|check| problems.is_empty() || check.level != Level::Ok);
        checks.extend(problems.iter().map(|(node, why)| check_shard(node, why)));
    }
    for (seed, error) in &found.seed_errors {
        let mut check = match &found.sentinel_acl {
            Some(acl) => check_sentinel(seed, error, acl, timeout),
            None => check_seed(seed, error, timeout),
        };
        // The server needs only one usable seed.
        if !matches!(found.topology, Topology::Unknown) {
            check.level = Level::Warn;
        }
        checks.push(check);
    }
    let is_direct = matches!(found.topology, Topology::Direct);
    let mut node_checks = Vec::new();
    for (address, primary) in &found.primaries {
        let target = if is_direct { url } else { address };
        match primary {
            Ok(primary) => {
                checks.push(store::reachable(&primary.diagnostics, target));
                let results = check_primary(found, primary, has_ledger).into_iter();
                node_checks.extend(results.map(|check| (address.as_str(), check)));
            }
            Err(why) if is_direct => checks.push(store::unreachable(why, target, timeout)),
            Err(why) => checks.push(check_announced(found, why, target, timeout)),
        }
    }
    checks.extend(merge(node_checks, found.primaries.len()));
    checks
}

fn check_topology(found: &Deployment) -> Vec<Check> {
    let primaries = Vec::from_iter(found.primaries.iter().map(|(address, _)| &**address));
    let primaries = primaries.join(", ");
    match &found.topology {
        Topology::Unknown | Topology::Direct => Vec::new(),
        Topology::Sentinel { name, reports, .. } if found.primaries.is_empty() => {
            let named = reports
                .iter()
                .map(|(s, named, _)| format!("{s} names {named}"));
            vec![Check::fail(
                CHECK,
                format!(
                    "the Sentinels have no majority for a primary of {name}: {}",
                    Vec::from_iter(named).join(", ")
                ),
                "list only the Sentinels of one deployment in --redis-url, start those that are \
                 down, and make them monitor the same primary",
            )]
        }
        Topology::Sentinel {
            name,
            reports,
            may_list_peers,
        } => {
            let (responded, listed) = (reports.len(), reports.len() + found.seed_errors.len());
            let mut summary = format!(
                "Sentinel; the primary of {name} is {primaries}; {responded} of {listed} Sentinels \
                 responded"
            );
            if !may_list_peers {
                summary
                    .push_str("; grant +sentinel|sentinels to follow Sentinels that are replaced");
            }
            let outdated = reports.iter().filter(|(_, named, _)| *named != primaries);
            let outdated = outdated.map(|(sentinel, named, is_known)| {
                let (problem, action) = match is_known {
                    true => ("disagrees", "unless a failover is in progress,"),
                    false => (
                        "seems to belong to another deployment",
                        "remove it from --redis-url, or",
                    ),
                };
                Check::warn(
                    CHECK,
                    format!("Sentinel {sentinel} {problem}: it names {named} as the primary"),
                    format!(
                        "{action} check that all Sentinels monitor the same primary and reach each \
                         other: redis-cli SENTINEL CKQUORUM {name}"
                    ),
                )
            });
            [Check::ok(CHECK, summary)]
                .into_iter()
                .chain(outdated)
                .collect()
        }
        Topology::TwoClusters(one, other) => vec![Check::fail(
            CHECK,
            format!("{one} and {other} belong to different clusters"),
            "list only the nodes of one cluster in --redis-url",
        )],
        Topology::Cluster {
            unassigned_slots: count @ 1..,
            ..
        } => vec![Check::fail(
            CHECK,
            format!("Cluster; {count} of 16384 slots have no primary"),
            "assign them with redis-cli --cluster fix HOST:PORT, or with --cluster create for a \
             new cluster",
        )],
        Topology::Cluster { is_up: false, .. } => vec![Check::fail(
            CHECK,
            "Cluster is down (cluster_state:fail)",
            "restart or replace the failed primaries; redis-cli CLUSTER NODES lists them",
        )],
        Topology::Cluster { .. } => vec![Check::ok(
            CHECK,
            format!("Cluster; all slots are assigned to {primaries}"),
        )],
    }
}

fn check_shard(primary: &str, problem: &ShardProblem) -> Check {
    const FIX: &str =
        "unless a failover or resharding is in progress, run redis-cli --cluster fix HOST:PORT";
    const REPLACE: &str = "promote a replica of its shard with redis-cli CLUSTER FAILOVER FORCE, or \
        replace the shard with CLUSTER FORGET and CLUSTER ADDSLOTS";
    let (finding, advice) = match problem {
        ShardProblem::OtherCluster => (
            "now belongs to another cluster, or has lost its cluster configuration".to_owned(),
            REPLACE,
        ),
        ShardProblem::NoAddress(slot) => {
            let finding = format!("another node has the address of slot {slot}'s primary (noaddr)");
            return Check::fail(CHECK, finding, REPLACE);
        }
        ShardProblem::ClusterDown => (
            "reports that the cluster is down (cluster_state:fail)".to_owned(),
            "check that it reaches the other primaries on their bus ports: redis-cli CLUSTER NODES",
        ),
        ShardProblem::Disowns(slots) => {
            let (first, last) = (slots.start(), slots.end());
            (
                format!("does not serve all of slots {first}-{last}, which its peers assign to it"),
                FIX,
            )
        }
        ShardProblem::Migrating(slots) => (
            format!("is migrating slots {slots:?}, whose requests fail until that ends"),
            FIX,
        ),
    };
    Check::fail(CHECK, format!("{primary} {finding}"), advice)
}

fn check_sentinel(address: &str, error: &SeedError, acl: &str, timeout: Duration) -> Check {
    let target = format!("Sentinel {address}");
    let advice = match error {
        SeedError::WrongScheme(_) => return check_seed(address, error, timeout),
        SeedError::Unreachable(Unreachable::PasswordWanted | Unreachable::PasswordWrong) => {
            format!(
                "set --redis-sentinel-user and --redis-sentinel-password-file, or use redis:// if this \
             is not a Sentinel; to create the user, run on each Sentinel: {acl}"
            )
        }
        SeedError::Forbidden => format!("run on each Sentinel: {acl}"),
        SeedError::Rejected(_) => "list the monitored names: redis-cli SENTINEL MASTERS".to_owned(),
        SeedError::Unreachable(Unreachable::Refused) => {
            "start the Sentinel, or check --redis-url; a failover needs a majority of Sentinels"
                .to_owned()
        }
        SeedError::Unreachable(_) => return check_seed(&target, error, timeout),
    };
    Check::fail(CHECK, check_seed(&target, error, timeout).finding, advice)
}

fn check_seed(target: &str, error: &SeedError, timeout: Duration) -> Check {
    match error {
        SeedError::Unreachable(why) => Check {
            check: CHECK,
            ..store::unreachable(why, target, timeout)
        },
        SeedError::WrongScheme(message) => Check::fail(
            CHECK,
            format!("{target}: {message}"),
            "change the scheme of --redis-url; keep rediss for TLS",
        ),
        SeedError::Forbidden => Check::fail(
            CHECK,
            format!("no permission to discover the topology (NOPERM): {target}"),
            format!(
                "on every cluster node, run redis-cli ACL SETUSER USER {}; claimlock doctor --acl \
                 includes these for a redis+cluster:// URL",
                CLUSTER_COMMANDS.map(|name| format!("'+{name}'")).join(" ")
            ),
        ),
        SeedError::Rejected(message) => Check::fail(
            CHECK,
            format!("{target}: {message}"),
            "check that the node supports redis-cli CLUSTER INFO, NODES and SLOTS",
        ),
    }
}

/// Reports an unreachable primary whose address came from discovery, not from the URL.
fn check_announced(
    found: &Deployment,
    why: &Unreachable,
    address: &str,
    timeout: Duration,
) -> Check {
    let settings = match found.topology {
        Topology::Sentinel { .. } => {
            "sentinel monitor, sentinel announce-hostnames, replica-announce-ip"
        }
        _ => {
            "cluster-announce-ip, or cluster-announce-hostname and cluster-preferred-endpoint-type"
        }
    };
    let check = store::unreachable(why, &format!("announced primary {address}"), timeout);
    let advice = match why {
        Unreachable::Refused | Unreachable::UnknownHost | Unreachable::NoAnswer => {
            "check that the node is up, and announces an address that this host can reach"
        }
        Unreachable::Tls(_) => {
            "check --redis-ca-file, and that the node's certificate covers its announced address"
        }
        _ => return check,
    };
    Check::fail(check.check, check.finding, format!("{advice} ({settings})"))
}

fn check_primary(found: &Deployment, primary: &Primary, has_ledger: bool) -> Vec<Check> {
    let is_discovered = !matches!(found.topology, Topology::Direct);
    let mut checks = store::node_checks(&primary.diagnostics, is_discovered);
    checks.extend(replication::check_replicas(found, primary));
    checks.push(store::check_scripts(&primary.diagnostics.scripts));
    let (check, finding) = ("sharding", primary.sharding.describe());
    checks.extend(match primary.sharding {
        Sharding::None => None,
        Sharding::ByTag if !has_ledger => Some(Check::warn(
            check,
            finding,
            "use a ledger, or the provider's Redis Cluster mode",
        )),
        _ => Some(Check::ok(check, finding)),
    });
    if found.primaries.len() > 1 {
        checks.extend(primary.requires_full_coverage.as_ref().map(check_coverage));
    }
    checks
}

fn check_coverage(is_required: &ProbeResult<bool>) -> Check {
    const CHECK: &str = "coverage";
    match is_required {
        Ok(false) => Check::ok(CHECK, "a failed shard does not stop the others"),
        Ok(true) => Check::warn(
            CHECK,
            "one failed shard stops the others (cluster-require-full-coverage yes)",
            "on every node, run redis-cli CONFIG SET cluster-require-full-coverage no, then save \
             it with redis-cli CONFIG REWRITE",
        ),
        Err(error) => store::inconclusive(
            CHECK,
            error,
            "verify that cluster-require-full-coverage is no; this check needs +config|get",
        ),
    }
}

/// Groups results by check and merges equal ones. A result names its primaries unless all share it.
fn merge(results: Vec<(&str, Check)>, primaries: usize) -> impl Iterator<Item = Check> {
    let mut groups: Vec<(Check, Vec<&str>)> = Vec::new();
    for (address, result) in results {
        if let Some((_, addresses)) = groups.iter_mut().find(|(other, _)| *other == result) {
            addresses.push(address);
        } else {
            let last = groups.iter().rposition(|(c, _)| c.check == result.check);
            let index = last.map_or(groups.len(), |last| last + 1);
            groups.insert(index, (result, vec![address]));
        }
    }
    groups.into_iter().map(move |(mut check, addresses)| {
        if addresses.len() < primaries {
            check.finding = format!("{}: {}", addresses.join(", "), check.finding);
        }
        check
    })
}
