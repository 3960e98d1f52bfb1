//! Pauses new grants on a primary until the other instances have checked it for lost writes.
//!
//! Each primary has a list of the instances, with the run of Redis that each has last checked. An
//! instance updates its entry once it has written its blocks and its records of data loss.

use super::sequence::Data;
use crate::store::commands;
use crate::store::keys::{self, Keys};
use crate::store::pool::Connection;
use crate::store::topology::node::Node;
use crate::store::topology::server::Server;
use crate::store::{Store, WATCH_LOG_TARGET, unavailable, unavailable_because};
use claimlock_domain::failure::{CauseKind, Failure};
use claimlock_domain::name::ClaimId;
use futures_util::future::join_all;
use redis::{AsyncCommands as _, RedisResult, Script};
use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::sync::{LazyLock, MutexGuard};
use std::time::{Duration, Instant};

static INSTANCES: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../../../lua/replication/instances.lua")));

/// How long to wait for the other instances. It covers their reconnection and next health check.
const MAX_WAIT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The latest pause of one primary.
#[derive(Clone, Default)]
pub(super) struct Pause {
    number: u64,
    /// The grants that are still paused.
    paused: Data,
    /// The run of Redis that was checked; empty if it is hidden.
    run_id: String,
    /// Whether the list cannot show that all instances have checked.
    needs_max_wait: bool,
    needs_blocks: bool,
    /// All locks are blocked until then, because an instance could not list the lost ones.
    blocked_until: Option<Instant>,
}

impl Pause {
    fn stops(&self, data: Data) -> bool {
        let is_blocked = || self.blocked_until.is_some_and(|at| Instant::now() < at);
        (data.claims && self.paused.claims) || (data.locks && (self.paused.locks || is_blocked()))
    }
}

/// How many pauses had begun at some time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct PauseCount(u64);

/// An update of the list. `instances.lua` describes the fields.
#[derive(Clone, Copy, Default)]
struct Update<'a> {
    run_id: &'a str,
    pause: Duration,
    pause_if_new: Duration,
    block_until: Option<Instant>,
    removes_unchecked: bool,
}

/// The reply to it.
struct List {
    is_paused: bool,
    checked: HashSet<String>,
    unchecked: HashSet<String>,
}

/// Reported as an overload, because clients retry that and do not fail open on it.
fn paused() -> Failure {
    unavailable_because(CauseKind::Paused, "checking redis for lost writes")
}

impl Store {
    pub(super) fn pause(&self, node: &Node, server: &Server, is_long: bool, lost_locks: bool) {
        let Some(protection) = self.protection() else {
            return;
        };
        let lost_locks = lost_locks && protection.locks;
        let owed_blocks = (self.history.owes_blocks).fetch_or(lost_locks, Ordering::Relaxed);
        node.history.pause.send_modify(|pause| {
            pause.number = self.history.pause_count.fetch_add(1, Ordering::SeqCst) + 1;
            (pause.paused.claims, pause.paused.locks) = (protection.claims, protection.locks);
            server.run_id().unwrap_or("").clone_into(&mut pause.run_id);
            pause.needs_max_wait |= is_long;
            pause.needs_blocks |= lost_locks || owed_blocks;
        });
    }

    pub(crate) fn pause_count(&self) -> PauseCount {
        PauseCount(self.history.pause_count.load(Ordering::SeqCst))
    }

    /// Fails if grants of `data` on `node` are paused, and were not at `since`.
    pub(in crate::store) fn require_no_new_pause(
        &self,
        node: &Node,
        data: Data,
        since: PauseCount,
    ) -> Result<(), Failure> {
        let is_protected = |it: super::Protection| if data.claims { it.claims } else { it.locks };
        let has_begun = self.pause_count().0 != since.0
            && node.history.pause.borrow().number > since.0
            && self.protection().is_some_and(is_protected);
        if has_begun { Err(paused()) } else { Ok(()) }
    }

    /// Fails if grants of `data` for `keys` are paused, or have been since then.
    pub(in crate::store) fn require_no_pause(
        &self,
        keys: &Keys,
        data: Data,
        since: PauseCount,
    ) -> Result<(), Failure> {
        match self.topology.layout().node_for(keys.tag()) {
            Some(node) if node.history.pause.borrow().stops(data) => Err(paused()),
            Some(node) => self.require_no_new_pause(node, data, since),
            None => Ok(()),
        }
    }

