//! Rows that another transaction has locked: how long is waited for one, and what a Claim is told meanwhile.

use super::claims::{ASK_AGAIN_WITHIN, CLAIM, in_flight, policy_number};
use super::key_mutex::{Place, Turn};
use super::query::{AskError, not_busy};
use super::row::{Told, defect, wait};
use super::statement::{Parameter, Statement};
use super::{Ledger, unavailable};
use crate::domain::claim::{Claim, ClaimOutcome, InFlight, LeaseOverPolicy};
use crate::domain::duration::Timestamp;
use crate::domain::failure::Failure;
use crate::domain::lease::LossReason;
use crate::domain::name::ClaimId;
use crate::domain::record::{Record, RecordState};
use crate::domain::token::Nonce;
use std::time::{Duration, Instant};

/// For how long a claim waits for others of this service that ask about its key before it looks what is known. The function itself
/// waits for less.
const LOCKED_FOR: Duration = Duration::from_millis(50);
/// The first pause before what found a row locked is tried again. Each is twice the one before, and no connection is kept meanwhile.
const PAUSE: Duration = Duration::from_millis(10);

impl Ledger {
    /// Claims a key; `nonce` names the call, for [`Ledger::undo_claim`].
    ///
    /// Nobody waits for an application's transaction. Whoever else has locked the row is a Claim that is about to be granted, on a
    /// busy machine not at once: until half of the time is over the others wait to be told of it, and not of whom it follows.
    pub async fn claim(
        &self,
        claim: &Claim,
        nonce: &Nonce,
        limit: Instant,
    ) -> Result<(ClaimOutcome, Record), Failure> {
        let since = Instant::now();
        let patience = since + limit.saturating_duration_since(since) / 2;
        let mut look_after = LOCKED_FOR;
        loop {
            let next_look = patience.min(Instant::now() + look_after);
            let place = self.turns().wait_unless_locked(&claim.id, since, next_look);
            let is_locked = match place.await {
                Place::Turn(turn) => {
                    return self
                        .claim_in_turn(turn, claim, nonce, patience, limit)
                        .await;
                }
                Place::Locked => true,
                Place::Waiting => false,
            };
            let (outcome, record) = self.claim_what_is_locked(claim, limit).await?;
            if is_locked || says_who(claim, &outcome, &record) || Instant::now() >= patience {
                return Ok((outcome, record));
            }
            look_after *= 2;
        }
    }

    /// The same for the one of this service whose turn it is.
    async fn claim_in_turn(
        &self,
        turn: Turn<'_>,
        claim: &Claim,
        nonce: &Nonce,
        patience: Instant,
        limit: Instant,
    ) -> Result<(ClaimOutcome, Record), Failure> {
        let (mut statement, mut pause) = (CLAIM, PAUSE);
        loop {
            match self.ask_to_claim(statement, claim, nonce, limit).await {
                // An application has it, and may keep it for long.
                Ok(told) if told.kind == "open" => break,
                Ok(told) if told.kind == "busy" => {}
                Ok(told) => {
                    drop(turn);
                    return self.claimed(claim, nonce, told, limit).await;
                }
                Err(AskError::Busy) => {}
                Err(AskError::Failure(failure)) => return Err(failure),
            }
            let (outcome, record) = self.claim_what_is_locked(claim, limit).await?;
            if says_who(claim, &outcome, &record) && !is_stricter(claim, &record) {
                return Ok((outcome, record));
            }
            if Instant::now() + pause >= patience {
                break;
            }
            tokio::time::sleep(pause).await;
            pause *= 2;
            statement = CLAIM.alone();
        }
        turn.found_locked();
        self.claim_what_is_locked(claim, limit).await
    }

    /// What can be said while another transaction holds the row, which may be an application's that completes the claim.
    ///
    /// A policy that is stricter than the row's cannot be written down then. The claim itself is never granted against it: whoever
    /// is told to be in flight has to ask again, and it counts from then on. Until then others take the key over as they could
    /// before this one asked.
    async fn claim_what_is_locked(
        &self,
        claim: &Claim,
        limit: Instant,
    ) -> Result<(ClaimOutcome, Record), Failure> {
        let told = self.look_with(&claim.id, None, true, limit).await?;
        let record = &told.record;
        let fingerprints = self.sealer().fingerprints(&claim.id, &claim.fingerprint);
        let is_same = record.fingerprint.is_empty() || fingerprints.contains(&record.fingerprint);
        let state = told.state();
        if state != RecordState::None && !is_same {
            return Ok((self.mismatch(&told)?, told.record));
        }
        if state == RecordState::Completed {
            return self.replayed(claim, told);
        }
        let token = claim.token.as_str();
        let spent = record.spent.iter().find(|spent| spent.token == token);
        let outcome = match spent {
            Some(spent) => {
                let reason = LossReason::parse(&spent.reason);
                ClaimOutcome::Lost(reason.ok_or_else(|| defect("no reason for a loss"))?)
            }
            None => ClaimOutcome::InFlight(InFlight {
                retry_after: wait(record.lease_left).clamp(LOCKED_FOR, ASK_AGAIN_WITHIN),
                attempt: record.attempt.max(1),
                claimed_at: told.ago(record.claimed_ago).unwrap_or(Timestamp(told.now)),
                ..in_flight(&told)
            }),
        };
        Ok((outcome, told.record))
    }

    /// Asks about a key when it is this call's turn; where the row is locked, that is a failure.
    pub(super) async fn tell_in_turn(
        &self,
        statement: Statement,
        id: &ClaimId,
        parameters: &[Parameter<'_>],
        limit: Instant,
    ) -> Result<Told, Failure> {
        let rows = self.rows_in_turn(statement, id, parameters, limit).await?;
        rows.into_iter()
            .next()
            .ok_or_else(|| defect("the ledger answered nothing"))
    }

    /// The same, with all rows of the answer.
    pub(super) async fn rows_in_turn(
        &self,
        statement: Statement,
        id: &ClaimId,
        parameters: &[Parameter<'_>],
        limit: Instant,
    ) -> Result<Vec<Told>, Failure> {
        let turn = self.turns().wait(id, limit).await;
        let _turn = turn.ok_or_else(|| unavailable("others wait for the same claim"))?;
        let (mut statement, mut pause) = (statement, PAUSE);
        loop {
            match self.tell_rows(statement, id, parameters, limit).await {
                Err(AskError::Busy) if Instant::now() + pause < limit => {
                    tokio::time::sleep(pause).await;
                    pause *= 2;
                    statement = statement.alone();
                }
                rows => return rows.map_err(not_busy),
            }
        }
    }
}

/// Whether a Claim is told what holds, and not only that somebody else has the row. Who has the key himself is to be told that.
fn says_who(claim: &Claim, outcome: &ClaimOutcome, record: &Record) -> bool {
    let is_held_by_another = record.lease_left().is_some() && record.token != claim.token.as_str();
    is_held_by_another || !matches!(outcome, ClaimOutcome::InFlight(_))
}

/// Whether the claim asks for a stricter policy than is written down, for whoever holds the key or would after an undo.
fn is_stricter(claim: &Claim, record: &Record) -> bool {
    let policy = i64::from(policy_number(claim.on_lease_over));
    policy > record.policy
        || (claim.on_lease_over == LeaseOverPolicy::MarkUncertain && record.before_is_laxer)
}
