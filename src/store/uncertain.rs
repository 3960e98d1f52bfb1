//! The index of open claims: MARK_UNCERTAIN grants that are in flight or uncertain.
//!
//! The claim scripts update it atomically. A script on a cluster or behind a sharding proxy can use
//! only one slot, so there every slot has its own index. A slow scan adds the claims that predate
//! the index, or whose script failed to add them. No decision about a grant depends on the index.

use super::commands::query_all;
use super::keys::{self, Keys};
use super::retry::until;
use super::scan::{MAX_SCAN_COUNT, partial_deadline};
use super::sharding::Sharding;
use super::topology::cursor::Cursor;
use super::topology::slots;
use super::{Store, scripts, unavailable};
use claimlock_domain::failure::Failure;
use claimlock_domain::name::ClaimId;
use claimlock_domain::page::Position;
use claimlock_domain::uncertain::{IndexEntry, IndexPage, IndexPosition, OnExpiry};
use futures_util::future::{join_all, try_join_all};
use redis::{Cmd, FromRedisValue, Value};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Slots whose indexes are tested for existence in one pipeline.
const SLOTS_PER_PIPELINE: usize = 1024;
const READ_CONCURRENCY: usize = 32;
/// Limits of a SCAN for indexes. Beyond them, it is better to test every slot.
const MAX_SEARCH_STEPS: usize = 256;
const MAX_SEARCH_TIME: Duration = Duration::from_secs(5);

/// The pause after a step of the first scan and of an overdue scan, as a multiple of its duration.
const FIRST_SCAN_PAUSE: u32 = 2;
const OVERDUE_SCAN_PAUSE: u32 = 100;
const MAX_CLAIMS_PER_STEP: usize = 200;
/// The pace of any other scan, per primary, for all instances together.
const COMMANDS_PER_SECOND: usize = 5;
const COMMANDS_PER_STEP: usize = 40;
/// The commands that coordinate a step, and the additional ones for an open claim.
const STEP_COMMANDS: usize = 8;
const OPEN_CLAIM_COMMANDS: usize = 3;
/// The second scan is due early, to find unindexed claims that the first one had already passed.
const SECOND_SCAN_DUE: Duration = Duration::from_secs(3600);
const LATER_SCAN_DUE: Duration = Duration::from_secs(24 * 3600);
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// Lets the calls that were sent before a change of sharding finish. Also follows an error.
const REINDEX_DELAY: Duration = Duration::from_secs(1);
/// How long an instance's turn lasts if it fails, and how often the others try to take it.
const TURN: Duration = Duration::from_secs(5);
const PROGRESS_TTL: Duration = Duration::from_secs(30 * 24 * 3600);
/// Precedes the scan's page token once a scan has finished.
const SCANNED: char = '+';

impl Store {
    /// Must agree with the batcher, which passes the index to the scripts.
    pub(super) fn has_slot_indexes(&self) -> bool {
        self.topology.layout().is_cluster
            || self.settings.batch_size == 1
            || self.is_proxied_by_slot()
    }

    /// Behind some proxies, no script can reach both a claim and an index. Listings then scan.
    fn can_index(&self) -> bool {
        self.topology.signals.sharding.get() != Sharding::ByTag
    }

    fn index_key(&self, slot: u16) -> Keys {
        match self.has_slot_indexes() {
            true => keys::slot_index(slot),
            false => keys::index(),
        }
    }

    /// Tests every slot, so that a listing does not depend on heartbeats. Short of time, it returns
    /// a shorter page.
    pub(crate) async fn read_index(
        &self,
        start: IndexPosition,
        size: usize,
        on_expiry: Option<OnExpiry<'_>>,
        deadline: Instant,
    ) -> Result<IndexPage, Failure> {
        let (mut page, stop_at) = (IndexPage::default(), partial_deadline(deadline, 1, 4));
        let last = if self.has_slot_indexes() {
            *slots::ALL.end()
        } else {
            0
        };
        for slots in Vec::from_iter(start.slot..=last).chunks(SLOTS_PER_PIPELINE) {
            let slot = slots[0];
            if slot > start.slot && (page.uncertain.len() >= size || Instant::now() >= stop_at) {
                page.next = Some(IndexPosition { slot, from: 0 });
                break;
            }
            let slots = self.slots_in_use(slots, deadline).await?;
            let left = size - page.uncertain.len();
            let part = self.read_slots(&slots, start, left, on_expiry, deadline);
            page.append(part.await?);
            if page.next.is_some() {
                break;
            }
        }
        Ok(page)
    }

