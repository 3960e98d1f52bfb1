//! The model's record of one claim.

use crate::model::{MAX_RETENTION, Tick, duration, ticks, timestamp};
use bytes::Bytes;
use claimlock_client::proto::*;

/// The operation and the request.
pub type Fingerprint = (String, Option<claim_request::Request>);

pub fn fingerprint(request: &ClaimRequest) -> Fingerprint {
    let body = match &request.request {
        // The workload's JSON bodies differ only in spelling.
        Some(claim_request::Request::JsonBody(_)) => {
            Some(claim_request::Request::JsonBody(Bytes::new()))
        }
        other => other.clone(),
    };
    (request.operation.clone(), body)
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum State {
    #[default]
    InFlight,
    /// Abandoned with effect UNKNOWN.
    GivenUp,
    /// Abandoned with effect NONE.
    Abandoned,
    Completed,
}

#[derive(Clone, Debug, Default)]
pub struct Record {
    pub state: State,
    /// The end of the lease, or the time of the last change of state.
    pub end: Tick,
    /// The token that may still act.
    pub token: Option<String>,
    pub holder: String,
    pub fingerprint: Option<Fingerprint>,
    pub operation: String,
    /// Whether the policy is MARK_UNCERTAIN.
    pub strict: bool,
    pub lease: Tick,
    pub lease_end: Tick,
    pub retention: Tick,
    pub claimed_at: Tick,
    pub fence: i64,
    pub attempt: i64,
    pub taken_over: bool,
    pub checkpoint: Bytes,
    pub sequence: i64,
    pub abandon_reason: Option<String>,
    pub response: Option<StoredResponse>,
    pub response_until: Tick,
}

impl Record {
    pub fn new(request: &ClaimRequest, now: Tick, fence: i64) -> Self {
        let lease = ticks(request.lease);
        Self {
            end: now + lease,
            token: Some(request.claim_token.clone()),
            holder: request.holder.clone(),
            fingerprint: Some(fingerprint(request)),
            operation: request.operation.clone(),
            strict: request.on_lease_over() != LeaseOverPolicy::TakeOver,
            lease,
            lease_end: now + lease,
            retention: ticks(request.retention),
            claimed_at: now,
            fence,
            attempt: 1,
            ..Self::default()
        }
    }

    /// A claim that may be uncertain is kept for the maximum retention.
    pub fn expires_at(&self) -> Tick {
        let longest = MAX_RETENTION;
        match self.state {
            State::Abandoned if self.strict && self.taken_over => self.end + longest,
            State::Completed | State::Abandoned => self.end + self.retention,
            _ if self.strict => self.lease_end + longest,
            _ => self.lease_end + self.retention,
        }
    }

    pub fn is_live(&self, now: Tick) -> bool {
        self.state == State::InFlight && now < self.lease_end
    }

    /// A lease is never shortened.
    pub fn extend(&mut self, lease_end: Tick) {
        self.lease_end = self.lease_end.max(lease_end);
        self.end = self.lease_end;
    }

    pub fn renew(&mut self, request: &RenewClaimRequest, now: Tick) {
        self.extend(now + request.lease.map_or(self.lease, |lease| ticks(Some(lease))));
        let sequence = request.checkpoint_sequence;
        if let Some(checkpoint) = &request.checkpoint
            && (sequence == 0 || sequence > self.sequence)
        {
            self.checkpoint = checkpoint.clone();
            self.sequence = self.sequence.max(sequence);
        }
    }

    pub fn complete(&mut self, request: &CompleteRequest, now: Tick) {
        if request.retention.is_some() {
            self.retention = ticks(request.retention);
        }
        let response_retention = request.response_retention.or(duration(self.retention));
        (self.state, self.end) = (State::Completed, now);
        self.checkpoint.clear();
        self.response = request.response.clone();
        self.response_until = now + ticks(response_retention).min(self.retention);
    }

    pub fn abandon(&mut self, request: &AbandonRequest, now: Tick) {
        self.abandon_reason = Some(request.reason.clone());
        self.end = now;
        self.lease_end = self.lease_end.min(now);
        if request.effect() == AbandonEffect::Unknown {
            self.state = State::GivenUp;
            return;
        }
        (self.state, self.token) = (State::Abandoned, None);
        // After a takeover, an earlier holder may have had an effect.
        if !request.keep_checkpoint && !self.taken_over {
            self.fingerprint = None;
            self.operation.clear();
            self.checkpoint.clear();
        }
    }

    pub fn replay(&self, now: Tick) -> Replay {
        Replay {
            response: self.response.clone().filter(|_| now < self.response_until),
            completed_at: timestamp(self.end),
            retention_left: duration(self.expires_at() - now),
            attempt: self.attempt,
        }
    }

    /// `info` with the fields that the contract specifies in this state.
    pub fn info(&self, mut info: ClaimInfo, now: Tick) -> ClaimInfo {
        info.set_state(match self.state {
            State::Completed => ClaimState::Completed,
            State::Abandoned => ClaimState::Abandoned,
            _ if self.is_live(now) => ClaimState::InFlight,
            _ if self.strict => ClaimState::Uncertain,
            _ => ClaimState::LeaseOver,
        });
        if matches!(self.state, State::InFlight | State::GivenUp) {
            info.holder.clone_from(&self.holder);
            info.claimed_at = timestamp(self.claimed_at);
            info.set_on_lease_over(match self.strict {
                true => LeaseOverPolicy::MarkUncertain,
                false => LeaseOverPolicy::TakeOver,
            });
        }
        if self.state == State::Completed {
            info.completed_at = timestamp(self.end);
        } else {
            info.taken_over = self.taken_over;
            info.abandon_reason = self.abandon_reason.clone().unwrap_or(info.abandon_reason);
        }
        match self.replay(now).response {
            Some(response) => info.response_status = response.status,
            None => info.response_bytes = 0,
        }
        ClaimInfo {
            operation: self.operation.clone(),
            attempt: self.attempt,
            fencing_token: self.fence,
            lease_left: duration(Tick::from(self.is_live(now)) * (self.lease_end - now)),
            retention_left: duration(self.expires_at() - now),
            checkpoint_bytes: self.checkpoint.len() as i64,
            ..info
        }
    }
}
