//! Checks ACL permissions by running each required command.
//!
//! Redis checks permissions before it validates arguments. Hash and sorted-set writes are therefore
//! sent with invalid arguments, which tests the permission without creating a key that has no TTL.

use super::scripts::{scratch_claim, scratch_lock};
use super::{Probe, QueryError, Shard, replication};
use crate::redis_endpoint::{Discovery, Endpoint};
use crate::store::connector::{BadUrl, ConnectOptions, Connector};
use crate::store::keys;
use crate::store::keys::InstanceId;
use redis::{Cmd, RedisError};
use std::collections::BTreeSet;

const SCRATCH_TTL_MS: u64 = 5_000;
pub(crate) const CLUSTER_COMMANDS: [&str; 3] = ["cluster|info", "cluster|nodes", "cluster|slots"];

/// The result of the permission check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Permissions {
    /// The Redis user that was checked.
    pub user: String,
    /// Missing permissions, without duplicates.
    pub missing: Vec<MissingPermission>,
}

/// A required permission that the user lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MissingPermission {
    /// A command, in ACL syntax: `command|subcommand`.
    Command(String),
    /// Keys with this prefix.
    Keys(&'static str),
    /// Channels with this prefix.
    Channels(&'static str),
}

/// Returns a least-privilege `ACL SETUSER` command with a `PASSWORD` placeholder. `user` defaults
/// to the user in `options`, then to `claimlock`.
pub fn minimal_acl(user: Option<&str>, options: Option<ConnectOptions>) -> Result<String, BadUrl> {
    let connector = options.map(Connector::new).transpose()?;
    let login = connector
        .as_ref()
        .map(|connector| connector.info().redis_settings());
    let user = user.or_else(|| login?.username()).unwrap_or("claimlock");
    let mut rules = vec![
        MissingPermission::Keys(keys::PREFIX).rule(),
        MissingPermission::Channels(keys::CHANNEL).rule(),
    ];
    let tried = commands(
        &keys::claim(&scratch_claim()).to_vec(),
        &keys::lock(&scratch_lock()).to_vec(),
    );
    let mut names: BTreeSet<_> = tried.into_iter().map(|(name, _)| name).collect();
    // The server can do without INFO and WAIT, so `inspect` does not require them.
    names.extend(["info", "set", "subscribe", "unlink", "wait"]);
    if (connector.as_ref()).is_some_and(|it| it.endpoint().discovery == Discovery::Cluster) {
        names.extend(CLUSTER_COMMANDS);
    }
    // The driver sends SELECT on connect for any database but 0.
    if login.is_some_and(|login| login.db() != 0) {
        names.insert("select");
    }
    rules.extend(names.into_iter().map(|name| format!("+{name}")));
    Ok(set_user(user, &rules.join(" ")))
}

/// Like [`minimal_acl`], for the user on the Sentinels. Returns `None` for any other topology.
pub(crate) fn sentinel_acl(options: &ConnectOptions) -> Option<String> {
    let endpoint = Endpoint::parse(&options.url).ok()?;
    let user = endpoint.sentinel_user.as_deref().unwrap_or("claimlock");
    let rules = "+sentinel|get-master-addr-by-name +sentinel|master +sentinel|sentinels";
    matches!(endpoint.discovery, Discovery::Sentinel(_)).then(|| set_user(user, rules))
}

fn set_user(user: &str, rules: &str) -> String {
    // Revoke existing permissions. `reset` would leave the server's default channel permissions.
    format!("ACL SETUSER {user} reset resetchannels on >PASSWORD {rules}")
}

impl MissingPermission {
    /// The `ACL SETUSER` rule that grants this permission.
    pub(crate) fn rule(&self) -> String {
        match self {
            Self::Command(command) => format!("+{command}"),
            Self::Keys(start) => format!("~{start}*"),
            Self::Channels(start) => format!("&{start}*"),
        }
    }
}

pub(super) async fn inspect(probe: &mut Probe, shard: &Shard, probe_key: &str) -> Permissions {
    let mut missing = Vec::new();
    let mut note = |found: Option<MissingPermission>| {
        if let Some(found) = found
            && !missing.contains(&found)
        {
            missing.push(found);
        }
    };
    let claim = keys::claim(&shard.scratch_claim()).to_vec();
    let lock = keys::lock(&shard.scratch_lock()).to_vec();
    for key in claim.iter().chain(&lock) {
        let mut set = redis::cmd("SET");
        set.arg(key).arg("").arg("PX").arg(SCRATCH_TTL_MS);
        note(check_permission(probe, "set", &set).await);
    }
    for (command, try_command) in commands(&claim, &lock) {
        note(check_permission(probe, command, &try_command).await);
    }
    note(probe.may_subscribe().await);
    let mut write = redis::cmd("SET");
    write.arg(probe_key).arg("").arg("PX").arg(1);
    note(check_permission(probe, "set", &write).await);
    for keys in [claim, lock] {
        note(check_permission(probe, "unlink", redis::cmd("UNLINK").arg(keys)).await);
    }
    if shard.is_cluster() {
        for name in CLUSTER_COMMANDS {
            let words: Vec<_> = name.split('|').collect();
            note(check_permission(probe, name, Cmd::new().arg(words)).await);
        }
    }
    if probe.connector.endpoint().replica_acks > Some(0) {
        note(check_permission(probe, "wait", &replication::immediate_wait()).await);
    }
    Permissions {
        user: probe.user.clone(),
        missing,
    }
}

/// The commands used by Claimlock and its scripts, with arguments that leave no data behind.
fn commands(claim: &[String], lock: &[String]) -> Vec<(&'static str, Cmd)> {
    let [record, response] = claim else {
        unreachable!("a claim has two keys")
    };
    let [holders, ends, ..] = lock else {
        unreachable!("a lock has at least two keys")
    };
    let command = |parts: &[&str]| {
        let mut command = redis::cmd(parts[0]);
        for word in &parts[1..] {
            command.arg(*word);
        }
        command
    };
    let nothing = "return 1";
    let channel = keys::channel(&InstanceId::new());
    vec![
        ("time", command(&["TIME"])),
        ("scan", command(&["SCAN", "0", "COUNT", "1"])),
        ("script|load", command(&["SCRIPT", "LOAD", nothing])),
        (
            "evalsha",
            command(&["EVALSHA", NOOP_SCRIPT_SHA, "1", record]),
        ),
        ("get", command(&["GET", record])),
        ("get", command(&["GET", response])),
        (
            "hset",
            command(&["HSET", holders, "field", "value", "more"]),
        ),
        ("hget", command(&["HGET", holders, "field"])),
        ("hmget", command(&["HMGET", holders, "field"])),
        ("hgetall", command(&["HGETALL", holders])),
        ("hlen", command(&["HLEN", holders])),
        ("hscan", command(&["HSCAN", holders, "0"])),
        ("hdel", command(&["HDEL", holders, "field"])),
        ("exists", command(&["EXISTS", holders])),
        ("zadd", command(&["ZADD", ends, "no number", "member"])),
        ("zcount", command(&["ZCOUNT", ends, "-inf", "+inf"])),
        ("zmscore", command(&["ZMSCORE", ends, "member"])),
        ("zrange", command(&["ZRANGE", ends, "0", "0"])),
        ("zrangebyscore", command(&["ZRANGEBYSCORE", ends, "0", "1"])),
        ("zrevrange", command(&["ZREVRANGE", ends, "0", "0"])),
        (
            "zrevrangebyscore",
            command(&["ZREVRANGEBYSCORE", ends, "1", "0"]),
        ),
        ("zscore", command(&["ZSCORE", ends, "member"])),
        ("ping", command(&["PING"])),
        ("publish", command(&["PUBLISH", &channel, "nothing"])),
        ("zrem", command(&["ZREM", ends, "member"])),
        // An expiry time in the past deletes the key.
        ("pexpireat", command(&["PEXPIREAT", holders, "1"])),
        ("pexpireat", command(&["PEXPIREAT", ends, "1"])),
    ]
}

impl Probe {
    /// Checks SUBSCRIBE, which needs a dedicated connection.
    async fn may_subscribe(&self) -> Option<MissingPermission> {
        let subscribing = async {
            let mut connection = self.connector.pubsub().await?;
            connection
                .subscribe(keys::channel(&InstanceId::new()))
                .await
        };
        match tokio::time::timeout(self.timeout, subscribing).await {
            Ok(Err(error)) => missing_permission("subscribe", &error),
            _ => None,
        }
    }
}

/// SHA-1 of `return 1`. If loading it failed, NOSCRIPT still proves that EVALSHA is permitted.
const NOOP_SCRIPT_SHA: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";

/// Returns `None` if the command succeeds or fails for a reason other than permissions.
async fn check_permission(
    probe: &mut Probe,
    name: &str,
    command: &Cmd,
) -> Option<MissingPermission> {
    match probe.query::<redis::Value>(command).await {
        Err(QueryError::Error(error)) => missing_permission(name, &error),
        _ => None,
    }
}

/// Extracts the missing permission from a NOPERM error.
fn missing_permission(name: &str, error: &RedisError) -> Option<MissingPermission> {
    if error.code() != Some("NOPERM") {
        return None;
    }
    // Redis reports "to run the 'get' command", "one of the channels", "to access a key" or "one of
    // the keys".
    let detail = error.detail().unwrap_or("");
    Some(if detail.contains("to run the") {
        MissingPermission::Command(name.to_owned())
    } else if detail.contains("channel") {
        MissingPermission::Channels(keys::CHANNEL)
    } else if detail.contains("key") {
        MissingPermission::Keys(keys::PREFIX)
    } else {
        MissingPermission::Command(name.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::path::Path;

    fn called_in(dir: &Path, found: &mut BTreeSet<String>) {
        for entry in fs::read_dir(dir).expect("lua/ exists") {
            let path = entry.expect("a readable directory").path();
            if path.is_dir() {
                called_in(&path, found);
                continue;
            }
            // A quorum member's health check requires INFO, and its connection requires SELECT.
            // Complete works without INFO.
            let is_member = path.ends_with("shared/member.lua");
            let is_exempt = |name: &str| match name {
                "INFO" => is_member || path.ends_with("shared/claim_record.lua"),
                name => is_member && name == "SELECT",
            };
            let script = fs::read_to_string(&path).expect("a script");
            for call in script.split("call('").skip(1) {
                let (name, _) = call.split_once('\'').expect("a closing quote");
                if !is_exempt(name) {
                    found.insert(name.to_lowercase());
                }
            }
        }
    }

    #[test]
    fn every_command_that_a_script_calls_is_tried() {
        let mut called = BTreeSet::new();
        called_in(
            Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/lua")),
            &mut called,
        );
        assert!(called.contains("zadd"), "{called:?}");
        let tried = commands(
            &keys::claim(&scratch_claim()).to_vec(),
            &keys::lock(&scratch_lock()).to_vec(),
        );
        let tried = tried.into_iter().map(|(name, _)| name.to_owned());
        let tried: BTreeSet<_> = tried.chain(["set", "unlink"].map(str::to_owned)).collect();
        let forgotten: Vec<_> = called.difference(&tried).collect();
        assert!(forgotten.is_empty(), "{forgotten:?}");
    }
}