    /// Waits for a pause to end, but leaves half of the time for the call or for its refusal.
    pub(in crate::store) async fn wait_out_pause(
        &self,
        keys: &Keys,
        data: Data,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let Some(node) = self.topology.layout().node_for(keys.tag()).cloned() else {
            return Ok(());
        };
        let mut pause = node.history.pause.subscribe();
        let time = deadline.saturating_duration_since(Instant::now()) / 2;
        let ended = tokio::time::timeout(time, pause.wait_for(|pause| !pause.stops(data)));
        ended.await.map(drop).map_err(|_| paused())
    }

    /// [`Store::require_no_pause`] for a claim.
    pub(crate) fn require_no_claim_pause(
        &self,
        id: &ClaimId,
        since: PauseCount,
    ) -> Result<(), Failure> {
        // Building the keys would cost more than the rest of the check.
        let layout = self.topology.layout();
        let is_clear = self.pause_count().0 == since.0
            && (layout.nodes.iter()).all(|node| !node.history.pause.borrow().paused.claims);
        match is_clear {
            true => Ok(()),
            false => self.require_no_pause(&keys::claim(id), Data::CLAIMS, since),
        }
    }

    /// [`Store::wait_out_pause`] for a claim.
    pub(crate) async fn wait_out_claim_pause(
        &self,
        id: &ClaimId,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.wait_out_pause(&keys::claim(id), Data::CLAIMS, deadline)
            .await
    }

    /// Waits for the pauses of a starting instance, which is not ready meanwhile.
    pub(in crate::store) async fn wait_out_first_pauses(&self) {
        let ended = async {
            for node in &self.topology.layout().nodes {
                let mut pause = node.history.pause.subscribe();
                drop(pause.wait_for(|it| it.paused == Data::default()).await);
            }
        };
        drop(tokio::time::timeout(MAX_WAIT + self.short_timeout(), ended).await);
    }

    /// Ends each pause of `node`. Never returns.
    pub(in crate::store) async fn end_pauses(&self, node: &Node) {
        let (mut pauses, mut ended) = (node.history.pause.subscribe(), 0);
        loop {
            drop(pauses.wait_for(|pause| pause.number != ended).await);
            let pause = pauses.borrow().clone();
            tokio::select! {
                () = self.end_pause(node, &pause) => ended = pause.number,
                _ = pauses.wait_for(|next| next.number != pause.number) => {}
            }
        }
    }

