//! Row lock contention: retries with backoff, and the outcome of a claim while its row is locked.

use super::claims::{CLAIM, MAX_RETRY_AFTER, in_flight};
use super::error::{QueryError, into_failure};
use super::key_mutex::{KeyGuard, WaitOutcome};
use super::row::{Reply, internal_error, wait};
use super::statement::{Parameter, Statement, StatementKind};
use super::{Ledger, unavailable};
use claimlock_common::trace;
use claimlock_common::trace::Holder;
use claimlock_domain::claim::{Claim, ClaimOutcome, InFlight, LeaseOverPolicy};
use claimlock_domain::duration::Timestamp;
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::LossReason;
use claimlock_domain::name::ClaimId;
use claimlock_domain::record::{Record, RecordState};
use claimlock_domain::token::Nonce;
use std::time::{Duration, Instant};

/// How long a claim first waits for the per-key mutex before reading the committed state. Longer
/// than the SQL function's lock timeout.
const KEY_WAIT: Duration = Duration::from_millis(50);
/// Doubles after each attempt on a locked row. No connection is held while waiting.
const INITIAL_BACKOFF: Duration = Duration::from_millis(10);

impl Ledger {
    /// Claims a key. `nonce` identifies the request for [`Ledger::undo_claim`].
    ///
    /// Never waits for an application's transaction. Any other row lock belongs to a claim about to
    /// be granted, so this waits up to half the remaining time in order to report the new holder
    /// and not the previous one.
    pub(crate) async fn claim(
        &self,
        claim: &Claim,
        nonce: &Nonce,
        deadline: Instant,
    ) -> Result<(ClaimOutcome, Record), Failure> {
        let (mut outcome, mut record) = self.claim_in_order(claim, nonce, deadline).await?;
        if matches!(outcome, ClaimOutcome::Mismatch { .. })
            && let Some(claim) = claim.for_legacy_record(&record.origin)
        {
            (outcome, record) = Box::pin(self.claim_in_order(&claim, nonce, deadline)).await?;
        }
        if let ClaimOutcome::InFlight(_)
        | ClaimOutcome::Uncertain(_)
        | ClaimOutcome::Mismatch { .. } = outcome
        {
            trace::note_holders(&[Holder::new(record.origin.clone(), record.holder.clone())]);
        }
        Ok((outcome, record))
    }

    /// Claims a key once its mutex is free, or from the committed state if that takes too long.
    async fn claim_in_order(
        &self,
        claim: &Claim,
        nonce: &Nonce,
        deadline: Instant,
    ) -> Result<(ClaimOutcome, Record), Failure> {
        let since = Instant::now();
        let wait_until = since + deadline.saturating_duration_since(since) / 2;
        let mut poll_interval = KEY_WAIT;
        loop {
            let next_poll = wait_until.min(Instant::now() + poll_interval);
            let acquire = self
                .key_mutex()
                .wait_unless_locked(&claim.id, since, next_poll);
            let is_locked = match acquire.await {
                WaitOutcome::Acquired(guard) => {
                    return self
                        .claim_with_guard(guard, claim, nonce, wait_until, deadline)
                        .await;
                }
                WaitOutcome::RowLocked => true,
                WaitOutcome::TimedOut => false,
            };
            let (outcome, record) = self.claim_from_snapshot(claim, deadline).await?;
            if is_locked || is_conclusive(claim, &outcome, &record) || Instant::now() >= wait_until
            {
                return Ok((outcome, record));
            }
            poll_interval *= 2;
        }
    }

    /// Claims a key while holding its mutex.
    async fn claim_with_guard(
        &self,
        guard: KeyGuard<'_>,
        claim: &Claim,
        nonce: &Nonce,
        wait_until: Instant,
        deadline: Instant,
    ) -> Result<(ClaimOutcome, Record), Failure> {
        let (mut statement, mut backoff) = (CLAIM, INITIAL_BACKOFF);
        loop {
            match self.call_claim(statement, claim, nonce, deadline).await {
                // An application's transaction has locked the row and may stay open for a long
                // time.
                Ok(reply) if reply.kind == "open" => break,
                Ok(reply) if reply.kind == "busy" => {}
                Ok(reply) => {
                    drop(guard);
                    return self.claimed(claim, nonce, reply, deadline).await;
                }
                Err(QueryError::Busy) => {}
                Err(QueryError::Failure(failure)) => return Err(failure),
            }
            let (outcome, record) = self.claim_from_snapshot(claim, deadline).await?;
            if is_conclusive(claim, &outcome, &record) && !is_stricter(claim, &record) {
                return Ok((outcome, record));
            }
            if Instant::now() + backoff >= wait_until {
                break;
            }
            tokio::time::sleep(backoff).await;
            backoff *= 2;
            statement = CLAIM.unbatched();
        }
        guard.mark_row_locked();
        self.claim_from_snapshot(claim, deadline).await
    }

