//! Notices when Redis has lost a write that this instance reported, and limits the damage.
//!
//! 1. Each batch of writes ends with an increment of a [`sequence`], and a write is reported only
//!    if that succeeds. Every health check reads the sequence back, as does the first call after a
//!    reconnection. `marker.rs` covers the loss of everything, including others' writes.
//! 2. Another instance may be the only one that can notice a loss. So after a restart or failover,
//!    new grants [`pause`] until all have checked.
//! 3. Lost claims are recorded, and the coordinator refuses new ones. Lost locks get [`blocks`].

mod blocks;
mod pause;
pub(super) mod sequence;

use super::commands::{self, is_redirect};
use super::pool::Connection;
use super::topology::node::Node;
use super::topology::server::Server;
use super::topology::slots::SlotRange;
use super::{Store, WATCH_LOG_TARGET, keys};
use blocks::HeldLocks;
pub(super) use blocks::Hold;
use claimlock_domain::data_loss::{LOCKS, REDIS};
use pause::Pause;
pub(crate) use pause::PauseCount;
use redis::RedisResult;
use sequence::{Data, Sequence};
use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use tokio::sync::watch;
use uuid::Uuid;

/// What a server keeps in its Redis, and does about a loss.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Protection {
    /// Whether new claims depend on this Redis and are refused after a loss.
    pub(crate) claims: bool,
    /// Whether the locks are in this Redis and are blocked after a loss.
    pub(crate) locks: bool,
    /// Whether other instances may use it too.
    pub(crate) is_shared: bool,
}

/// The state of a store.
#[derive(Default)]
pub(super) struct History {
    /// Unset in a store that serves no clients.
    protection: OnceLock<Protection>,
    /// At least one for each primary. They move with their slots in a failover or resharding.
    sequences: Mutex<Vec<Arc<Sequence>>>,
    pub(super) held_locks: HeldLocks,
    /// The other instances. Redis has a list too, but can lose entries.
    peers: Mutex<HashSet<String>>,
    pause_count: AtomicU64,
    /// Whether blocks are due. If their primary fails first, they go to its successor.
    owes_blocks: AtomicBool,
    has_left: AtomicBool,
}

/// The state of one primary.
#[derive(Default)]
pub(super) struct NodeHistory {
    /// Held during a check.
    checked: tokio::sync::Mutex<Checked>,
    pause: watch::Sender<Pause>,
}

/// What the last check saw.
#[derive(Default)]
struct Checked {
    server: Option<Weak<Server>>,
    slots: Option<Vec<SlotRange>>,
}

impl Store {
    /// Enables this module. Call it before [`Store::watch`].
    pub(crate) fn protect(&self, protection: Protection) {
        self.history.protection.get_or_init(|| protection);
    }

    pub(super) fn protection(&self) -> Option<Protection> {
        self.history.protection.get().copied()
    }

    /// Makes sure that the batches of `conn` increment a sequence.
    pub(super) async fn require_sequence(&self, node: &Node, conn: &Connection) -> RedisResult<()> {
        let check = async {
            let mut checked = node.history.checked.lock().await;
            match conn.liveness.position() {
                // Another call has checked meanwhile.
                Some(_) => Ok(()),
                None => self.check_sequences(node, conn, &mut checked).await,
            }
        };
        conn.liveness.guard(check).await
    }

    /// Reports what `node` has lost.
    pub(super) async fn check_history(&self, node: &Node, conn: &Connection) -> RedisResult<()> {
        if self.protection().is_none() {
            return self.check_markers(node, conn).await;
        }
        let mut checked = node.history.checked.lock().await;
        self.check_sequences(node, conn, &mut checked).await
    }