    /// Reads a page from the indexes of `slots`, which are sorted.
    pub(crate) async fn read_slots(
        &self,
        slots: &[u16],
        start: IndexPosition,
        size: usize,
        on_expiry: Option<OnExpiry<'_>>,
        deadline: Instant,
    ) -> Result<IndexPage, Failure> {
        let mut page = IndexPage::default();
        let first = slots.partition_point(|slot| *slot < start.slot);
        for slots in slots[first..].chunks(READ_CONCURRENCY) {
            let reads = slots.iter().map(|&slot| {
                let from = if slot == start.slot { start.from } else { 0 };
                self.read_slot(IndexPosition { slot, from }, size, on_expiry, deadline)
            });
            // Every read must finish, because it may have removed expired entries.
            for (&slot, part) in slots.iter().zip(join_all(reads).await) {
                match page.uncertain.len() < size {
                    true => page.append(part?),
                    false => page.next = Some(IndexPosition { slot, from: 0 }),
                }
                if page.next.is_some() {
                    return Ok(page);
                }
            }
        }
        Ok(page)
    }

    /// The slots that may have an index, in order. In a small store, SCAN finds them with far fewer
    /// commands than a test of every slot. `is_large` remembers that it did not.
    pub(crate) async fn find_indexes(
        &self,
        is_large: &mut bool,
        timeout: Duration,
    ) -> Result<Vec<u16>, Failure> {
        if !self.has_slot_indexes() {
            return Ok(vec![0]);
        }
        let (mut cursor, mut found) = (Cursor::default(), BTreeSet::new());
        let (mut steps, deadline) = (0, Instant::now() + MAX_SEARCH_TIME);
        while !*is_large {
            let step = self.scan_step(keys::SLOT_INDEXES, &cursor, MAX_SCAN_COUNT, deadline);
            let Ok((next, keys)) = step.await else { break };
            found.extend(keys.iter().map(|key| slots::slot_of(key)));
            let Some(next) = next else {
                return Ok(Vec::from_iter(found));
            };
            (cursor, steps) = (next, steps + 1);
            *is_large = steps == MAX_SEARCH_STEPS;
        }
        for slots in Vec::from_iter(slots::ALL).chunks(SLOTS_PER_PIPELINE) {
            found.extend(self.slots_in_use(slots, Instant::now() + timeout).await?);
        }
        Ok(Vec::from_iter(found))
    }

    /// Omits the slots that are known to have no index, which is much cheaper than a script each.
    async fn slots_in_use(&self, slots: &[u16], deadline: Instant) -> Result<Vec<u16>, Failure> {
        let layout = self.topology.layout();
        let node = |slot: &u16| layout.owner(*slot).map(Arc::as_ptr);
        let groups = Vec::from_iter(slots.chunk_by(|a, b| node(a) == node(b)));
        let mut in_use = Vec::new();
        for slots in groups {
            let mut pipeline = redis::pipe();
            for slot in slots {
                pipeline.exists(self.index_key(*slot));
            }
            let first = self.index_key(slots[0]);
            let route = self.topology.connection(first.tag(), false, deadline);
            let (_, conn) = route.await.map_err(unavailable)?;
            let mut connection = conn.connection.clone();
            let replies = conn.liveness.guard(query_all(&mut connection, &pipeline));
            // After an error, the scripts reconnect or follow the redirect.
            let replies = until(deadline, replies).await?.unwrap_or_default();
            let is_unused = |index: usize| matches!(replies.get(index), Some(Ok(Value::Int(0))));
            in_use.extend(
                (0..slots.len())
                    .filter(|i| !is_unused(*i))
                    .map(|i| slots[i]),
            );
        }
        Ok(in_use)
    }

