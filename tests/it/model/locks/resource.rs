//! The model of one lock. A grant stays in the list while its token is spent.

use crate::model::{ProtoDuration, Reply, SPENT_TOKEN_RETENTION, Tick, duration, ticks};
use crate::support::Outcome::{self, Lost};
use claimlock_client::proto::{self, *};
use std::collections::HashMap;

#[derive(Clone, Debug)]
struct Grant {
    request: AcquireLockRequest,
    fence: i64,
    acquired: Tick,
    lease_end: Tick,
    hold_until: Tick,
    /// When it was released or force-released.
    ended: Option<(Tick, LossReason)>,
    /// Whether the lock was acquired after this lease expired.
    taken_over: bool,
}

impl Grant {
    fn is_live(&self, now: Tick) -> bool {
        self.ended.is_none() && now < self.lease_end
    }

    fn delay_end(&self) -> Tick {
        self.lease_end + ticks(self.request.lock_delay)
    }

    /// Until when it keeps others out.
    fn free_at(&self) -> Tick {
        match self.ended {
            None => self.hold_until.max(self.delay_end()),
            Some(_) => self.hold_until,
        }
    }

    fn spent_until(&self) -> Tick {
        let end = self.ended.map_or(self.lease_end, |(at, _)| at);
        self.free_at().max(end + SPENT_TOKEN_RETENTION)
    }

    fn loss(&self) -> Outcome {
        Lost(match self.ended {
            Some((_, reason)) => reason,
            None if self.taken_over => LossReason::TakenOver,
            None => LossReason::LeaseOver,
        })
    }
}

fn mode(request: &AcquireLockRequest) -> LockMode {
    request.mode().max(LockMode::Exclusive)
}

#[derive(Clone, Debug, Default)]
pub struct Resource {
    pub now: Tick,
    pub highest_fence: i64,
    grants: Vec<Grant>,
    /// Tokens that were released without a grant, and until when they are spent.
    never_granted: HashMap<String, Tick>,
}

impl Resource {
    fn grant_of(&mut self, token: &str) -> Option<&mut Grant> {
        let now = self.now;
        let mut grants = self.grants.iter_mut();
        grants.find(|grant| grant.request.lock_token == token && now < grant.spent_until())
    }

    pub fn lease_of(&mut self, token: &str) -> ProtoDuration {
        self.grant_of(token)?.request.lease
    }

    fn is_never_granted(&self, token: &str) -> bool {
        let until = self.never_granted.get(token);
        until.is_some_and(|until| self.now < *until)
    }

    fn blocking(&self) -> impl Iterator<Item = &Grant> {
        let grants = self.grants.iter();
        grants.filter(|grant| self.now < grant.free_at())
    }

    pub fn holders(&self) -> Vec<LockHolder> {
        let live = self.grants.iter().filter(|grant| grant.is_live(self.now));
        live.map(|grant| LockHolder {
            holder: grant.request.holder.clone(),
            fencing_token: grant.fence,
            mode: mode(&grant.request).into(),
            held_for: duration(self.now - grant.acquired),
            lease_left: duration(grant.lease_end - self.now),
            trace_id: None,
        })
        .collect()
    }

    pub fn held(&self) -> Outcome {
        Outcome::Held(LockHeld {
            holders: self.holders(),
            ..LockHeld::default()
        })
    }

