//! Redis as a cache in front of the ledger, and export of claims that the ledger lacks.

use super::arguments::Arguments;
use super::claims::{in_flight, replay};
use super::commands::{query_all, within};
use super::leases::StreamRequest;
use super::reply::{Fields, internal_error};
use super::{Store, keys, scripts};
use claimlock_common::trace::Holder;
use claimlock_domain::claim::{Claim, ClaimOutcome};
use claimlock_domain::failure::Failure;
use claimlock_domain::name::{ClaimId, Prefix};
use claimlock_domain::page::Position;
use claimlock_domain::record::{Record, RecordState, RecordedResponse, SpentToken};
use futures_util::future::join_all;
use redis::{Pipeline, Value};
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// The result of looking up a claim in the cache.
#[derive(Debug)]
pub(crate) enum CacheLookup {
    /// A hit that needs no confirmation from the ledger.
    Final(ClaimOutcome),
    /// A hit that is valid unless the ledger has a newer version than this.
    UnlessLater(ClaimOutcome, i64),
    /// A miss: query the ledger.
    Ask,
    /// The record exists only in Redis and must be imported into the ledger first.
    Unledgered,
}

/// Subscribers to register when writing a cache entry.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CacheSubscribers {
    /// A request on this instance is waiting for the in-flight claim to end.
    pub waits_here: bool,
    /// The keep-alive stream request that renewed the lease.
    pub asked: Option<StreamRequest>,
}

/// The ledger ID of entries whose ledger is not known.
const UNKNOWN_LEDGER: i64 = 0;
const CACHE_TIMEOUT_DIVISOR: u32 = 4;
/// The approximate size of a cache entry without its response and checkpoint.
const ENTRY_BYTES: usize = 512;
/// Keys per page during an import into the ledger.
const PAGE: usize = 200;

/// Receives the attempt number and the holder of a cached claim whose lease has expired.
pub(crate) type ExpiredHolder = OnceLock<(i64, Holder)>;

impl Store {
    /// Tries to serve a claim from the cache, ignoring entries older than the ledger's `epoch`.
    /// With `notify_on_end`, this instance gets a wake-up when a conflicting in-flight claim ends.
    /// `ledger` is the ID of the ledger whose entries count.
    pub(crate) async fn peek_claim(
        &self,
        ledger: Option<i64>,
        claim: &Claim,
        notify_on_end: bool,
        epoch: i64,
        expired: &ExpiredHolder,
        deadline: Instant,
    ) -> Result<CacheLookup, Failure> {
        let keys = keys::claim(&claim.id);
        let mut reply = self
            .run(&scripts::PEEK_CLAIM, &keys, deadline, |call| {
                call.arg(claim.token.as_str())
                    .arg(claim.policy_number())
                    .arg(self.subscriber(notify_on_end))
                    .arg(epoch)
                    .arg(ledger.unwrap_or(UNKNOWN_LEDGER));
                for fingerprint in self.encryptor.fingerprints(&claim.id, &claim.fingerprint) {
                    call.arg(fingerprint);
                }
            })
            .await?;
        match reply.kind.as_str() {
            "in_flight" => {
                let outcome = ClaimOutcome::InFlight(in_flight(&mut reply)?);
                Ok(match reply.fields().integer()? {
                    0 => CacheLookup::Final(outcome),
                    version => CacheLookup::UnlessLater(outcome, version),
                })
            }
            "replay" => Ok(CacheLookup::Final(ClaimOutcome::Replay(replay(
                &self.encryptor,
                &claim.id,
                &mut reply,
            )?))),
            "ask" => {
                if let Some(attempt) = reply.trailing_integer()? {
                    let holder = Holder::new(reply.fields().bytes()?, reply.fields().text()?);
                    let _ = expired.set((attempt, holder));
                }
                Ok(CacheLookup::Ask)
            }
            "unledgered" => Ok(CacheLookup::Unledgered),
            _ => Err(reply.unexpected_kind()),
        }
    }

