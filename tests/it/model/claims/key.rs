//! The model of one idempotency key. A call checks the fingerprint, then the spent tokens, then the record.

use super::record::{Record, State, fingerprint};
use crate::model::{Reply, SPENT_TOKEN_RETENTION, Tick, duration, timestamp};
use crate::support::Outcome::{self, Abandoned, Completed, Lost};
use bytes::Bytes;
use claimlock_client::proto::resolve_claim_request::Resolution;
use claimlock_client::proto::{self, *};
use std::collections::HashMap;

#[derive(Clone, Debug)]
struct Spent {
    reason: LossReason,
    until: Tick,
    /// The response of this token's own completion, once that record has been replaced.
    completion: Option<Option<StoredResponse>>,
}

#[derive(Debug, Default)]
pub struct Key {
    pub now: Tick,
    /// Stays after it expires, until it is replaced.
    record: Option<Record>,
    spent: HashMap<String, Spent>,
    /// Each issued receipt, with the record at that time.
    pub receipts: Vec<(Bytes, Record)>,
    /// When the last receipt expires, of those that the store remembers issuing.
    receipts_until: Tick,
    /// An operator forgot the key. Until then no receipt is accepted, not even that of a later grant.
    forgotten_until: Tick,
    highest_fence: i64,
}

impl Key {
    /// The store loses the key. Clients keep their receipts, and fencing tokens follow the clock.
    pub fn lose(&mut self) {
        (self.record, self.receipts_until, self.forgotten_until) = (None, 0, 0);
        self.spent.clear();
    }

    /// The record within its retention.
    pub fn current(&mut self) -> Option<&mut Record> {
        let now = self.now;
        self.record.as_mut().filter(|r| now < r.expires_at())
    }

    fn current_of(&mut self, token: &str) -> Option<&mut Record> {
        self.current().filter(|r| r.token.as_deref() == Some(token))
    }

    /// This token's record after its retention, while the token's result is still known.
    fn expired_of(&self, token: &str) -> Option<&Record> {
        self.record.as_ref().filter(|record| {
            (record.expires_at()..record.end + SPENT_TOKEN_RETENTION).contains(&self.now)
                && record.state != State::InFlight
                && record.token.as_deref() == Some(token)
        })
    }

    fn state(&mut self) -> Option<State> {
        self.current().map(|record| record.state)
    }

    fn spent(&self, token: &str) -> Option<Spent> {
        let spent = self.spent.get(token);
        spent.filter(|spent| self.now < spent.until).cloned()
    }

    fn spend(&mut self, token: &str, reason: LossReason, since: Tick) -> &mut Spent {
        let spent = Spent {
            reason,
            until: since + SPENT_TOKEN_RETENTION,
            completion: None,
        };
        let entry = self.spent.entry(token.to_owned());
        entry.insert_entry(spent).into_mut()
    }

    /// Why a token cannot act.
    fn loss(&mut self, token: &str) -> LossReason {
        let own = self.current_of(token).map(|record| record.state);
        let own = own.or(self.expired_of(token).map(|record| record.state));
        match (self.state(), self.spent(token), own) {
            (Some(State::Completed), ..) => LossReason::Completed,
            (_, Some(spent), _) => spent.reason,
            (_, _, Some(State::Completed)) => LossReason::Completed,
            (_, _, Some(State::GivenUp)) => LossReason::Released,
            (Some(State::InFlight | State::GivenUp), ..) => LossReason::TakenOver,
            _ => LossReason::NotFound,
        }
    }