    async fn read_slot(
        &self,
        start: IndexPosition,
        size: usize,
        on_expiry: Option<OnExpiry<'_>>,
        deadline: Instant,
    ) -> Result<IndexPage, Failure> {
        let key = self.index_key(start.slot);
        let mut reply = self
            .run(&scripts::READ_INDEX, &key, deadline, |call| {
                call.arg(start.from)
                    .arg(size)
                    .arg(u8::from(on_expiry.is_some()));
            })
            .await?;
        let from = reply.fields().integer()?;
        let (mut uncertain, mut expired) = (reply.fields().nested()?, reply.fields().nested()?);
        let mut page = IndexPage {
            next: (from > 0).then_some(IndexPosition { from, ..start }),
            ..IndexPage::default()
        };
        let mut lease_ends = reply.fields().nested()?;
        while !lease_ends.is_empty() {
            page.leases.push(reply.left(lease_ends.integer()?));
        }
        while !uncertain.is_empty() {
            let id = keys::parse_claim(&uncertain.text()?);
            let age = reply.since(uncertain.integer()?);
            let expires_in = reply.left(uncertain.integer()?);
            page.uncertain.extend(id.map(|id| IndexEntry {
                id,
                age,
                expires_in,
            }));
        }
        while let Some(on_expiry) = on_expiry.filter(|_| !expired.is_empty()) {
            let (id, fencing_token) = (keys::parse_claim(&expired.text()?), expired.integer()?);
            id.inspect(|id| on_expiry(id, fencing_token));
        }
        Ok(page)
    }

    /// Whether a scan has added the claims that predate the index.
    pub(crate) async fn is_indexed(&self, deadline: Instant) -> Result<bool, Failure> {
        Ok(self.scan_progress(deadline).await?.0 && self.can_index())
    }

    /// Runs one step of the scan if it is this instance's turn. Returns the pause before the next.
    pub(crate) async fn build_index(&self) -> Result<Duration, Failure> {
        let deadline = || Instant::now() + self.timeout();
        let turn = self.scan_key(":n", deadline()).await?;
        if !self.can_index() {
            return Ok(SCAN_INTERVAL);
        }
        let mut take_turn = set(&turn, "", TURN);
        if !self
            .query::<bool>(&turn, take_turn.arg("NX"), deadline())
            .await?
        {
            return Ok(TURN);
        }
        let started = Instant::now();
        let (was_indexed, position) = self.scan_progress(deadline()).await?;
        let due_key = self.scan_key(":d", deadline()).await?;
        let due: Option<u64> = (self.query(&due_key, &Cmd::get(&due_key), deadline())).await?;
        let time = self
            .query::<(u64, u64)>(&due_key, &redis::cmd("TIME"), deadline())
            .await?;
        let now = Duration::from_secs(time.0);
        let pause_factor = match due {
            _ if !was_indexed => Some(FIRST_SCAN_PAUSE),
            Some(due) if due < now.as_secs() => Some(OVERDUE_SCAN_PAUSE),
            _ => None,
        };
        let (next, slow_pause) = self.index_step(&position, pause_factor.is_some()).await?;
        let mut pause = pause_factor.map_or(slow_pause, |factor| started.elapsed() * factor);
        if next.is_end() {
            pause = pause.max(SCAN_INTERVAL);
        }
        if next.is_end() || due.is_none() {
            let period = if was_indexed {
                LATER_SCAN_DUE
            } else {
                SECOND_SCAN_DUE
            };
            let set_due = set(
                &due_key,
                &(now + period).as_secs().to_string(),
                PROGRESS_TTL,
            );
            self.query::<()>(&due_key, &set_due, deadline()).await?;
        }
        let mark = (was_indexed || next.is_end()).then_some(SCANNED);
        let progress = String::from_iter(mark) + &next.token();
        let key = self.scan_key(":s", deadline()).await?;
        self.query::<()>(&key, &set(&key, &progress, PROGRESS_TTL), deadline())
            .await?;
        self.query::<()>(&turn, &set(&turn, "", pause), deadline())
            .await?;
        // Redis rounds the turn's expiry to milliseconds.
        Ok(pause + Duration::from_millis(3))
    }

