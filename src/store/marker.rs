//! Detects that Redis lost its data, through a key with a random value on each primary.
//!
//! An instance remembers every value that it has read, so it also notices a loss after another
//! instance has written a new one. It remembers them by key, not by server: a marker moves with
//! the data in a failover or resharding, and must then be found on the slot's new primary.

use super::commands::{self, is_out_of_memory, is_redirect};
use super::connector::MultiplexedConnection;
use super::pool::Connection;
use super::retry::until;
use super::topology::node::Node;
use super::{Store, WATCH_LOG_TARGET, keys, memory, unavailable};
use claimlock_domain::data_loss::{CACHE, REDIS};
use claimlock_domain::failure::Failure;
use claimlock_domain::name::ClaimId;
use futures_util::future::join_all;
use redis::{RedisResult, Script};
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// Ten years. Markers are never renewed, so an idle Redis receives no writes.
const TTL: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Outlasts the calls of [`Store::identify`] that are compared.
const PROBE_TTL: Duration = Duration::from_secs(120);
/// A full Redis refuses a plain SET, and is the most likely to be flushed.
const SET_WHEN_FULL: &str =
    "#!lua flags=allow-oom\nreturn redis.call('SET', KEYS[1], ARGV[1], 'NX', 'GET', 'PX', ARGV[2])";

/// The last value read from each marker key.
#[derive(Default)]
pub(super) struct Markers(Mutex<BTreeMap<String, Vec<u8>>>);

impl Markers {
    pub(super) fn value(&self, key: &str) -> Option<String> {
        String::from_utf8(self.0.lock().expect("mutex poisoned").get(key)?.clone()).ok()
    }
}

impl Store {
    /// Reports a loss if a marker on `node` is gone or has changed, and creates one if it has none.
    pub(super) async fn check_markers(&self, node: &Node, conn: &Connection) -> RedisResult<()> {
        let connection = &mut conn.connection.clone();
        let markers = || self.topology.markers.0.lock().expect("mutex poisoned");
        let layout = self.topology.layout();
        let known = Vec::from_iter(
            (markers().iter())
                .filter(|(key, _)| layout.is_on(node, key))
                .map(|(key, value)| (key.clone(), value.clone())),
        );
        let mut lost = None;
        for (key, old) in &known {
            match get(connection, key).await {
                Ok(value) if value.as_ref() != Some(old) => lost = lost.or(Some((key, old))),
                // A migrating slot returns a redirect, never a missing key.
                Err(error) if !is_redirect(&error) => return Err(error),
                _ => {}
            }
        }
        let needs_marker = known.is_empty() || lost.is_some();
        let key = needs_marker.then(|| layout.first_key(node, keys::data_marker));
        let Some(key) = key.flatten() else {
            return Ok(());
        };
        let new = get_or_create(connection, &key, TTL).await;
        // Checks run concurrently, and none may see the new marker before the loss is reported.
        let mut markers = markers();
        if let Some((_, old)) = lost.filter(|(key, old)| markers.get(*key) == Some(*old)) {
            markers.retain(|key, _| !layout.is_on(node, key));
            // Both values, because a restore brings back a marker that can then be lost again.
            let evidence = [old.as_slice(), new.as_deref().unwrap_or_default()].concat();
            self.report_data_loss(node.shard_name().as_deref(), &evidence);
            self.handle_total_loss(node, conn.server());
        }
        markers.entry(key).or_insert(new?);
        Ok(())
    }

    /// Checks the marker on the primary of a claim, without waiting for its next health check.
    pub(crate) async fn detect_loss_of(&self, id: &ClaimId, deadline: Instant) {
        let keys = keys::claim(id);
        if let Ok((node, conn)) = self.topology.connection(keys.tag(), false, deadline).await {
            drop(until(deadline, self.check_markers(&node, &conn)).await);
        }
    }

    /// Checks the whole history of every primary that responds.
    pub(crate) async fn detect_losses(&self, deadline: Instant) {
        let layout = self.topology.layout();
        let checks = layout.nodes.iter().map(|node| async move {
            if let Ok(Some(conn)) = node.connection(false, deadline).await {
                drop(until(deadline, self.check_history(node, &conn)).await);
            }
        });
        join_all(checks).await;
    }