    async fn check_sequences(
        &self,
        node: &Node,
        conn: &Connection,
        checked: &mut Checked,
    ) -> RedisResult<()> {
        let (server, mut connection) = (&conn.liveness.server, conn.connection.clone());
        let layout = self.topology.layout();
        let changed = || commands::error("the primary changed");
        if server.replaced.is_cancelled() {
            return Err(changed());
        }
        let mut readings = Vec::new();
        for sequence in self.sequences_on(node) {
            match sequence.read(&mut connection, server).await {
                // A migrating slot returns a redirect, never a missing key.
                Err(error) if is_redirect(&error) => {}
                reading => readings.push((sequence, reading?)),
            }
        }
        // After the readings, so that a flush that they show is reported as one loss.
        let markers = self.check_markers(node, conn).await;
        let each = readings.iter().map(|(it, reading)| it.lost(reading));
        let lost = each.fold(Data::default(), Data::or);
        let previous = checked.server.replace(Arc::downgrade(server));
        let is_new = match &previous {
            Some(previous) => previous.as_ptr() != Arc::as_ptr(server),
            None => !node.is_added,
        };
        if lost != Data::default() {
            self.report_lost_writes(node, server, is_new, lost);
            self.pause(node, server, true, lost.locks);
        } else if is_new {
            // Without a run ID, no instance can say which primary it has checked.
            let has_changed = previous.is_some() || node.dialer.after_failover;
            let is_unknown = has_changed && server.run_id().is_none();
            self.pause(node, server, is_unknown, false);
        }
        markers?;

        if readings.is_empty() {
            let key = layout.random_key(node, |tag| keys::sequence(tag, &self.instance_id));
            let sequence = Sequence::new(key.ok_or_else(changed)?);
            let reading = sequence.read(&mut connection, server).await?;
            self.sequences().push(sequence.clone());
            readings.push((sequence, reading));
        }
        // Resharding separates writes from the sequence that followed them.
        let slots = layout.slots_of(node);
        let is_resharded = (checked.slots.as_ref()).map_or(node.is_added, |old| *old != slots);
        let each = Vec::from_iter(self.sequences().iter().map(|it| it.reported()));
        let inherited = each.into_iter().filter(|_| is_resharded);
        let inherited = inherited.fold(Data::default(), Data::or);
        for (sequence, reading) in &readings {
            if is_resharded || sequence.needs_restart(reading, server) {
                sequence.restart(&mut connection, server, inherited).await?;
                // That may have hidden a flush since the reading.
                self.check_markers(node, conn).await?;
            }
        }
        checked.slots = Some(slots);
        conn.liveness.use_sequence(readings[0].0.round());
        Ok(())
    }

    fn sequences(&self) -> std::sync::MutexGuard<'_, Vec<Arc<Sequence>>> {
        self.history.sequences.lock().expect("mutex poisoned")
    }

    fn sequences_on(&self, node: &Node) -> Vec<Arc<Sequence>> {
        let (layout, mut sequences) = (self.topology.layout(), self.sequences().clone());
        sequences.retain(|sequence| layout.is_on(node, &sequence.key));
        sequences
    }

    /// Follows the report that `node` has lost its marker.
    pub(super) fn handle_total_loss(&self, node: &Node, server: &Server) {
        for sequence in self.sequences_on(node) {
            sequence.forget();
        }
        self.pause(node, server, true, true);
    }

    fn report_lost_writes(&self, node: &Node, server: &Server, is_new: bool, lost: Data) {
        let kind = if lost.claims { REDIS } else { LOCKS };
        // Instances that notice the same restart or failover derive the same ID.
        let event = server.term().filter(|_| is_new);
        let evidence = [kind, &event.unwrap_or_else(|| Uuid::new_v4().to_string())].join(" ");
        (self.losses).send_if_modified(|known| known.add(kind, evidence.as_bytes()));
        self.metrics.replication().data_lost();
        tracing::error!(
            target: WATCH_LOG_TARGET,
            primary = node.shard_name(),
            claims = lost.claims,
            locks = lost.locks,
            "redis lost recent writes, as in a crash or a failover to a lagging replica; see \
             docs/backup.md"
        );
    }
}