    async fn end_pause(&self, node: &Node, pause: &Pause) {
        let update = |change: &dyn Fn(&mut Pause)| {
            node.history.pause.send_if_modified(|current| {
                (current.number == pause.number)
                    .then(|| change(current))
                    .is_some()
            });
        };
        let wait_until = Instant::now() + MAX_WAIT;
        let mut block_until = None;
        if pause.needs_blocks {
            while let Err(failure) = self.write_blocks(node).await {
                tracing::debug!(target: WATCH_LOG_TARGET, ?failure, "cannot block the lost locks");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            self.history.owes_blocks.store(false, Ordering::Relaxed);
            block_until = self.history.held_locks.unlisted_until();
            update(&|pause| pause.blocked_until = pause.blocked_until.max(block_until));
        }
        let is_shared = self.protection().is_some_and(|it| it.is_shared);
        if is_shared {
            self.wait_for_peers(node, pause, block_until, wait_until)
                .await;
        }
        update(&|pause| {
            (pause.paused.locks, pause.needs_blocks, pause.needs_max_wait) = (false, false, false);
        });
        // The others have stored what they found.
        while is_shared && self.share_losses().await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        update(&|pause| pause.paused.claims = false);
    }

    async fn wait_for_peers(
        &self,
        node: &Node,
        pause: &Pause,
        block_until: Option<Instant>,
        limit: Instant,
    ) {
        let known = self.peers().clone();
        let mut is_listed = false;
        loop {
            let left = limit.saturating_duration_since(Instant::now());
            let update = Update {
                run_id: &pause.run_id,
                pause: left * u32::from(pause.needs_max_wait && !is_listed),
                pause_if_new: left,
                block_until,
                removes_unchecked: left.is_zero(),
            };
            let attempt = async {
                if !is_listed {
                    self.share_losses().await?;
                }
                let deadline = Instant::now() + self.timeout();
                let conn = node.connection(false, deadline).await;
                let conn = conn.ok().flatten();
                let conn = conn.ok_or_else(|| unavailable("no connection"))?;
                let list = commands::within(self.timeout(), self.update_list(node, &conn, update));
                list.await.map_err(unavailable)
            };
            let list = tokio::time::timeout(left.max(self.short_timeout()), attempt).await;
            if let Ok(Ok(list)) = list {
                is_listed = true;
                if !list.is_paused && list.unchecked.is_empty() && known.is_subset(&list.checked) {
                    return;
                }
            }
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Exchanges the records of data loss with Redis, if it has the claims.
    async fn share_losses(&self) -> Result<(), Failure> {
        if !self.is_cache.load(Ordering::Relaxed) {
            let sent = self.losses.borrow().all();
            let stored = self.merge_data_losses(&sent, Instant::now() + self.timeout());
            self.learn_data_losses(&sent, stored.await?);
        }
        Ok(())
    }

    /// Keeps this instance in the list of a primary that `conn` has just checked.
    pub(in crate::store) async fn stay_listed(
        &self,
        node: &Node,
        conn: &Connection,
    ) -> RedisResult<()> {
        if self.protection().is_some_and(|it| it.is_shared)
            && node.history.pause.borrow().paused == Data::default()
            && !self.history.has_left.load(Ordering::Relaxed)
        {
            let update = Update {
                run_id: conn.server().run_id().unwrap_or(""),
                block_until: node.history.pause.borrow().blocked_until,
                ..Update::default()
            };
            let list = self.update_list(node, conn, update).await?;
            *self.peers() = &list.checked | &list.unchecked;
        }
        Ok(())
    }

    async fn update_list(
        &self,
        node: &Node,
        conn: &Connection,
        update: Update<'_>,
    ) -> RedisResult<List> {
        let key = self.topology.layout().first_key(node, keys::instances);
        let key = key.ok_or_else(|| commands::error("the primary changed"))?;
        let sent = Instant::now();
        let block = (update.block_until).map_or(Duration::ZERO, |at| at.duration_since(sent));
        let mut call = INSTANCES.key(key);
        call.arg(self.instance_id.as_str()).arg(update.run_id);
        call.arg(&[update.pause, update.pause_if_new, block].map(|time| time.as_millis()));
        call.arg(update.removes_unchecked);
        let (pause_ms, block_ms, checked, unchecked): (u64, u64, _, _) =
            call.invoke_async(&mut conn.connection.clone()).await?;
        // Counted from the request, or the instances would keep extending each other's block.
        let blocked_until = (block_ms > 0).then(|| sent + Duration::from_millis(block_ms));
        node.history.pause.send_if_modified(|pause| {
            pause.blocked_until = pause.blocked_until.max(blocked_until);
            false
        });
        Ok(List {
            is_paused: pause_ms > 0,
            checked,
            unchecked,
        })
    }

    fn peers(&self) -> MutexGuard<'_, HashSet<String>> {
        self.history.peers.lock().expect("mutex poisoned")
    }

    pub(in crate::store) fn add_peer(&self, instance: &str) {
        self.peers().insert(instance.to_owned());
    }

    /// Writes the blocks that are due, and leaves the lists so that nobody waits for this instance.
    pub(crate) async fn leave(&self, deadline: Instant) {
        self.history.has_left.store(true, Ordering::Relaxed);
        let layout = self.topology.layout();
        let leaving = layout.nodes.iter().map(|node| async {
            let needs_blocks = node.history.pause.borrow().needs_blocks;
            if needs_blocks {
                self.write_blocks(node).await.ok()?;
            }
            let key = layout.first_key(node, keys::instances)?;
            let mut connection = self.connection_for(&key, deadline).await.ok()?;
            let removed = connection.hdel::<_, _, ()>(key, self.instance_id.as_str());
            removed.await.ok()
        });
        drop(tokio::time::timeout_at(deadline.into(), join_all(leaving)).await);
    }
}
