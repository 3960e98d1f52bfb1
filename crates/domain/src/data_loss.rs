//! Records of data loss. A record is only ever added, acknowledged and expired, so the copies in the
//! stores and in each instance can be merged in any order.

use super::failure::InvalidValue;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;

pub const REDIS: &str = "redis";
pub const LEDGER: &str = "ledger";
/// A Redis whose claims are safe in a ledger.
pub const CACHE: &str = "cache";
/// A ledger that may have lost commits in a failover, and has yet to be compared with its cache.
pub const FAILOVER: &str = "failover";
/// A ledger and its cache that failed together, so that both may lack the same last writes.
pub const BOTH: &str = "both";
/// A Redis that lost recent writes to locks, and none to claims.
pub const LOCKS: &str = "locks";
/// These are stored as a loss of `CACHE` whose ID has this start. Released versions would refuse
/// claims for any new kind of record, whereas they only report this one.
const PREFIXES: [(&str, &str); 2] = [(BOTH, "b0b0b0"), (LOCKS, "10c5c5")];

/// Whether no claim can be missing after a loss of this kind.
pub fn spares_claims(kind: &str) -> bool {
    [CACHE, LOCKS].contains(&kind)
}

/// What happened in a loss of this kind.
pub fn describe(kind: &str) -> &'static str {
    match kind {
        CACHE => "Redis lost its locks and cache; the ledger keeps the claims",
        LOCKS => "Redis lost recent locks, which were blocked until their leases ended",
        LEDGER => "the ledger may have lost claims, including uncertain ones",
        BOTH => {
            "the ledger failed over while Redis restarted or was unavailable, so both may lack the \
             last claims before that"
        }
        FAILOVER => {
            "the ledger failed over and may have lost claims; this ends by itself if Redis returns \
             with its data"
        }
        _ => "Redis lost some or all of its locks and claims, including uncertain ones",
    }
}

/// How the standbys that can be promoted receive the ledger's commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standbys {
    /// As the previous primary was configured.
    Auto,
    Asynchronous,
    Synchronous,
}

/// Bounds the records of a store that keeps losing its data.
const MAX_UNACKNOWLEDGED: usize = 100;
const ID_DIGITS: usize = 12;
/// The year 2100.
const TOMBSTONE_EXPIRY_MS: i64 = 4_102_444_800_000;

/// One loss, in the JSON form that both stores exchange.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct DataLoss {
    pub id: String,
    pub(crate) store: String,
    /// Unix times, from the first store that saves the record; 0 until then.
    pub detected_ms: i64,
    pub expires_ms: i64,
    pub is_acknowledged: bool,
}

impl DataLoss {
    /// What was lost, as operators see it.
    pub fn kind(&self) -> &str {
        let is_marked =
            |(_, prefix): &(_, &str)| self.store == CACHE && self.id.starts_with(prefix);
        let marked = PREFIXES.into_iter().find(is_marked);
        marked.map_or(&self.store, |(kind, _)| kind)
    }

    /// Whether it stops new claims while it is unacknowledged.
    pub fn stops_claims(&self) -> bool {
        ![CACHE, FAILOVER].contains(&self.store.as_str())
    }
}

pub fn parse_id(id: &str) -> Result<String, InvalidValue> {
    if id.len() == ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(id.to_ascii_lowercase());
    }
    Err(InvalidValue::invalid(format!(
        "id must be the {ID_DIGITS} hexadecimal digits that claimlock data-loss ls prints"
    )))
}

fn short_digest(bytes: &[u8]) -> String {
    hex::encode(&Sha256::digest(bytes)[..ID_DIGITS / 2])
}