    /// Caches a ledger record, unless Redis has a newer version. If the cache is full, the entry has
    /// no response and expires within seconds.
    /// Returns whether Redis held the entry of a ledger with another ID.
    pub(crate) async fn mirror_claim(
        &self,
        ledger: Option<i64>,
        id: &ClaimId,
        record: &Record,
        subscribers: CacheSubscribers,
        deadline: Instant,
    ) -> Result<bool, Failure> {
        let keys = keys::claim(id);
        let envelope = record.response.as_ref().and_then(|r| r.envelope.as_ref());
        let bytes = ENTRY_BYTES + record.checkpoint.len() + envelope.map_or(0, Vec::len);
        let node = self.topology.layout().node_for(keys.tag()).cloned();
        let fits = node.is_none_or(|node| node.memory.reserve_cache(bytes));
        let reply = self
            .run_with_clock(&scripts::MIRROR_CLAIM, &keys, deadline, |call, clock| {
                call.arg(self.subscriber(subscribers.waits_here))
                    .arg(self.owner(subscribers.asked, clock))
                    // Use a lower bound, so that the cached lease never outlasts the ledger's.
                    .number(clock.not_after(record.as_of));
                add_record(call, record, ledger.unwrap_or(UNKNOWN_LEDGER), fits);
                if let Some(ttl) = self.cache_ttl.get() {
                    call.arg(ttl.get() * 1000);
                }
                if !fits {
                    call.arg("brief");
                }
            })
            .await?;
        match reply.kind.as_str() {
            "mirrored" | "older" => Ok(false),
            "foreign" => Ok(true),
            _ => Err(reply.unexpected_kind()),
        }
    }

    /// Returns the positions in `ids` of the claims that may have an entry, in one round trip.
    /// Omits those of an unavailable primary.
    pub(crate) async fn find_cached(&self, ids: &[&ClaimId], deadline: Instant) -> Vec<usize> {
        let mut by_node = HashMap::<_, (Vec<usize>, Pipeline)>::new();
        for (index, id) in ids.iter().enumerate() {
            let (keys, layout) = (keys::claim(id), self.topology.layout());
            let node = layout.node_for(keys.tag()).map(|it| Arc::as_ptr(it).addr());
            let (indices, pipeline) = by_node.entry(node).or_default();
            indices.push(index);
            pipeline.exists(keys.tag());
        }
        let check = |(indices, pipeline): (Vec<usize>, Pipeline)| async move {
            let first = keys::claim(ids[indices[0]]);
            let mut connection = self.connection_for(first.tag(), deadline).await.ok()?;
            let timeout = deadline.saturating_duration_since(Instant::now());
            let replies = within(timeout, query_all(&mut connection, &pipeline)).await;
            // An error, such as a redirect, does not rule out an entry.
            let found = indices.into_iter().zip(replies.ok()?);
            let found = found.filter(|(_, reply)| !matches!(reply, Ok(Value::Int(0))));
            Some(Vec::from_iter(found.map(|(index, _)| index)))
        };
        let found = join_all(by_node.into_values().map(check)).await;
        found.into_iter().flatten().flatten().collect()
    }

    /// Returns a record that was never in the ledger, or that the ledger may have lost because its
    /// version is below `lost_before`.
    pub(crate) async fn export_claim(
        &self,
        id: &ClaimId,
        lost_before: i64,
        deadline: Instant,
    ) -> Result<Option<Record>, Failure> {
        self.export(id, &[lost_before], deadline).await
    }

    /// Returns the cache entry of the ledger with this ID, if its version is above `version`.
    pub(crate) async fn export_cached(
        &self,
        ledger: i64,
        id: &ClaimId,
        version: i64,
        deadline: Instant,
    ) -> Result<Option<Record>, Failure> {
        self.export(id, &[version, ledger], deadline).await
    }

    async fn export(
        &self,
        id: &ClaimId,
        selection: &[i64],
        deadline: Instant,
    ) -> Result<Option<Record>, Failure> {
        let as_of = Instant::now();
        let mut reply = self
            .run(&scripts::EXPORT_CLAIM, &keys::claim(id), deadline, |call| {
                for argument in selection {
                    call.arg(*argument);
                }
            })
            .await?;
        match reply.kind.as_str() {
            "record" => Ok(Some(exported(reply.fields(), as_of)?)),
            "nothing" => Ok(None),
            _ => Err(reply.unexpected_kind()),
        }
    }

    /// Returns a page of the claim IDs in Redis and the position of the next page.
    pub(crate) async fn scan_claim_ids(
        &self,
        from: &Position,
        deadline: Instant,
    ) -> Result<(Vec<ClaimId>, Position), Failure> {
        let everything = Prefix::parse(String::new())
            .map_err(|_| internal_error("empty prefix was rejected"))?;
        let pattern = keys::claims_pattern(None, &everything);
        self.scan_ids(&pattern, PAGE, from, deadline, keys::parse_claim)
            .await
    }

    /// How long a request waits for Redis before falling back to the ledger.
    pub(crate) fn short_timeout(&self) -> Duration {
        self.settings.timeout / CACHE_TIMEOUT_DIVISOR
    }

    /// Whether the last health check succeeded, apart from replica acknowledgements;
    /// `true` before the first.
    pub(crate) fn seems_up(&self) -> bool {
        self.up.load(Ordering::Relaxed)
    }

    /// Rises whenever [`Store::seems_up`] has been set to `false`, so it reveals even a brief outage.
    pub(crate) fn failed_checks(&self) -> u64 {
        self.failed_checks.load(Ordering::Acquire)
    }

