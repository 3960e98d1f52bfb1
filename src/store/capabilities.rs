//! The capability probe of the server and `doctor`: whether a Redis can run the scripts, and which
//! keys one call may use. It tests behaviour, because compatible servers report arbitrary versions.

use super::commands::{self, query_all};
use super::errors::is_internal;
use super::sharding::{self, Sharding};
use super::warnings::OLDEST_VERSION;
use super::{WATCH_LOG_TARGET, keys};
use redis::aio::MultiplexedConnection;
use redis::{RedisResult, Script};
use std::time::{Duration, Instant};

const SOURCE: &str = include_str!("capabilities.lua");
/// Enough keys that they do not all land on one shard by chance.
const SAMPLE_KEYS: usize = 24;
/// A provider can reshard or reconfigure a database without restarting it.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// Some proxies refuse keys that span shards with the same code as a timeout. Such an error counts
/// only if it recurs in this many further probes, and is tested again sooner.
const CONFIRMATIONS: usize = 2;
const DOUBTFUL_PROBE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Capabilities {
    /// Why neither claims nor locks can work.
    pub(crate) problem: Option<String>,
    /// Whether the problem is that it cannot load the scripts.
    pub(super) is_too_old: bool,
    /// Why some requests will fail.
    pub(crate) warning: Option<String>,
    pub(crate) sharding: Sharding,
    /// Whether a stricter sharding is ruled out.
    pub(super) is_conclusive: bool,
    /// Whether the sharding was inferred from an error that does not name it.
    is_doubtful: bool,
    /// `None` if the next health check must probe.
    pub(super) valid_until: Option<Instant>,
}

impl Capabilities {
    /// Writes nothing. A cluster node needs an unused key in one of its slots.
    /// An error, such as LOADING, says nothing about the capabilities.
    pub(crate) async fn probe(
        connection: &mut MultiplexedConnection,
        cluster_key: Option<&str>,
    ) -> RedisResult<Self> {
        let mut found = Self::probe_once(connection, cluster_key).await?;
        for _ in 0..CONFIRMATIONS {
            if found.is_doubtful {
                let again = Self::probe_once(connection, cluster_key).await?;
                found = std::cmp::min_by_key(again, found, |it| it.sharding);
            }
        }
        Ok(found)
    }

    async fn probe_once(
        connection: &mut MultiplexedConnection,
        cluster_key: Option<&str>,
    ) -> RedisResult<Self> {
        let mut key_sets = vec![vec![cluster_key.unwrap_or(keys::PROBE).to_owned()]];
        if cluster_key.is_none() {
            key_sets.push((0..).take(SAMPLE_KEYS).map(keys::probe).collect());
            key_sets.push(sharding::SAME_SLOT_TAGS.map(keys::probe).into());
        }
        let (script, mut pipeline) = (Script::new(SOURCE), redis::pipe());
        pipeline.load_script(&script);
        for keys in key_sets {
            pipeline.invoke_script(&script.key(keys));
        }
        let mut replies = query_all(connection, &pipeline).await?.into_iter();
        let [loaded, refused, any_slots, one_slot] =
            std::array::from_fn(|_| replies.next().unwrap_or(Ok(redis::Value::Nil)));

        let mut found = Self::default();
        for (reply, sharding) in [(any_slots, Sharding::BySlot), (one_slot, Sharding::ByTag)] {
            found.is_conclusive = reply.is_ok();
            match reply {
                Err(error) if sharding::is_cross_slot(&error) => {}
                Err(error) if refused.is_ok() && error.code() == Some("ERR") => {
                    found.is_doubtful = true;
                }
                _ => break,
            }
            found.sharding = sharding;
        }
        match (loaded, commands::parse::<Vec<String>>(refused)) {
            (Err(error), _) if is_internal(&error) => {
                found.is_too_old = true;
                found.problem = Some(format!(
                    "Redis {OLDEST_VERSION}.0 or newer, or Valkey, is required: this server cannot \
                     load scripts with a #!lua header"
                ));
            }
            (_, Ok(refused)) => found.classify(&refused),
            (_, Err(error)) if is_internal(&error) || error.to_string().contains("'evalsha'") => {
                let detail = error.detail().unwrap_or_default();
                found.problem = Some(format!("redis refused a script that calls TIME: {detail}"));
            }
            // An ACL may allow the keys of claims and locks, but not the probe's.
            (_, Err(error)) if error.code() == Some("NOPERM") => {}
            (_, Err(error)) => return Err(error),
        }
        let interval = match found.is_doubtful {
            true => DOUBTFUL_PROBE_INTERVAL,
            false => PROBE_INTERVAL,
        };
        found.valid_until = (found.problem.is_none()).then(|| Instant::now() + interval);
        Ok(found)
    }

    fn classify(&mut self, refused: &[String]) {
        let lacks = |names: &[&str]| refused.iter().any(|name| names.contains(&name.as_str()));
        let cause = format!("redis does not let scripts call {}", refused.join(", "));
        let (no_claims, no_locks) = (
            lacks(&["GET", "SET"]),
            lacks(&["HSET", "ZADD", "PEXPIREAT"]),
        );
        if lacks(&["TIME", "cmsgpack"]) || (no_claims && no_locks) {
            self.problem = Some(format!("{cause}; see docs/operations/managed-stores.md"));
        } else if !refused.is_empty() {
            self.warning = Some(format!("{cause}, so some requests will fail"));
        }
    }

    /// Takes a newer result, and logs its warning once. The health check logs a problem.
    pub(super) fn update(&mut self, new: Self) {
        if let Some(warning) = new.warning.as_ref().filter(|_| new.warning != self.warning) {
            tracing::warn!(target: WATCH_LOG_TARGET, "{warning}");
        }
        *self = new;
    }
}
