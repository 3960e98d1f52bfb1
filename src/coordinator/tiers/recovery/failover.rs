//! With `--refuse-claims-after-data-loss`, grants no key after a failover that may have lost commits,
//! unless the key has been compared with a cache that survived it.
//!
//! The ledger records a failover until it is *settled*: the whole cache has been compared, or an
//! operator has accepted the risk. A data loss record shows the operator that claims are refused,
//! and acknowledging it accepts the risk.
//!
//! The comparison proves nothing if Redis lacks the last writes too. `marker.rs` detects that, and
//! it is reported as a *possible loss*.

use super::{Recovery, Tiers, unavailable};
use crate::coordinator::loss_records::sync_data_losses;
use crate::ledger::{HEALTH_CHECK_INTERVAL, Timeline};
use claimlock_domain::claim::ClaimState;
use claimlock_domain::data_loss::{BOTH, FAILOVER, LEDGER, Standbys};
use claimlock_domain::failure::{Cause, CauseKind, Failure, Tier};
use claimlock_domain::name::ClaimId;
use std::time::Instant;

const SETTLED: &str = "the ledger's failover is settled";

/// This instance's latest read of the ledger's timeline, in any incarnation.
#[derive(Clone, Copy, Debug)]
pub(in crate::coordinator::tiers) struct LastTimeline {
    timeline: Timeline,
    incarnation: i64,
    /// [`Tiers::outage_count`] at that time.
    outage_count: u64,
}

/// Differs from the evidence of a proven loss, which needs its own acknowledgement.
fn evidence(failover: i64) -> Vec<u8> {
    format!("{FAILOVER} {failover}").into_bytes()
}

impl Tiers {
    /// Fails if the ledger may have lost a change of the claim that Redis cannot supply now.
    /// `is_compared` is whether the claim's cache entry has been read in this incarnation.
    pub(super) async fn require_verified(
        &self,
        recovery: &Recovery,
        id: &ClaimId,
        is_compared: bool,
        limit: Instant,
    ) -> Result<(), Failure> {
        let known = *recovery.timeline.borrow();
        let timeline = match known {
            Some(timeline) => timeline,
            None => self.wait_for_timeline(recovery, limit).await?,
        };
        let Some(failover) = self.risky_failover(timeline) else {
            return Ok(());
        };
        let redis_limit = self.redis_deadline(limit);
        if is_compared && self.check_cache(failover, timeline, redis_limit).await {
            return Ok(());
        }
        let claim = recovery.ledger.get_claim(id, limit).await?;
        if claim.is_some_and(|claim| claim.state == ClaimState::Completed) {
            return Ok(());
        }
        self.report_failover(failover);
        Err(Failure::StoreUnavailable {
            tier: Tier::Ledger,
            retry_after: HEALTH_CHECK_INTERVAL,
            cause: Cause::of_kind(CauseKind::DataLoss, "see claimlock data-loss ls"),
        })
    }

    /// Settles a failover, and keeps the ledger's description of its primary current. An instance
    /// without the refusal does so once, so that enabling it later finds no old failover.
    pub(super) async fn follow_timeline(&self, recovery: &Recovery) {
        let mut state = recovery.state.subscribe();
        loop {
            match self.settle(recovery).await {
                Ok(true) if self.ledger.standbys().is_none() => return,
                Ok(_) => {}
                Err(failure) => tracing::debug!(?failure, "timeline check failed; retrying"),
            }
            drop(tokio::time::timeout(HEALTH_CHECK_INTERVAL, state.changed()).await);
        }
    }

