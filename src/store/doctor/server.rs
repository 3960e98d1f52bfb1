//! What a Redis is, and how it was set up to keep what it is given.

use super::super::health::{OLDEST_VERSION, hello};
use super::{Probe, ProbeError, ProbeResult};
use std::collections::HashMap;

/// What a Redis is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// `redis` or `valkey`, or what else it calls itself.
    pub product: String,
    /// Its own version.
    pub version: String,
    /// Its part among others.
    pub role: Role,
}

/// The part of a Redis among others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// It takes writes.
    Primary,
    /// It copies another, at this address where it tells.
    Replica(Option<String>),
    /// One node of a cluster.
    Cluster,
    /// It watches others, and holds nothing.
    Sentinel,
}

impl Server {
    /// Whether the scripts can run on it; none where its version is no number.
    pub fn is_new_enough(&self) -> Option<bool> {
        is_new_enough(&self.product, &self.version)
    }
}

/// Whether the scripts can run on this version of `redis` or `valkey`; none where it is no number.
pub fn is_new_enough(product: &str, version: &str) -> Option<bool> {
    let major: u32 = version.split('.').next()?.parse().ok()?;
    // Valkey began as 7.2.
    Some(product == "valkey" || major >= OLDEST_VERSION)
}

pub(super) async fn inspect(probe: &mut Probe) -> ProbeResult<Server> {
    let info = info(probe, "server").await;
    let properties = match probe.with_timeout(async |c| hello(c).await).await {
        Ok(properties) => properties,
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
        (Some("cluster"), _) => Role::Cluster,
        (_, Some("slave" | "replica")) => Role::Replica(primary_of(&replication)),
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

/// What it keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Persistence {
    /// Whether it has an append-only file; none where that cannot be seen.
    pub appendonly: Option<bool>,
    /// When it writes that to the disk: `always`, `everysec` or `no`.
    pub appendfsync: Option<String>,
    /// When it takes snapshots; empty for never.
    pub save: Option<String>,
    /// What failed the last time it was tried: the append-only file, its rewrite, a snapshot.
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

/// How much it may hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Memory {
    /// `maxmemory-policy`.
    pub policy: Option<String>,
    /// Bytes in use.
    pub used: Option<u64>,
    /// Bytes that it may use; 0 for no limit of its own.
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

/// Why neither tells anything; none where one does.
fn error_if_both_failed(
    info: &ProbeResult<HashMap<String, String>>,
    config: &ProbeResult<HashMap<String, String>>,
) -> Option<ProbeError> {
    match (info, config) {
        (Err(_), Err(error)) => Some(error.clone()),
        _ => None,
    }
}

async fn info(probe: &mut Probe, section: &str) -> ProbeResult<HashMap<String, String>> {
    let mut info = redis::cmd("INFO");
    let text: String = probe.query(info.arg(section)).await?;
    let pairs = text.lines().filter_map(|line| line.split_once(':'));
    Ok(pairs
        .map(|(name, value)| (name.to_owned(), value.trim().to_owned()))
        .collect())
}

async fn config(probe: &mut Probe, names: &[&str]) -> ProbeResult<HashMap<String, String>> {
    let mut config = redis::cmd("CONFIG");
    config.arg("GET");
    for name in names {
        config.arg(name);
    }
    let settings: HashMap<String, String> = probe.query(&config).await?;
    if settings.is_empty() {
        return Err(ProbeError::Refused("CONFIG GET tells nothing".to_owned()));
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_new_enough_from_redis_7_and_in_every_valkey() {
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