    /// `grant` supplies what the model cannot predict: a new fencing token and the receipt.
    pub fn claim(&mut self, request: &ClaimRequest, grant: Claimed) -> Outcome {
        let (now, token) = (self.now, request.claim_token.as_str());
        let mut new = Record::new(request, now, grant.fencing_token);
        if let Some(record) = self.current() {
            if (record.fingerprint.as_ref()).is_some_and(|old| *old != fingerprint(request)) {
                let operation = record.operation.clone();
                return Outcome::Mismatch { operation };
            } else if record.state == State::Completed {
                return Outcome::Replay(record.replay(now));
            }
        }
        if let Some(spent) = self.spent(token) {
            return Lost(spent.reason);
        }
        match self.expired_of(token) {
            Some(old) if old.state == State::Completed => return Outcome::Replay(old.replay(now)),
            Some(_) => return Lost(LossReason::Released),
            None => {}
        }
        let Some(old) = self.current() else {
            self.spend_expired_holder(token);
            return self.grant(new, grant, false);
        };
        let tightens = request.on_lease_over() == proto::LeaseOverPolicy::MarkUncertain;
        if old.state != State::Abandoned {
            old.strict |= tightens;
        }
        let mut old = old.clone();
        match (old.state, old.token.as_deref() == Some(token)) {
            (State::InFlight, true) => {
                old.extend(new.lease_end);
                return self.grant(old, grant, true);
            }
            (State::GivenUp, true) => return Lost(LossReason::Released),
            (State::Abandoned, _) => new.taken_over = old.taken_over,
            _ if old.is_live(now) => {
                return Outcome::InFlight(InFlight {
                    retry_after: None,
                    lease_left: duration(old.lease_end - now),
                    attempt: old.attempt,
                    claimed_at: timestamp(old.claimed_at),
                    holder: old.holder,
                });
            }
            _ if old.strict => {
                return Outcome::Uncertain(proto::Uncertain {
                    since: timestamp(old.lease_end),
                    attempt: old.attempt,
                    checkpoint: old.checkpoint,
                    holder: old.holder,
                });
            }
            (state, _) => {
                let (reason, since) = match state {
                    State::GivenUp => (LossReason::Released, old.end),
                    _ => (LossReason::TakenOver, now),
                };
                self.spend(old.token.as_ref().unwrap(), reason, since);
                new.taken_over = true;
            }
        }
        if new.taken_over {
            new.retention = new.retention.max(old.retention);
            new.strict = old.strict || tightens;
        }
        (new.attempt, new.checkpoint) = (old.attempt + 1, old.checkpoint);
        self.grant(new, grant, false)
    }

    fn spend_expired_holder(&mut self, claimant: &str) {
        if let Some(old) = self.record.take()
            && let Some(token) = old.token.filter(|token| token != claimant)
            && self.spent(&token).is_none()
        {
            let reason = match old.state {
                State::Completed => LossReason::Completed,
                State::GivenUp => LossReason::Released,
                _ => LossReason::TakenOver,
            };
            self.spend(&token, reason, old.end).completion =
                (old.state == State::Completed).then_some(old.response);
        }
    }

    fn grant(&mut self, mut record: Record, grant: Claimed, already_held: bool) -> Outcome {
        if !already_held {
            record.fence = record.fence.max(self.highest_fence + 1);
            self.highest_fence = record.fence;
        }
        self.receipts_until = self.receipts_until.max(record.expires_at());
        self.receipts.push((grant.receipt.clone(), record.clone()));
        self.record = Some(record.clone());
        Outcome::Claimed(Claimed {
            claim_token: record.token.unwrap(),
            fencing_token: record.fence,
            attempt: record.attempt,
            lease_left: duration(record.lease_end - self.now),
            already_held,
            taken_over: record.taken_over,
            checkpoint: record.checkpoint,
            ..grant
        })
    }

    pub fn renew(&mut self, request: &RenewClaimRequest) -> Outcome {
        let now = self.now;
        match self.current_of(&request.claim_token) {
            Some(record) if record.state == State::InFlight => {
                record.renew(request, now);
                Outcome::Renewed(Renewed {
                    lease_left: duration(record.lease_end - now),
                    fencing_token: record.fence,
                })
            }
            _ => Lost(self.loss(&request.claim_token)),
        }
    }

