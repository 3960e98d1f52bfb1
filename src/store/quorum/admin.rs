//! Inspection, listing and forced release on a quorum.

use super::Quorum;
use super::leases::{lease_call, release_call};
use super::round::Call;
use super::vote::{Grant, Vote, agreed, count, current, loss_reason};
use crate::store::lock_views::{WAITERS_SHOWN, waiters};
use crate::store::{keys, scripts, unavailable};
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::LossReason;
use claimlock_domain::lock::{
    ForceReleaseLock, ForceReleased, HolderInfo, ListLocks, LockInfo, ReleaseOutcome, WaiterInfo,
};
use claimlock_domain::name::LockId;
use claimlock_domain::page::{Page, Position};
use futures_util::future::{select_ok, try_join_all};
use std::cmp::Reverse;
use std::time::{Duration, Instant};

/// Marks the entry of `Position::found` that holds a [`Progress`].
const PROGRESS_PREFIX: char = '#';
/// The delay before another read if the members disagree, as they do during a handover.
const REREAD_DELAY: Duration = Duration::from_millis(20);

/// How far a listing has come. Every lock is on a majority, so scanning any majority finds it.
#[derive(Default)]
struct Progress {
    /// One bit per member whose scan is complete.
    scanned: u8,
    /// The member that the rest of the position refers to.
    member: usize,
}

impl Progress {
    fn take_from(position: &mut Position) -> Self {
        let is_progress = |entry: &mut String| entry.starts_with(PROGRESS_PREFIX);
        let entry = position.found.extract_if(.., is_progress).last();
        let parse = |entry: String| {
            let (scanned, member) = entry[1..].split_once(' ')?;
            let (scanned, member) = (scanned.parse().ok()?, member.parse().ok()?);
            Some(Self { scanned, member })
        };
        entry.and_then(parse).unwrap_or_default()
    }

    fn token(&self, mut position: Position) -> String {
        let Self { scanned, member } = self;
        let entry = format!("{PROGRESS_PREFIX}{scanned} {member}");
        position.found.push(entry);
        position.token()
    }

    fn has_scanned(&self, member: usize) -> bool {
        self.scanned & (1 << member) != 0
    }
}

impl Quorum {
    pub(in crate::store) async fn get_lock(
        &self,
        id: &LockId,
        deadline: Instant,
    ) -> Result<Option<LockInfo>, Failure> {
        Ok(self.info(id, &self.read(id, deadline).await?))
    }

    /// Reports a holder or a vacancy only if a majority agrees on it.
    pub(in crate::store) async fn exclusive_holder(
        &self,
        id: &LockId,
        deadline: Instant,
    ) -> Result<Option<HolderInfo>, Failure> {
        let decide = |votes: &[Vote]| {
            let grants = votes.iter().filter_map(|vote| vote.grant.as_ref());
            let valid = grants.filter(|grant| !grant.lease_left.is_zero());
            let is_vacant = votes.len() - valid.clone().count() >= self.majority();
            let holder = agreed(valid.clone(), self.majority())
                .and(current(valid, self.majority()))
                .map(Grant::info);
            (is_vacant || holder.is_some()).then_some(holder)
        };
        loop {
            let mut round = self.round(lease_call(id, "", "read", 0), deadline);
            round
                .collect_briefly(|votes| decide(votes).is_some())
                .await?;
            match decide(&round.votes) {
                Some(holder) => return Ok(holder),
                None if Instant::now() + REREAD_DELAY * 2 > deadline => {
                    return Err(round.no_majority());
                }
                None => tokio::time::sleep(REREAD_DELAY).await,
            }
        }
    }

    /// Reads the first voting member that responds, because heartbeats copy the queue to all.
    pub(in crate::store) async fn list_waiters(
        &self,
        id: &LockId,
        deadline: Instant,
    ) -> Result<Vec<WaiterInfo>, Failure> {
        let call = Call::new(&scripts::QUORUM_WAITERS, id, "", |call| {
            call.number(WAITERS_SHOWN);
        });
        let voters = (0..self.members.len()).filter(|index| self.members[*index].is_voting());
        let reads =
            Vec::from_iter(voters.map(|index| Box::pin(self.run_on(index, &call, deadline))));
        if reads.len() < self.majority() {
            return Err(unavailable("no majority in the lock quorum"));
        }
        let (mut reply, _) = select_ok(reads).await?;
        // Tickets are not on the member's clock.
        reply.now = self.ticket(Instant::now());
        waiters(reply)
    }