    /// The instance to notify when an in-flight claim ends; empty for none.
    pub(super) fn subscriber(&self, notify_on_end: bool) -> &str {
        if notify_on_end {
            self.instance_id.as_str()
        } else {
            ""
        }
    }
}

fn add_record(call: &mut Arguments, record: &Record, ledger: i64, with_response: bool) {
    call.number(record.version)
        .number(record.epoch)
        .number(state_number(record.state))
        .arg(&record.token)
        .number(record.fencing_token)
        .number(record.last_fencing_token)
        .number(record.attempt)
        .number(record.policy)
        .number(record.lease_ms)
        .number(record.retention_ms)
        .number(record.lease_left)
        .number(record.claimed_ago)
        .number(record.renewed_ago)
        .arg(
            record
                .ended_ago
                .map_or_else(String::new, |ago| ago.to_string()),
        )
        .number(record.expires_left)
        .number(record.receipts_left)
        .arg(record.fingerprint.as_slice())
        .arg(&record.operation)
        .arg(&record.holder)
        .number(u8::from(record.taken_over))
        .arg(record.checkpoint.as_slice())
        .number(record.checkpoint_sequence)
        .arg(u8::from(record.before_is_laxer))
        .arg(&record.abandon_reason)
        .arg(record.origin.as_slice())
        .arg(record.digest.as_slice());
    let response = record
        .response
        .as_ref()
        .filter(|response| response.left > 0);
    match response {
        None => call.arg(0).arg("").arg(0).arg(0).arg(0),
        Some(response) => {
            let envelope = response.envelope.as_deref().filter(|_| with_response);
            call.arg(if envelope.is_some() { 1 } else { 2 })
                .arg(envelope.unwrap_or_default())
                .number(response.left)
                .number(response.status)
                .number(response.body_bytes)
        }
    };
    call.number(record.now).number(ledger);
    for spent in &record.spent {
        call.arg(&spent.token)
            .arg(&spent.reason)
            .arg(spent.left)
            .arg(spent.class)
            .arg(spent.digest.as_slice());
    }
}

pub(super) fn exported(fields: &mut Fields, as_of: Instant) -> Result<Record, Failure> {
    let (mut facts, mut times) = (fields.nested()?, fields.nested()?);
    let (mut response, mut spent) = (fields.nested()?, fields.nested()?);
    let response_kind = response.integer()?;
    let recorded = RecordedResponse {
        left: response.integer()?,
        status: i32::try_from(response.integer()?).map_err(internal_error)?,
        body_bytes: response.integer()?,
        envelope: (response_kind == 1).then_some(response.bytes()?),
    };
    Ok(Record {
        as_of,
        now: 0,
        epoch: 0,
        before_is_laxer: false,
        state: state_of(facts.integer()?)?,
        token: facts.text()?,
        fencing_token: facts.integer()?,
        last_fencing_token: facts.integer()?,
        attempt: facts.integer()?,
        policy: facts.integer()?,
        lease_ms: facts.integer()?,
        retention_ms: facts.integer()?,
        fingerprint: facts.bytes()?,
        operation: facts.text()?,
        holder: facts.text()?,
        taken_over: facts.flag()?,
        checkpoint: facts.bytes()?,
        checkpoint_sequence: facts.integer()?,
        abandon_reason: facts.text()?,
        origin: facts.bytes()?,
        digest: facts.bytes()?,
        version: facts.integer()?,
        lease_left: times.integer()?,
        claimed_ago: times.integer()?,
        renewed_ago: times.integer()?,
        ended_ago: Some(times.integer()?).filter(|ago| *ago >= 0),
        expires_left: times.integer()?,
        receipts_left: times.integer()?,
        response: (response_kind != 0).then_some(recorded),
        spent: {
            let mut tokens = Vec::new();
            while !spent.is_empty() {
                let mut entry = spent.nested()?;
                tokens.push(SpentToken {
                    token: entry.text()?,
                    reason: entry.text()?,
                    left: entry.integer()?,
                    class: entry.integer()?,
                    digest: entry.bytes()?,
                });
            }
            tokens
        },
    })
}

/// Indexed by the scripts' state numbers.
const STATES: [RecordState; 5] = [
    RecordState::None,
    RecordState::InFlight,
    RecordState::Completed,
    RecordState::GivenUp,
    RecordState::Abandoned,
];

fn state_number(state: RecordState) -> usize {
    STATES.iter().position(|one| *one == state).unwrap_or(0)
}

fn state_of(number: i64) -> Result<RecordState, Failure> {
    let state = usize::try_from(number).ok().and_then(|n| STATES.get(n));
    state
        .copied()
        .ok_or_else(|| internal_error(format!("unknown record state in script reply: {number}")))
}