    pub fn complete(&mut self, request: &CompleteRequest) -> Reply {
        let (now, token) = (self.now, request.claim_token.as_str());
        let receipt = self.receipts.iter().rposition(|(receipt, record)| {
            *receipt == request.receipt && record.token.as_deref() == Some(token)
        });
        if receipt.is_none() && !request.receipt.is_empty() {
            return Err("receipt".to_owned());
        }
        if let Some(spent) = self.spent(token) {
            let is_retry = spent.completion.as_ref() == Some(&request.response);
            return Ok(if is_retry {
                Completed(0)
            } else {
                Lost(self.loss(token))
            });
        }
        let is_retry = |r: &Record| r.state == State::Completed && r.response == request.response;
        if self.expired_of(token).is_some_and(is_retry) {
            return Ok(Completed(0));
        }
        if let Some(index) = receipt.filter(|index| self.accepts_receipt(*index)) {
            let issued = &self.receipts[index].1;
            self.record = Some(Record {
                token: issued.token.clone(),
                fingerprint: issued.fingerprint.clone(),
                lease_end: now,
                retention: issued.retention,
                fence: issued.fence,
                attempt: issued.attempt,
                ..Record::default()
            });
        }
        Ok(match self.current_of(token) {
            Some(record) if record.state != State::Completed || is_retry(record) => {
                if record.state != State::Completed {
                    record.complete(request, now);
                }
                Completed((record.expires_at() - now) as u64)
            }
            _ => Lost(self.loss(token)),
        })
    }

    /// A receipt restores a record only if the store knows nothing about the key.
    fn accepts_receipt(&self, index: usize) -> bool {
        let record = self.record.iter();
        let known_until = record
            .flat_map(|record| [record.expires_at(), record.end + SPENT_TOKEN_RETENTION])
            .chain(self.spent.values().map(|spent| spent.until))
            .fold(self.forgotten_until, Tick::max);
        (known_until..self.receipts[index].1.expires_at()).contains(&self.now)
    }

    pub fn abandon(&mut self, request: &AbandonRequest) -> Outcome {
        let (now, token) = (self.now, request.claim_token.as_str());
        if let Some(spent) = self.spent(token) {
            let is_retry = spent.reason == LossReason::Released;
            return if is_retry {
                Abandoned
            } else {
                Lost(self.loss(token))
            };
        }
        let is_known = self.expired_of(token).is_some() || self.current_of(token).is_some();
        if let Some(record) = self.current_of(token)
            && record.state == State::InFlight
        {
            record.abandon(request, now);
            if record.state == State::Abandoned {
                self.spend(token, LossReason::Released, now);
            }
            return Abandoned;
        }
        let reason = match self.loss(token) {
            LossReason::NotFound => LossReason::Released,
            reason => reason,
        };
        // The token is spent so that its own delayed Claim is refused.
        if !is_known {
            self.spend(token, reason, now);
        }
        if reason == LossReason::Released {
            Abandoned
        } else {
            Lost(reason)
        }
    }

    pub fn resolve(&mut self, fence: i64, resolution: &Resolution) -> bool {
        let now = self.now;
        let Some(record) = self
            .current()
            .filter(|r| r.fence == fence && !r.is_live(now))
        else {
            return false;
        };
        let mut until = now + SPENT_TOKEN_RETENTION;
        let token = match resolution {
            Resolution::EraseResponse(_) => {
                record.response_until = 0;
                return record.state == State::Completed;
            }
            Resolution::Complete(response) => {
                let request = CompleteRequest {
                    response: Some(response.clone()),
                    ..CompleteRequest::default()
                };
                record.complete(&request, now);
                record.token.take()
            }
            Resolution::Forget(_) => {
                until = until.max(record.expires_at());
                self.forgotten_until = self.forgotten_until.max(until).max(self.receipts_until);
                self.record.take().unwrap().token
            }
        };
        if let Some(token) = token {
            self.spend(&token, LossReason::Forced, now).until = until;
        }
        true
    }
}
