//! Records of data loss. A record is only ever added, acknowledged and expired, so the copies in the
//! stores and in each instance can be merged in any order.

use super::failure::InvalidValue;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;

pub(crate) const REDIS: &str = "redis";
pub(crate) const LEDGER: &str = "ledger";
/// A Redis whose claims are safe in a ledger.
pub(crate) const CACHE: &str = "cache";

/// Bounds the records of a store that keeps losing its data.
const MAX_UNACKNOWLEDGED: usize = 100;
const ID_DIGITS: usize = 12;

/// One loss, in the JSON form that both stores exchange.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct DataLoss {
    pub(crate) id: String,
    pub(crate) store: String,
    /// Unix times, from the first store that saves the record; 0 until then.
    pub(crate) detected_ms: i64,
    pub(crate) expires_ms: i64,
    pub(crate) is_acknowledged: bool,
}

pub(crate) fn parse_id(id: &str) -> Result<String, InvalidValue> {
    if id.len() == ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(id.to_ascii_lowercase());
    }
    Err(InvalidValue::invalid(format!(
        "id must be the {ID_DIGITS} hexadecimal digits that claimlock data-loss ls prints"
    )))
}

fn short_digest(bytes: &[u8]) -> String {
    let digest = Sha256::digest(bytes).into_iter().take(ID_DIGITS / 2);
    String::from_iter(digest.map(|byte| format!("{byte:02x}")))
}

/// One instance's copy of the records.
#[derive(Debug, Default)]
pub(crate) struct KnownLosses {
    by_id: BTreeMap<String, DataLoss>,
    /// Whether the stored records have been read since startup.
    pub(crate) is_loaded: bool,
}

impl KnownLosses {
    /// Adds a loss. Instances with the same `evidence` derive the same ID, so one that detects the
    /// loss late does not undo its acknowledgement.
    pub(crate) fn add(&mut self, store: &str, evidence: &[u8]) {
        if self.open().filter(|loss| loss.store == store).count() >= MAX_UNACKNOWLEDGED {
            return;
        }
        let id = short_digest(evidence);
        self.by_id.entry(id.clone()).or_insert(DataLoss {
            id,
            store: store.to_owned(),
            ..DataLoss::default()
        });
    }

    /// Applies the stores' reply to `sent`. The records that it lacks have expired.
    pub(crate) fn merge(&mut self, sent: &[DataLoss], stored: Vec<DataLoss>) {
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
    }

    pub(crate) fn all(&self) -> Vec<DataLoss> {
        self.by_id.values().cloned().collect()
    }

    /// The unacknowledged losses.
    pub(crate) fn open(&self) -> impl Iterator<Item = &DataLoss> {
        self.by_id.values().filter(|loss| !loss.is_acknowledged)
    }

    /// Identifies the recorded losses of claims, acknowledged or not. Empty if there are none.
    pub(crate) fn etag_suffix(&self) -> String {
        let losses = self.by_id.values().filter(|loss| loss.store != CACHE);
        let ids = String::from_iter(losses.map(|loss| loss.id.as_str()));
        match ids.is_empty() {
            true => ids,
            false => short_digest(ids.as_bytes()),
        }
    }

    pub(crate) fn has_lost_claims(&self) -> bool {
        self.open().any(|loss| loss.store != CACHE)
    }
}