/// One instance's copy of the records.
#[derive(Debug, Default)]
pub struct KnownLosses {
    by_id: BTreeMap<String, DataLoss>,
    /// The calls of [`KnownLosses::add_once`] that wait for the stored records.
    deferred: Vec<(&'static str, Vec<u8>)>,
    /// Whether the stored records have been read since startup.
    pub is_loaded: bool,
}

impl KnownLosses {
    /// Adds a loss. Instances with the same `evidence` derive the same ID, so one that detects the
    /// loss late does not undo its acknowledgement. Returns whether the loss is new.
    pub fn add(&mut self, store: &str, evidence: &[u8]) -> bool {
        let (mut id, mut stored_as) = (short_digest(evidence), store);
        if let Some((_, prefix)) = PREFIXES.into_iter().find(|(kind, _)| *kind == store) {
            id.replace_range(..prefix.len(), prefix);
            stored_as = CACHE;
        }
        if self.by_id.contains_key(&id) || self.open_ids(store).len() >= MAX_UNACKNOWLEDGED {
            return false;
        }
        let loss = DataLoss {
            id: id.clone(),
            store: stored_as.to_owned(),
            ..DataLoss::default()
        };
        self.by_id.insert(id, loss);
        true
    }

    /// Adds a loss whose evidence can outlast its record. A tombstone keeps it from being added
    /// again. That is an acknowledged loss of the cache, which every version stores and ignores.
    pub fn add_once(&mut self, store: &'static str, evidence: &[u8]) {
        let id = short_digest(&[b"tombstone ", evidence].concat());
        if !self.is_loaded {
            self.deferred.push((store, evidence.to_owned()));
        } else if !self.by_id.contains_key(&id) {
            self.add(store, evidence);
            let tombstone = DataLoss {
                id: id.clone(),
                store: CACHE.to_owned(),
                // With 0, the store would set both times.
                detected_ms: 1,
                expires_ms: TOMBSTONE_EXPIRY_MS,
                is_acknowledged: true,
            };
            self.by_id.insert(id, tombstone);
        }
    }

    /// Applies the stores' reply to `sent`. The records that it lacks have expired.
    pub fn merge(&mut self, sent: &[DataLoss], stored: Vec<DataLoss>) {
        let mut merged = self.by_id.clone();
        for loss in sent {
            merged.remove(&loss.id);
        }
        for mut loss in stored {
            let copies = [self.by_id.get(&loss.id), merged.get(&loss.id)];
            loss.is_acknowledged |= copies.iter().flatten().any(|copy| copy.is_acknowledged);
            merged.insert(loss.id.clone(), loss);
        }
        (self.by_id, self.is_loaded) = (merged, true);
        for (store, evidence) in std::mem::take(&mut self.deferred) {
            self.add_once(store, &evidence);
        }
    }

    pub fn all(&self) -> Vec<DataLoss> {
        self.by_id.values().cloned().collect()
    }

    /// The unacknowledged losses.
    pub fn open(&self) -> impl Iterator<Item = &DataLoss> {
        self.by_id.values().filter(|loss| !loss.is_acknowledged)
    }

    pub fn open_ids(&self, store: &str) -> Vec<String> {
        let losses = self.open().filter(|loss| loss.kind() == store);
        losses.map(|loss| loss.id.clone()).collect()
    }

    pub fn is_open(&self, evidence: &[u8]) -> bool {
        let loss = self.by_id.get(&short_digest(evidence));
        loss.is_some_and(|loss| !loss.is_acknowledged)
    }

    pub fn is_acknowledged(&self, evidence: &[u8]) -> bool {
        let loss = self.by_id.get(&short_digest(evidence));
        loss.is_some_and(|loss| loss.is_acknowledged)
    }

    /// Identifies the recorded losses of claims, acknowledged or not. Empty if there are none.
    pub fn etag_suffix(&self) -> String {
        let losses = self.by_id.values().filter(|loss| loss.store != CACHE);
        let ids = String::from_iter(losses.map(|loss| loss.id.as_str()));
        match ids.is_empty() {
            true => ids,
            false => short_digest(ids.as_bytes()),
        }
    }

    pub fn has_lost_claims(&self) -> bool {
        self.open().any(DataLoss::stops_claims)
    }
}