    /// Returns whether nothing is left to record.
    async fn settle(&self, recovery: &Recovery) -> Result<bool, Failure> {
        let deadline = || self.step_deadline();
        let is_scanned = recovery.state().is_scanned();
        let Some(timeline) = self.read_timeline(recovery).await? else {
            return Ok(true);
        };
        let reported = self.store.losses.borrow().open_ids(FAILOVER);
        let Some(failover) = timeline.failover else {
            // The instance that settled it may not have seen this record.
            let incarnation = recovery.identity.incarnation;
            if self.store.losses.borrow().is_open(&evidence(incarnation)) {
                self.report_unless_proven(incarnation);
            }
            for id in &reported {
                sync_data_losses(&self.store, Some(&self.ledger), Some(id), deadline()).await?;
                tracing::info!(id, "{SETTLED}");
            }
            // A wait for Redis must not delay the next read, which dates the outage.
            return tokio::select! {
                biased;
                () = self.outage_begins() => Ok(false),
                kept = self.keep_marker(recovery, timeline.cache_marker) => kept.map(|()| is_scanned),
            };
        };
        // An instance with other settings may have reported it.
        let needs_cache = self.risky_failover(timeline).is_some() || !reported.is_empty();
        if !self.is_accepted(failover) {
            if needs_cache && !self.check_cache(failover, timeline, deadline()).await {
                self.report_failover(failover);
                return Ok(false);
            }
            if !is_scanned {
                return Ok(false);
            }
            if self.risky_failover(timeline).is_some() && self.may_share_loss(failover, timeline) {
                self.report_unless_proven(failover);
            }
        }
        // A loss that was found must be stored before other instances stop checking.
        sync_data_losses(&self.store, Some(&self.ledger), None, deadline()).await?;
        let (ledger, marker) = (&recovery.ledger, timeline.cache_marker);
        ledger.settle_timeline(marker, deadline()).await?;
        if reported.is_empty() {
            tracing::info!("{SETTLED}");
        }
        Box::pin(self.settle(recovery)).await
    }

    /// Whether Redis may have restarted, failed over or been unavailable since the last commit that
    /// the standby has. Call it after a request to Redis, which finds any new process.
    fn may_share_loss(&self, failover: i64, timeline: Timeline) -> bool {
        let marker = timeline.cache_marker;
        // Nothing shows when an outage that was found after the failover began.
        let was_unavailable = self.store.losses.borrow().is_open(&evidence(failover));
        marker.is_some_and(|marker| self.has_redis_changed(marker))
            || was_unavailable
            || self.may_predate_outage(marker, self.outage_count())
    }

    /// An instance that saw no outage can settle a failover before this one has evaluated it, or even
    /// read it. So this reports the outages that it knew of at its last read before the settlement.
    fn check_settled_failover(&self, incarnation: i64, timeline: Timeline) {
        let current = LastTimeline {
            timeline,
            incarnation,
            outage_count: self.outage_count(),
        };
        let last = (self.last_timeline.lock().expect("mutex poisoned")).replace(current);
        let Some(last) = last.filter(|_| timeline.failover.is_none()) else {
            return;
        };
        let is_promoted = (timeline.id.zip(last.timeline.id)).map(|(new, old)| new > old);
        let has_failed_over = is_promoted.unwrap_or(incarnation != last.incarnation);
        let unsettled = match last.timeline.failover {
            Some(_) => last.timeline,
            // What `claimlock.check_timeline` had recorded.
            None => Timeline {
                failover: has_failed_over.then_some(incarnation),
                was_asynchronous: is_promoted == Some(true) && !last.timeline.is_synchronous,
                ..timeline
            },
        };
        if let Some(failover) = self.risky_failover(unsettled)
            && self.may_predate_outage(unsettled.cache_marker, last.outage_count)
        {
            self.report_unless_proven(failover);
        }
    }

    /// Leaves the first read to [`Tiers::follow_timeline`]. It takes four round trips, so a request to a
    /// distant ledger would time out and cost a connection each time.
    async fn wait_for_timeline(
        &self,
        recovery: &Recovery,
        limit: Instant,
    ) -> Result<Timeline, Failure> {
        self.ledger.pass_gate(limit).await?;
        let mut timelines = recovery.timeline.subscribe();
        let read = tokio::time::timeout_at(limit.into(), timelines.wait_for(Option::is_some)).await;
        let timeline = read.ok().and_then(|read| *read.ok()?);
        timeline.ok_or_else(|| unavailable("timed out checking for a failover"))
    }

