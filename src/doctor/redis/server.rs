//! Reads the Redis version, role, persistence and memory settings.

use super::{Probe, ProbeError, ProbeResult};
use crate::store::commands::Hello;
use crate::store::warnings::is_new_enough;
use std::collections::HashMap;

/// The identity of a Redis server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Server {
    /// The reported product name, usually `redis` or `valkey`.
    pub product: String,
    /// The product version.
    pub version: String,
    /// The server's role.
    pub role: Role,
}

/// A server's role in its deployment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// A primary.
    Primary,
    /// A replica, with the primary's address if known.
    Replica(Option<String>),
    /// A Redis Cluster primary.
    Cluster,
    /// A Sentinel, which stores no data.
    Sentinel,
}

impl Server {
    /// Whether the version is supported, or `None` if it cannot be parsed.
    pub(crate) fn is_new_enough(&self) -> Option<bool> {
        is_new_enough(&self.product, &self.version)
    }
}

pub(super) async fn inspect(probe: &mut Probe) -> ProbeResult<Server> {
    let info = info(probe, "server").await;
    let properties = match probe.query(&redis::cmd("HELLO")).await {
        Ok(reply) => Hello::from_reply(Ok(reply)).0,
        Err(_) => info.as_ref().map_err(Clone::clone)?.clone(),
    };
    let of = |names: &[&str]| names.iter().find_map(|name| properties.get(*name)).cloned();
    let product = match of(&["server", "server_name"]) {
        Some(product) => product,
        None => "redis".to_owned(),
    };
    let version = of(&["version", "valkey_version", "redis_version"]).unwrap_or_default();
    let mode = of(&["mode", "server_mode", "redis_mode"]);
    let replication = self::info(probe, "replication").await.unwrap_or_default();
    let role = of(&["role"]).or_else(|| replication.get("role").cloned());
    let role = match (mode.as_deref(), role.as_deref()) {
        (Some("sentinel"), _) => Role::Sentinel,
        (_, Some("slave" | "replica")) => Role::Replica(primary_of(&replication)),
        (Some("cluster"), _) => Role::Cluster,
        _ => Role::Primary,
    };
    Ok(Server {
        product,
        version,
        role,
    })
}

fn primary_of(replication: &HashMap<String, String>) -> Option<String> {
    let host = replication.get("master_host")?;
    Some(format!("{host}:{}", replication.get("master_port")?))
}

/// Persistence settings and status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Persistence {
    /// Whether the append-only file (AOF) is enabled, if known.
    pub appendonly: Option<bool>,
    /// The AOF fsync policy: `always`, `everysec` or `no`.
    pub appendfsync: Option<String>,
    /// The snapshot schedule; empty if snapshots are disabled.
    pub save: Option<String>,
    /// Operations whose last attempt failed: AOF write, AOF rewrite or snapshot.
    pub failing: Vec<&'static str>,
}

pub(super) async fn inspect_persistence(probe: &mut Probe) -> ProbeResult<Persistence> {
    let info = info(probe, "persistence").await;
    let config = config(probe, &["appendonly", "appendfsync", "save"]).await;
    let error = error_if_both_failed(&info, &config);
    let (info, config) = (info.unwrap_or_default(), config.unwrap_or_default());
    let statuses = [
        ("aof_last_write_status", "the append-only file"),
        (
            "aof_last_bgrewrite_status",
            "the rewrite of the append-only file",
        ),
        ("rdb_last_bgsave_status", "a snapshot"),
    ];
    let failing = statuses
        .into_iter()
        .filter(|(name, _)| info.get(*name).is_some_and(|status| status != "ok"))
        .map(|(_, what)| what)
        .collect();
    let appendonly = config.get("appendonly").map(|value| value == "yes");
    let appendonly = appendonly.or_else(|| info.get("aof_enabled").map(|value| value == "1"));
    match error {
        Some(error) => Err(error),
        None => Ok(Persistence {
            appendonly,
            appendfsync: config.get("appendfsync").cloned(),
            save: config.get("save").cloned(),
            failing,
        }),
    }
}

/// Memory usage and limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Memory {
    /// `maxmemory-policy`.
    pub policy: Option<String>,
    /// Bytes in use.
    pub used: Option<u64>,
    /// `maxmemory` in bytes; 0 means unlimited.
    pub limit: Option<u64>,
}

pub(super) async fn inspect_memory(probe: &mut Probe) -> ProbeResult<Memory> {
    let info = info(probe, "memory").await;
    let config = config(probe, &["maxmemory", "maxmemory-policy"]).await;
    let error = error_if_both_failed(&info, &config);
    let (info, config) = (info.unwrap_or_default(), config.unwrap_or_default());
    let number = |text: &String| text.parse().ok();
    match error {
        Some(error) => Err(error),
        None => Ok(Memory {
            policy: config
                .get("maxmemory-policy")
                .or_else(|| info.get("maxmemory_policy"))
                .cloned(),
            used: info.get("used_memory").and_then(number),
            limit: config
                .get("maxmemory")
                .or_else(|| info.get("maxmemory"))
                .and_then(number),
        }),
    }
}

fn error_if_both_failed(
    info: &ProbeResult<HashMap<String, String>>,
    config: &ProbeResult<HashMap<String, String>>,
) -> Option<ProbeError> {
    match (info, config) {
        (Err(_), Err(error)) => Some(error.clone()),
        _ => None,
    }
}

pub(super) async fn info(probe: &mut Probe, section: &str) -> ProbeResult<HashMap<String, String>> {
    let mut info = redis::cmd("INFO");
    let text: String = probe.query(info.arg(section)).await?;
    let pairs = text.lines().filter_map(|line| line.split_once(':'));
    Ok(pairs
        .map(|(name, value)| (name.to_owned(), value.trim().to_owned()))
        .collect())
}

pub(super) async fn config(
    probe: &mut Probe,
    names: &[&str],
) -> ProbeResult<HashMap<String, String>> {
    let mut config = redis::cmd("CONFIG");
    config.arg("GET");
    for name in names {
        config.arg(name);
    }
    let settings: HashMap<String, String> = probe.query(&config).await?;
    if settings.is_empty() {
        return Err(ProbeError::Refused(
            "CONFIG GET returned no values".to_owned(),
        ));
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redis_7_and_valkey_are_supported() {
        for (product, version, expected) in [
            ("redis", "6.2.14", Some(false)),
            ("redis", "7.0.0", Some(true)),
            ("redis", "10.0.1", Some(true)),
            ("valkey", "7.2.5", Some(true)),
            ("valkey", "8.1.0", Some(true)),
            ("redis", "255.255.255", Some(true)),
            ("redis", "", None),
            ("other", "unstable", None),
        ] {
            assert_eq!(
                is_new_enough(product, version),
                expected,
                "{product} {version}"
            );
        }
    }
}
