//! Detects that Redis lost its data, through a key with a random value on each primary.
//!
//! An instance remembers every value that it has read, so it also notices a loss after another
//! instance has written a new one. It remembers them by key, not by server: a marker moves with
//! the data in a failover or resharding, and must then be found on the slot's new primary.

use super::commands::{self, is_out_of_memory};
use super::connector::MultiplexedConnection;
use super::topology::node::Node;
use super::{Store, WATCH_LOG_TARGET, keys, memory, unavailable};
use crate::domain::failure::Failure;
use redis::{RedisResult, Script};
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// Ten years. Markers are never renewed, so an idle Redis receives no writes.
const TTL: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// A full Redis refuses a plain SET, and is the most likely to be flushed.
const SET_WHEN_FULL: &str =
    "#!lua flags=allow-oom\nreturn redis.call('SET', KEYS[1], ARGV[1], 'NX', 'GET', 'PX', ARGV[2])";

/// The last value read from each marker key.
#[derive(Default)]
pub(super) struct Markers(Mutex<HashMap<String, Vec<u8>>>);

impl Markers {
    pub(super) fn value(&self, key: &str) -> Option<String> {
        String::from_utf8(self.0.lock().expect("mutex poisoned").get(key)?.clone()).ok()
    }
}

impl Store {
    /// Reports a loss if a marker on `node` is gone or has changed, and creates one if it has none.
    pub(super) async fn check_markers(
        &self,
        node: &Node,
        connection: &mut MultiplexedConnection,
    ) -> RedisResult<()> {
        let markers = || self.topology.markers.0.lock().expect("mutex poisoned");
        let layout = self.topology.layout();
        let mut known: Vec<_> = markers().keys().cloned().collect();
        known.retain(|key| layout.is_on(node, key));
        let (mut is_lost, mut is_marked) = (false, false);
        for key in known {
            // A migrating slot returns a redirect, never a missing key.
            let Ok(value) = get(connection, &key).await else {
                is_marked = true;
                continue;
            };
            if markers().get(&key) == value.as_ref() {
                is_marked = true;
            } else if markers().remove(&key).is_some() && !std::mem::replace(&mut is_lost, true) {
                let primary = layout.is_cluster.then(|| node.address().to_string());
                self.report_data_loss(primary.as_deref());
            }
        }
        if !is_marked && let Some(key) = layout.marker_key(node) {
            let value = get_or_create(connection, &key).await?;
            markers().insert(key, value);
        }
        Ok(())
    }

    /// Logs and counts a loss of all data. `primary` names the shard on a cluster.
    pub(crate) fn report_data_loss(&self, primary: Option<&str>) {
        self.metrics.replication().data_lost();
        tracing::error!(
            target: WATCH_LOG_TARGET,
            primary,
            "redis lost its data: it was flushed, restarted empty or replaced. Its locks, and its \
             claims unless a ledger has them, can be granted again; see docs/backup.md"
        );
    }

    /// Whether [`Store::remember_ledger`] was called for this ID or incarnation on this Redis.
    pub(crate) async fn knows_ledger(&self, id: i64, deadline: Instant) -> Result<bool, Failure> {
        let key = keys::ledger_marker(id);
        let mut connection = self.connection_for(&key, deadline).await?;
        let value = commands::within(self.timeout(), get(&mut connection, &key)).await;
        Ok(value.map_err(unavailable)?.is_some())
    }

    /// Records that a ledger was set up on this Redis without replacing another or, given one of
    /// its incarnations, that this was compared with the cache.
    pub(crate) async fn remember_ledger(&self, id: i64, deadline: Instant) -> Result<(), Failure> {
        let key = keys::ledger_marker(id);
        let mut connection = self.connection_for(&key, deadline).await?;
        let created = commands::within(self.timeout(), get_or_create(&mut connection, &key));
        created.await.map(drop).map_err(unavailable)
    }

    async fn connection_for(
        &self,
        key: &str,
        deadline: Instant,
    ) -> Result<MultiplexedConnection, Failure> {
        let route = self.topology.connection(key, false, deadline).await;
        Ok(route.map_err(unavailable)?.1.connection.clone())
    }
}

async fn get(connection: &mut MultiplexedConnection, key: &str) -> RedisResult<Option<Vec<u8>>> {
    redis::cmd("GET").arg(key).query_async(connection).await
}

async fn get_or_create(connection: &mut MultiplexedConnection, key: &str) -> RedisResult<Vec<u8>> {
    if let Some(value) = get(connection, key).await? {
        return Ok(value);
    }
    let (new, ttl) = (Uuid::new_v4().to_string(), TTL.as_secs() * 1000);
    let mut set = redis::cmd("SET");
    set.arg(key).arg(&new).arg(&["NX", "GET", "PX"]).arg(ttl);
    let existing: Option<Vec<u8>> = match set.query_async(connection).await {
        // An evicting Redis would drop the marker at once, which looks like another loss.
        Err(error) if is_out_of_memory(&error) && memory::eviction(connection).await?.is_none() => {
            let script = Script::new(SET_WHEN_FULL);
            let mut call = script.key(key);
            call.arg(&new).arg(ttl).invoke_async(connection).await?
        }
        result => result?,
    };
    Ok(existing.unwrap_or_else(|| new.into_bytes()))
}