    /// Scans all claims whenever the sharding changes, because this instance's earlier grants are in
    /// another index or in none. The shared scan may not reach them for a day. Never returns.
    pub(crate) async fn reindex_after_resharding(self) {
        let mut sharding = self.topology.signals.sharding.subscribe();
        while sharding.changed().await.is_ok() {
            if self.activity.additions.is_zero() {
                continue;
            }
            let (mut position, mut pause) = (Position::first(), REINDEX_DELAY);
            while !position.is_end() && self.can_index() {
                tokio::time::sleep(pause).await;
                let started = Instant::now();
                (position, pause) = match self.index_step(&position, true).await {
                    Ok((next, _)) => (next, started.elapsed() * FIRST_SCAN_PAUSE),
                    Err(_) => (position, REINDEX_DELAY),
                };
            }
        }
    }

    /// Indexes the next claims. Also returns the pause that keeps to [`COMMANDS_PER_SECOND`].
    async fn index_step(
        &self,
        start: &Position,
        is_urgent: bool,
    ) -> Result<(Position, Duration), Failure> {
        let deadline = || Instant::now() + self.timeout();
        let primaries = self.topology.layout().nodes.len().max(1);
        // Each claim takes a GET, and without batching also an EVALSHA and a TIME.
        let per_claim = if self.has_slot_indexes() { 3 } else { 1 };
        let size = match is_urgent {
            true => MAX_CLAIMS_PER_STEP,
            false => MAX_CLAIMS_PER_STEP.min(COMMANDS_PER_STEP * primaries / per_claim),
        };
        let found = self.scan(keys::ALL_CLAIMS, size, start, deadline(), keys::parse_claim);
        let found = found.await?;
        let claims = found.names.iter();
        let are_open = try_join_all(claims.map(|(_, id)| self.index_claim(id, deadline()))).await?;
        let cost = |is_open| per_claim + usize::from(is_open) * OPEN_CLAIM_COMMANDS;
        let commands = STEP_COMMANDS + found.steps + are_open.into_iter().map(cost).sum::<usize>();
        let seconds = commands as f64 / (COMMANDS_PER_SECOND * primaries) as f64;
        Ok((found.position, Duration::from_secs_f64(seconds)))
    }

    /// Adds a claim to the index if it is open, and returns whether it is.
    pub(crate) async fn index_claim(
        &self,
        id: &ClaimId,
        deadline: Instant,
    ) -> Result<bool, Failure> {
        let keys = keys::claim(id);
        let kind = match self
            .run(&scripts::INDEX_CLAIM, &keys, deadline, |_| {})
            .await
        {
            // An invalid record must not stop the scan.
            Err(Failure::Defect(_)) => return Ok(false),
            reply => reply?.kind,
        };
        if kind == "added" {
            self.activity.additions.increment();
        }
        Ok(kind != "indexed")
    }

    async fn scan_progress(&self, deadline: Instant) -> Result<(bool, Position), Failure> {
        let key = self.scan_key(":s", deadline).await?;
        let progress: Option<String> = self.query(&key, &Cmd::get(&key), deadline).await?;
        let progress = progress.unwrap_or_default();
        let position = Position::parse(progress.trim_start_matches(SCANNED));
        Ok((
            progress.starts_with(SCANNED),
            position.unwrap_or_else(|_| Position::first()),
        ))
    }

    /// Derived from the index's name, so that data which moves to another topology is scanned again.
    /// A plain URL can lead to a cluster, which is known only after connecting.
    async fn scan_key(&self, suffix: &str, deadline: Instant) -> Result<String, Failure> {
        let server = self.topology.wait_for_server(deadline).await;
        server.ok_or_else(|| unavailable("timed out waiting for a connection"))?;
        Ok([self.index_key(0).tag(), suffix].concat())
    }

    pub(super) async fn query<T: FromRedisValue>(
        &self,
        key: &str,
        command: &Cmd,
        deadline: Instant,
    ) -> Result<T, Failure> {
        let route = self.topology.connection(key, false, deadline);
        let (_, conn) = route.await.map_err(unavailable)?;
        until(deadline, conn.query(command))
            .await?
            .map_err(unavailable)
    }
}

fn set(key: &str, value: &str, ttl: Duration) -> Cmd {
    let mut set = Cmd::set(key, value);
    set.arg("PX")
        .arg(u64::try_from(ttl.as_millis()).unwrap_or(0) + 1);
    set
}