    /// A new grant has the fencing token `fence`, if that is high enough.
    pub fn acquire(&mut self, request: &AcquireLockRequest, fence: i64) -> Reply {
        let (now, token) = (self.now, &request.lock_token);
        let lease_end = now + ticks(request.lease);
        let acquired = |grant: &Grant, already_held| {
            Outcome::Acquired(LockAcquired {
                lock_token: token.clone(),
                fencing_token: grant.fence,
                lease_left: duration(grant.lease_end - now),
                already_held,
                waited: None,
                tenant: Some("default".to_owned()),
            })
        };
        if mode(request) == LockMode::Exclusive && request.max_holders > 0 {
            return Err("max_holders".to_owned());
        }
        match self.grant_of(token) {
            Some(grant) if !grant.is_live(now) => return Ok(grant.loss()),
            Some(grant) if mode(&grant.request) != mode(request) => return Err("mode".to_owned()),
            Some(grant) => {
                grant.lease_end = grant.lease_end.max(lease_end);
                return Ok(acquired(grant, true));
            }
            None => {}
        }
        if self.is_never_granted(token) {
            return Ok(Lost(LossReason::Released));
        }
        let count = self.blocking().count() as i32;
        let allows_another = |request: &AcquireLockRequest| {
            mode(request) == LockMode::Shared && !(1..=count).contains(&request.max_holders)
        };
        let all_allow = self.blocking().all(|grant| allows_another(&grant.request));
        if count > 0 && !(all_allow && allows_another(request)) {
            return Ok(self.held());
        }
        self.grants.retain(|grant| now < grant.spent_until());
        for grant in &mut self.grants {
            grant.taken_over |= now >= grant.lease_end;
        }
        self.highest_fence = fence.max(self.highest_fence + 1);
        self.grants.push(Grant {
            request: request.clone(),
            fence: self.highest_fence,
            acquired: now,
            lease_end,
            hold_until: now + ticks(request.hold_at_least),
            ended: None,
            taken_over: false,
        });
        Ok(acquired(self.grants.last().unwrap(), false))
    }

    pub fn renew(&mut self, token: &str, lease: ProtoDuration) -> Outcome {
        let (now, is_spent) = (self.now, self.is_never_granted(token));
        match self.grant_of(token) {
            Some(grant) if grant.is_live(now) => {
                let lease_end = now + ticks(lease.or(grant.request.lease));
                grant.lease_end = grant.lease_end.max(lease_end);
                Outcome::Renewed(Renewed {
                    lease_left: duration(grant.lease_end - now),
                    fencing_token: grant.fence,
                })
            }
            Some(grant) => grant.loss(),
            None if is_spent => Lost(LossReason::Released),
            None => Lost(LossReason::NotFound),
        }
    }

    pub fn release(&mut self, token: &str) -> Outcome {
        let now = self.now;
        let Some(grant) = self.grant_of(token) else {
            // The token is spent so that its own delayed AcquireLock is refused.
            if !self.is_never_granted(token) {
                let until = now + SPENT_TOKEN_RETENTION;
                self.never_granted.insert(token.to_owned(), until);
            }
            return Lost(LossReason::NotFound);
        };
        match grant.ended {
            // A late release still ends the lock delay.
            None if now < grant.delay_end() => grant.ended = Some((now, LossReason::Released)),
            Some((_, LossReason::Released)) => {}
            _ => return grant.loss(),
        }
        let free_in = duration(grant.free_at() - now);
        Outcome::Released(proto::Released { free_in })
    }

    /// Ends the grant with this fencing token, or all for 0. Returns how many were live.
    pub fn force_release(&mut self, fence: i64) -> i32 {
        let (now, mut live) = (self.now, 0);
        for grant in &mut self.grants {
            if [0, grant.fence].contains(&fence) && now < grant.free_at() {
                live += i32::from(grant.is_live(now));
                grant.hold_until = now;
                grant.ended.get_or_insert((now, LossReason::Forced));
            }
        }
        live
    }

    /// `info` with the predicted fields.
    pub fn info(&self, info: LockInfo) -> Option<LockInfo> {
        let free_in = self.blocking().map(Grant::free_at).max()? - self.now;
        let holders = self.holders();
        Some(LockInfo {
            free_in: duration(if holders.is_empty() { free_in } else { 0 }),
            holders,
            fencing_token: self.highest_fence,
            queue_length: 0,
            ..info
        })
    }
}