    /// What a loss of this Redis is recorded as.
    pub(super) fn role(&self) -> &'static str {
        match self.is_cache.load(Ordering::Relaxed) {
            true => CACHE,
            false => REDIS,
        }
    }

    /// Records the loss that `--record-data-loss` names, unless an earlier start has.
    pub(crate) fn record_data_loss(&self, name: String) {
        (self.losses).send_modify(|known| known.add_once(self.role(), name.as_bytes()));
        let mut known = self.losses.subscribe();
        tokio::spawn(async move {
            let known = known.wait_for(|known| known.is_loaded).await;
            if known.is_ok_and(|known| !known.is_open(name.as_bytes())) {
                tracing::warn!(
                    name,
                    "record-data-loss names a loss that was acknowledged or has expired: remove \
                     the setting, or use a new name for a new loss"
                );
            }
        });
    }

    /// Records, logs and counts a loss of all data. `primary` names the shard on a cluster.
    pub(crate) fn report_data_loss(&self, primary: Option<&str>, evidence: &[u8]) {
        (self.losses).send_if_modified(|known| known.add(self.role(), evidence));
        self.metrics.replication().data_lost();
        tracing::error!(
            target: WATCH_LOG_TARGET,
            primary,
            "redis lost its data: it was flushed, restarted empty or replaced; see docs/backup.md"
        );
    }

    /// Whether [`Store::remember_ledger`] was called for this ID or incarnation on this Redis.
    pub(crate) async fn knows_ledger(&self, id: i64, deadline: Instant) -> Result<bool, Failure> {
        let key = keys::ledger_marker(id);
        let mut connection = self.connection_for(&key, deadline).await?;
        let timeout = deadline.saturating_duration_since(Instant::now());
        let value = commands::within(timeout, get(&mut connection, &key)).await;
        Ok(value.map_err(unavailable)?.is_some())
    }

    /// Records that a ledger was set up on this Redis without replacing another or, given one of
    /// its incarnations, that this was compared with the cache. A random ID only dates the data.
    pub(crate) async fn remember_ledger(&self, id: i64, deadline: Instant) -> Result<(), Failure> {
        let key = keys::ledger_marker(id);
        let mut connection = self.connection_for(&key, deadline).await?;
        let created = commands::within(self.timeout(), get_or_create(&mut connection, &key, TTL));
        created.await.map(drop).map_err(unavailable)
    }

    /// Whether this is the first ledger of its lineage that was used with this Redis. If there has
    /// been none, it becomes the first.
    pub(crate) async fn is_first_ledger(
        &self,
        lineage: i64,
        id: i64,
        deadline: Instant,
    ) -> Result<bool, Failure> {
        let (key, id) = (keys::ledger_marker(lineage), id.to_string());
        let mut connection = self.connection_for(&key, deadline).await?;
        let timeout = deadline.saturating_duration_since(Instant::now());
        let first = commands::within(timeout, get_or_set(&mut connection, &key, &id, TTL)).await;
        Ok(first.map_err(unavailable)? == id.as_bytes())
    }

    /// Returns a short-lived value that callers with the same `nonce` share only if they write to the
    /// same database, and the first marker, which replicas and copies have too. That is empty if no
    /// server has used this Redis.
    pub(crate) async fn identify(
        &self,
        nonce: u32,
        deadline: Instant,
    ) -> Result<(String, String), Failure> {
        let (probe, marker) = (keys::probe(nonce), keys::data_marker(0));
        let mut to_probe = self.connection_for(&probe, deadline).await?;
        let mut to_marker = self.connection_for(&marker, deadline).await?;
        let values = commands::within(self.timeout(), async {
            let live = get_or_create(&mut to_probe, &probe, PROBE_TTL).await?;
            let lasting = get(&mut to_marker, &marker).await?.unwrap_or_default();
            Ok([live, lasting].map(|value| String::from_utf8_lossy(&value).into_owned()))
        });
        values.await.map(Into::into).map_err(unavailable)
    }

    /// Identifies the processes of all primaries, so it changes at each restart or failover. It is
    /// 0 if one of them has not been reached, or does not reveal its `run_id`.
    pub(crate) fn process_digest(&self) -> u32 {
        let run_id = |node: &Arc<Node>| Some(node.dialer.server()?.run_id()?.to_owned());
        let ids: Option<BTreeSet<String>> =
            self.topology.layout().nodes.iter().map(run_id).collect();
        ids.map_or(0, |ids| {
            let digest = Sha256::digest(String::from_iter(ids));
            u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]])
        })
    }

    pub(super) async fn connection_for(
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

async fn get_or_create(
    connection: &mut MultiplexedConnection,
    key: &str,
    ttl: Duration,
) -> RedisResult<Vec<u8>> {
    get_or_set(connection, key, &Uuid::new_v4().to_string(), ttl).await
}

async fn get_or_set(
    connection: &mut MultiplexedConnection,
    key: &str,
    new: &str,
    ttl: Duration,
) -> RedisResult<Vec<u8>> {
    if let Some(value) = get(connection, key).await? {
        return Ok(value);
    }
    let ttl = ttl.as_secs() * 1000;
    let mut set = redis::cmd("SET");
    set.arg(key).arg(new).arg(&["NX", "GET", "PX"]).arg(ttl);
    let existing: Option<Vec<u8>> = match set.query_async(connection).await {
        // An evicting Redis would drop the marker at once, which looks like another loss.
        Err(error) if is_out_of_memory(&error) && memory::eviction(connection).await?.is_none() => {
            let script = Script::new(SET_WHEN_FULL);
            let mut call = script.key(key);
            call.arg(new).arg(ttl).invoke_async(connection).await?
        }
        result => result?,
    };
    Ok(existing.unwrap_or_else(|| new.into()))
}