    async fn read_timeline(&self, recovery: &Recovery) -> Result<Option<Timeline>, Failure> {
        let timeline = recovery.ledger.timeline(self.step_deadline()).await?;
        let known = *recovery.timeline.borrow();
        let (current, is_guarded) = (
            timeline.unwrap_or_default(),
            self.ledger.standbys().is_some(),
        );
        // The instance that settled a failover may have recorded a loss.
        if is_guarded && timeline.is_some() && known.map(|it| it.failover) != Some(current.failover)
        {
            sync_data_losses(&self.store, Some(&self.ledger), None, self.step_deadline()).await?;
        }
        if let Some(timeline) = timeline {
            self.observe_marker(timeline.cache_marker);
            self.check_settled_failover(recovery.identity.incarnation, timeline);
        }
        recovery.timeline.send_replace(Some(current));
        if is_guarded && known.is_none() && timeline.is_none() {
            tracing::warn!(
                "a ledger failover cannot be detected without redis; run claimlock migrate"
            );
        }
        Ok(timeline)
    }

    /// The unsettled failover, if it may have lost commits and no operator has accepted that.
    fn risky_failover(&self, timeline: Timeline) -> Option<i64> {
        let is_risky = match self.ledger.standbys()? {
            // Without the cache, even a planned switchover would need an operator.
            Standbys::Auto => timeline.was_asynchronous && self.ledger.is_cached(),
            Standbys::Asynchronous => true,
            Standbys::Synchronous => false,
        };
        (timeline.failover).filter(|failover| is_risky && !self.is_accepted(*failover))
    }

    fn is_accepted(&self, failover: i64) -> bool {
        let losses = self.store.losses.borrow();
        losses.is_acknowledged(&evidence(failover))
    }

    /// Returns whether Redis responded. If it has lost its data too, waiting cannot help, so this
    /// records a loss of the ledger.
    async fn check_cache(&self, failover: i64, timeline: Timeline, limit: Instant) -> bool {
        let has_survived = match timeline.cache_marker {
            _ if !self.store.seems_up() => return false,
            _ if !self.ledger.is_cached() => Ok(false),
            Some(marker) => self.inspect_cache(marker, limit).await,
            None => Ok(true),
        };
        match has_survived {
            Ok(false) => self.record_loss(failover),
            Ok(true)
                if self.ledger.refuses_possible_loss()
                    && self.may_share_loss(failover, timeline) =>
            {
                self.report_possible_loss(failover);
            }
            _ => {}
        }
        has_survived.is_ok()
    }

    /// A loss of the ledger that is on record says more than a possible one.
    fn report_unless_proven(&self, failover: i64) {
        if self.store.losses.borrow().open_ids(LEDGER).is_empty() {
            self.report_possible_loss(failover);
        }
    }

    /// To refuse claims, it is recorded as a loss of the ledger, for which every version does so.
    fn report_possible_loss(&self, failover: i64) {
        let kind = match self.ledger.refuses_possible_loss() {
            true => LEDGER,
            false => BOTH,
        };
        let losses = &self.store.losses;
        if losses.send_if_modified(|known| known.add(kind, &failover.to_be_bytes())) {
            tracing::error!(
                "the ledger failed over while redis restarted or was unavailable. Both may have lost \
                 the last claims, which can be granted again; see docs/ledger.md"
            );
        }
    }

    fn report_failover(&self, failover: i64) {
        let losses = &self.store.losses;
        if losses.send_if_modified(|known| known.add(FAILOVER, &evidence(failover))) {
            tracing::error!(
                "refusing new claims: the ledger failed over and may have lost commits, and redis \
                 is unavailable; see docs/ledger.md"
            );
        }
    }
}