    pub(in crate::store) async fn list_locks(
        &self,
        list: &ListLocks,
        deadline: Instant,
    ) -> Result<Page<LockInfo>, Failure> {
        let pattern = keys::quorum_locks_pattern(list.whose.one(), &list.prefix);
        let parse = |key: &str| keys::parse_lock(key).filter(|id| list.covers(id));
        let last_scan = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 4;
        let mut position = list.start.clone();
        let mut progress = Progress::take_from(&mut position);
        let (voters, mut items) = (self.voters(deadline).await, Vec::new());
        let next_page_token = loop {
            let is_usable = |m: &usize| !progress.has_scanned(*m) && voters[*m];
            let usable = || (0..self.members.len()).filter(is_usable);
            if !usable().any(|member| member == progress.member) {
                let next = usable().next();
                progress.member =
                    next.ok_or_else(|| unavailable("no majority in the lock quorum"))?;
                position = Position::first();
            }
            let (store, room) = (
                &self.members[progress.member].store,
                list.page_size - items.len(),
            );
            let ids;
            (ids, position) = (store.scan_ids(&pattern, room, &position, deadline, parse)).await?;
            let reads = try_join_all(ids.iter().map(|id| self.read(id, deadline))).await?;
            for (id, votes) in ids.iter().zip(reads) {
                let was_listed =
                    |vote: &Vote| progress.has_scanned(vote.member) && vote.fence() > 0;
                if !votes.iter().any(was_listed) {
                    items.extend(self.info(id, &votes));
                }
            }
            if position.is_end() {
                progress.scanned |= 1 << progress.member;
            }
            if progress.scanned.count_ones() as usize >= self.majority() {
                break String::new();
            }
            if items.len() >= list.page_size || Instant::now() >= last_scan {
                break progress.token(position);
            }
        };
        Ok(Page {
            items,
            next_page_token,
        })
    }

    /// Revokes by token, so that members that lack the grant refuse it too.
    pub(in crate::store) async fn force_release_lock(
        &self,
        request: &ForceReleaseLock,
        deadline: Instant,
    ) -> Result<ForceReleased, Failure> {
        let votes = self.read(&request.id, deadline).await?;
        let is_meant = |grant: &&Grant| [0, grant.fence].contains(&request.fencing_token);
        let mut grants = Vec::from_iter(votes.iter().filter_map(Vote::blocker).filter(is_meant));
        grants.sort_by_key(|grant| &grant.token);
        grants.dedup_by_key(|grant| &grant.token);
        // Stale copies must not use up the deadline before the holder's turn.
        grants.sort_by_key(|grant| Reverse(grant.fence));
        let mut released = ForceReleased::default();
        for grant in grants {
            if self.force(&request.id, grant, &votes, deadline).await? {
                let blocker = self.blocker(&votes).filter(|b| b.token == grant.token);
                let was_held = blocker.is_some_and(|b| !b.lease_left.is_zero());
                released.released_holders += u32::from(was_held);
                released.ended.push(blocker.unwrap_or(grant).info());
            }
        }
        Ok(released)
    }

    /// Ends a grant that `seen` reported, and returns whether that counts as a forced release.
    ///
    /// The holder may be releasing it too, and gets FORCED if any member was forced first. So a
    /// release that came earlier is only passed on, and a race counts as forced.
    async fn force(
        &self,
        id: &LockId,
        grant: &Grant,
        seen: &[Vote],
        deadline: Instant,
    ) -> Result<bool, Failure> {
        let (token, released) = (&grant.token, LossReason::Released);
        // A member with a later grant reports this one's end only when asked for its token.
        let mut read = self.round(lease_call(id, token, "read", 0), deadline);
        read.collect_briefly(|votes| votes.len() >= seen.len())
            .await?;
        let is_held = count(&read.votes, Vote::holds) >= self.majority();
        let mut copies = seen.iter().filter_map(|vote| vote.grant.as_ref());
        let was_released = !is_held
            && (loss_reason(&read.votes) == Some(released)
                || copies.any(|copy| copy.token == *token && copy.end == Some(released)));
        if was_released {
            let reachable = read.votes.len();
            let mut release = self.round(release_call(id, token, released), deadline);
            release
                .collect_briefly(|votes| votes.len() >= reachable)
                .await?;
            let mut blockers = release.votes.iter().filter_map(Vote::blocker);
            // Only `hold_at_least` can be left to end.
            if !blockers.any(|blocker| blocker.token == *token) {
                return Ok(false);
            }
        }
        let outcome = self.release(id, token, LossReason::Forced, deadline);
        Ok(match outcome.await? {
            ReleaseOutcome::Released { .. } => true,
            ReleaseOutcome::Lost(LossReason::Adopted) => false,
            ReleaseOutcome::Lost(reason) => is_held || (reason == released && !was_released),
        })
    }

    /// The lock's state on every member that responds in time.
    async fn read(&self, id: &LockId, deadline: Instant) -> Result<Vec<Vote>, Failure> {
        let mut round = self.round(lease_call(id, "", "read", 0), deadline);
        round.collect_briefly(|_| false).await?;
        Ok(std::mem::take(&mut round.votes))
    }

    /// `None` if a majority could grant the lock.
    fn blocker<'a>(&self, votes: &'a [Vote]) -> Option<&'a Grant> {
        if count(votes, |vote| vote.blocker().is_none()) >= self.majority() {
            return None;
        }
        current(votes.iter().filter_map(Vote::blocker), self.majority())
    }

    fn info(&self, id: &LockId, votes: &[Vote]) -> Option<LockInfo> {
        let grant = self.blocker(votes)?;
        let holders = grant.holders();
        Some(LockInfo {
            id: id.clone(),
            queue_length: votes.iter().map(|vote| vote.queue_length).max()?,
            fencing_token: votes.iter().map(Vote::fence).max()?,
            free_in: match holders.is_empty() {
                true => grant.blocks_for,
                false => Duration::ZERO,
            },
            holders,
        })
    }
}
