//! The index of open claims: MARK_UNCERTAIN grants that are in flight or uncertain.
//!
//! The claim scripts update it atomically. A script on a cluster or behind a sharding proxy can use
//! only one slot, so there every slot has its own index. Older servers do not update it; a slow scan
//! adds their claims. No decision about a grant depends on the index.

use super::commands::query_all;
use super::keys::{self, Keys};
use super::retry::until;
use super::topology::slots;
use super::{Store, scripts, unavailable};
use crate::domain::failure::Failure;
use crate::domain::page::Position;
use crate::domain::uncertain::{IndexEntry, IndexPage, IndexPosition, OnExpiry};
use futures_util::future::{join_all, try_join_all};
use redis::{Cmd, FromRedisValue, Value};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Slots whose indexes are tested for existence in one pipeline.
const SLOTS_PER_PIPELINE: usize = 1024;
const READ_CONCURRENCY: usize = 32;

/// The pause after a step of the first scan and of later scans, as a multiple of its duration.
const FIRST_SCAN_PAUSE: u32 = 2;
const LATER_SCAN_PAUSE: u32 = 100;
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// How long an instance's turn lasts if it fails, and how often the others try to take it.
const TURN: Duration = Duration::from_secs(5);
const PROGRESS_TTL: Duration = Duration::from_secs(30 * 24 * 3600);
/// Precedes the scan's page token once a scan has finished.
const SCANNED: char = '+';

impl Store {
    /// Must agree with the batcher, which passes the index to the scripts.
    fn has_slot_indexes(&self) -> bool {
        self.topology.layout().is_cluster || self.settings.calls_at_once == 1
    }

    fn index_key(&self, slot: u16) -> Keys {
        match self.has_slot_indexes() {
            true => keys::slot_index(slot),
            false => keys::index(),
        }
    }

    pub(crate) async fn read_index(
        &self,
        start: IndexPosition,
        size: usize,
        on_expiry: Option<OnExpiry<'_>>,
        deadline: Instant,
    ) -> Result<IndexPage, Failure> {
        let mut page = IndexPage::default();
        let last = if self.has_slot_indexes() {
            *slots::ALL.end()
        } else {
            0
        };
        for slots in Vec::from_iter(start.slot..=last).chunks(SLOTS_PER_PIPELINE) {
            for slots in self
                .slots_in_use(slots, deadline)
                .await?
                .chunks(READ_CONCURRENCY)
            {
                let reads = slots.iter().map(|&slot| {
                    let from = if slot == start.slot { start.from } else { 0 };
                    self.read_slot(IndexPosition { slot, from }, size, on_expiry, deadline)
                });
                // Every read must finish, because it may have removed expired entries.
                for (&slot, part) in slots.iter().zip(join_all(reads).await) {
                    let part = part?;
                    if page.uncertain.len() >= size {
                        page.next = Some(IndexPosition { slot, from: 0 });
                        return Ok(page);
                    }
                    page.uncertain.extend(part.uncertain);
                    page.next = part.next;
                    if page.next.is_some() {
                        return Ok(page);
                    }
                }
            }
        }
        Ok(page)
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
            uncertain: Vec::new(),
            next: (from > 0).then_some(IndexPosition { from, ..start }),
        };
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
        Ok(self.scan_progress(deadline).await?.0)
    }

    /// Runs one step of the scan if it is this instance's turn. Returns the pause before the next.
    pub(crate) async fn build_index(&self) -> Result<Duration, Failure> {
        let deadline = || Instant::now() + self.timeout();
        let turn = self.scan_key(":t", deadline()).await?;
        let mut take_turn = set(&turn, "", TURN);
        if !self
            .query::<bool>(&turn, take_turn.arg("NX"), deadline())
            .await?
        {
            return Ok(TURN);
        }
        let started = Instant::now();
        let (was_indexed, position) = self.scan_progress(deadline()).await?;
        let (ids, next) = self.scan_claim_ids(&position, deadline()).await?;
        try_join_all(ids.iter().map(async |id| {
            match self
                .run(&scripts::INDEX_CLAIM, &keys::claim(id), deadline(), |_| {})
                .await
            {
                // An invalid record must not stop the scan.
                Ok(_) | Err(Failure::Defect(_)) => Ok(()),
                Err(failure) => Err(failure),
            }
        }))
        .await?;
        let pause = match (next.is_end(), was_indexed) {
            (true, _) => SCAN_INTERVAL,
            (false, true) => started.elapsed() * LATER_SCAN_PAUSE,
            (false, false) => started.elapsed() * FIRST_SCAN_PAUSE,
        };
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

    async fn query<T: FromRedisValue>(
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