    /// Derives the outcome from the last committed state while the row is locked, possibly by an
    /// application that is completing the claim.
    ///
    /// A stricter policy cannot be recorded here. This path never grants the claim, so the caller
    /// must retry, and its policy applies from then on. Until then, others can still take the key
    /// over under the stored policy.
    async fn claim_from_snapshot(
        &self,
        claim: &Claim,
        deadline: Instant,
    ) -> Result<(ClaimOutcome, Record), Failure> {
        let reply = self.read_committed(&claim.id, None, true, deadline).await?;
        let record = &reply.record;
        let fingerprints = self.encryptor().fingerprints(&claim.id, &claim.fingerprint);
        let is_same = record.fingerprint.is_empty() || fingerprints.contains(&record.fingerprint);
        let state = reply.state();
        if state != RecordState::None && !is_same {
            return Ok((self.mismatch(&reply)?, reply.record));
        }
        if state == RecordState::Completed {
            return self.replayed(claim, reply);
        }
        let token = claim.token.as_str();
        let spent = record.spent.iter().find(|spent| spent.token == token);
        let outcome = match spent {
            Some(spent) => {
                let reason = LossReason::parse(&spent.reason);
                ClaimOutcome::Lost(
                    reason
                        .ok_or_else(|| internal_error("spent token has an unknown loss reason"))?,
                )
            }
            None => ClaimOutcome::InFlight(InFlight {
                retry_after: wait(record.lease_left).clamp(KEY_WAIT, MAX_RETRY_AFTER),
                attempt: record.attempt.max(1),
                claimed_at: reply
                    .ago(record.claimed_ago)
                    .unwrap_or(Timestamp(reply.now)),
                ..in_flight(&reply)
            }),
        };
        Ok((outcome, reply.record))
    }

    /// Like `call_rows_serialized`, but returns only the first row.
    pub(super) async fn call_one_serialized(
        &self,
        statement: Statement,
        id: &ClaimId,
        parameters: &[Parameter<'_>],
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let rows = self
            .call_rows_serialized(statement, id, parameters, deadline)
            .await?;
        rows.into_iter()
            .next()
            .ok_or_else(|| internal_error("ledger returned no rows"))
    }

    /// Calls a function while holding the key's mutex. Fails if the row stays locked until the
    /// deadline.
    pub(super) async fn call_rows_serialized(
        &self,
        statement: Statement,
        id: &ClaimId,
        parameters: &[Parameter<'_>],
        deadline: Instant,
    ) -> Result<Vec<Reply>, Failure> {
        let guard = self.key_mutex().wait(id, deadline).await;
        let guard = guard
            .ok_or_else(|| unavailable("timed out behind other requests for the same claim"))?;
        let (mut statement, mut backoff) = (statement, INITIAL_BACKOFF);
        // A rollback that delayed the client's retry could make that time out too, which starts
        // another rollback.
        let _turn = if statement.kind == StatementKind::Undo {
            statement = statement.unbatched();
            drop(guard);
            None
        } else {
            Some(guard)
        };
        loop {
            match self.call_rows(statement, id, parameters, deadline).await {
                Err(QueryError::Busy) if Instant::now() + backoff < deadline => {
                    tokio::time::sleep(backoff).await;
                    backoff *= 2;
                    statement = statement.unbatched();
                }
                rows => return rows.map_err(into_failure),
            }
        }
    }
}

/// Whether the outcome says more than that the row is locked. `InFlight` does so only if another
/// token holds the lease: the holder itself must receive its grant.
fn is_conclusive(claim: &Claim, outcome: &ClaimOutcome, record: &Record) -> bool {
    let is_held_by_another = record.lease_left().is_some() && record.token != claim.token.as_str();
    is_held_by_another || !matches!(outcome, ClaimOutcome::InFlight(_))
}

/// Whether the requested policy is stricter than the stored one or the one a rollback would
/// restore.
fn is_stricter(claim: &Claim, record: &Record) -> bool {
    i64::from(claim.policy_number()) > record.policy
        || (claim.on_lease_over == Some(LeaseOverPolicy::MarkUncertain) && record.before_is_laxer)
}
