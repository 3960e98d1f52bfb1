//! The transitions of a claim: what each function of the schema is given, and what its answer means.

use super::Ledger;
use super::query::{AskError, not_busy};
use super::row::{ResponseColumns, Told, defect, left, to_text, wait};
use super::statement::{Asked, Parameter, Statement};
use crate::domain::claim::{
    Abandon, AbandonEffect, AbandonOutcome, Claim, ClaimOutcome, Claimed, Complete,
    CompleteOutcome, InFlight, LeaseOverPolicy, RenewClaim, Replay, Uncertain,
};
use crate::domain::duration::{Millis, Retention, Timestamp};
use crate::domain::failure::Failure;
use crate::domain::lease::{Keeper, LossReason, RenewOutcome};
use crate::domain::name::ClaimId;
use crate::domain::receipt::Receipt;
use crate::domain::record::{Record, RecordState};
use crate::domain::sealing::Part;
use crate::domain::token::{ClaimToken, Nonce};
use crate::trace;
use std::time::{Duration, Instant};
use tokio_postgres::types::{ToSql, Type};

/// A caller that is told to ask again is told to do so within this time, since work may end before its lease.
pub(super) const ASK_AGAIN_WITHIN: Duration = Duration::from_secs(1);

pub(super) const CLAIM: Statement = Statement {
    asked: Asked::Claim,
    text: "SELECT * FROM claimlock.claim($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16)",
    may_be_repeated: true,
    in_groups: true,
};
const RENEW: Statement = Statement {
    asked: Asked::Renew,
    text: "SELECT * FROM claimlock.renew($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14)",
    may_be_repeated: true,
    in_groups: false,
};
const COMPLETE: Statement = Statement {
    asked: Asked::Complete,
    text: "SELECT * FROM claimlock.complete_claim($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17, \
           $18, $19, $20, $21, $22)",
    may_be_repeated: true,
    in_groups: true,
};
const ABANDON: Statement = Statement {
    asked: Asked::Abandon,
    text: "SELECT * FROM claimlock.abandon_claim($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)",
    may_be_repeated: true,
    in_groups: false,
};
const UNDO: Statement = Statement {
    asked: Asked::Undo,
    text: "SELECT * FROM claimlock.undo($1, $2, $3, $4, $5, $6, $7, $8)",
    may_be_repeated: true,
    in_groups: false,
};
const END_LEASE: Statement = Statement {
    asked: Asked::EndLease,
    text: "SELECT * FROM claimlock.end_lease($1, $2, $3, $4, $5, $6, $7, $8, $9)",
    may_be_repeated: true,
    in_groups: false,
};
const LOOK: Statement = Statement {
    asked: Asked::Look,
    text: "SELECT * FROM claimlock.look($1, $2, $3, $4, $5, $6, $7, $8)",
    may_be_repeated: true,
    in_groups: false,
};

const KEPT_BY: Statement = Statement {
    asked: Asked::Look,
    text: "SELECT FROM claimlock.claims WHERE tenant = $1 AND scope = $2 AND key = $3 AND token = $4 AND kept_by = $5",
    may_be_repeated: true,
    in_groups: false,
};

/// By how much a lease is extended, and with what.
struct Extent {
    /// In milliseconds; none for that of the claim.
    lease: Option<i64>,
    /// As stored.
    checkpoint: Option<Vec<u8>>,
    sequence: i64,
}

impl Ledger {
    pub(super) async fn ask_to_claim(
        &self,
        statement: Statement,
        claim: &Claim,
        nonce: &Nonce,
        limit: Instant,
    ) -> Result<Told, AskError> {
        let fingerprints = self.sealer().fingerprints(&claim.id, &claim.fingerprint);
        let origin = trace::current_origin();
        let parameters: [Parameter<'_>; 10] = [
            (&claim.token.as_str(), Type::TEXT),
            (&nonce.as_bytes(), Type::BYTEA),
            (&fingerprints, Type::BYTEA_ARRAY),
            (&to_text(claim.operation.as_str()), Type::TEXT),
            (&to_text(claim.holder.as_str()), Type::TEXT),
            (&millis(claim.lease.millis()), Type::INT8),
            (&millis(claim.retention.millis()), Type::INT8),
            (&policy_number(claim.on_lease_over), Type::INT2),
            (&self.max_retention(&claim.id), Type::INT8),
            (&origin.as_bytes(), Type::BYTEA),
        ];
        self.tell(statement, &claim.id, &parameters, limit).await
    }

    /// What a function says to a Claim.
    pub(super) async fn claimed(
        &self,
        claim: &Claim,
        nonce: &Nonce,
        told: Told,
        limit: Instant,
    ) -> Result<(ClaimOutcome, Record), Failure> {
        let outcome = match told.kind.as_str() {
            "claimed" => match self.granted(claim, &told) {
                Ok(claimed) => ClaimOutcome::Claimed(claimed),
                Err(failure) => {
                    // A grant that nobody can be told of must not stand in the way.
                    let undone = self.undo_claim(&claim.id, &claim.token, nonce, limit).await;
                    return Err(undone.err().unwrap_or(failure));
                }
            },
            "in_flight" => ClaimOutcome::InFlight(in_flight(&told)),
            "replay" => return self.replayed(claim, told),
            "mismatch" => self.mismatch(&told)?,
            "uncertain" => ClaimOutcome::Uncertain(Uncertain {
                since: Timestamp(told.now + told.record.lease_left),
                attempt: told.record.attempt,
                checkpoint: self.checkpoint(&claim.id, &told.record)?,
                holder: told.record.holder.clone(),
            }),
            "lost" => ClaimOutcome::Lost(told.loss()?),
            _ => return Err(told.unknown()),
        };
        Ok((outcome, told.record))
    }

    fn granted(&self, claim: &Claim, told: &Told) -> Result<Claimed, Failure> {
        let record = &told.record;
        self.saw_fence(record.fencing_token);
        let retention = Millis::new(u64::try_from(record.retention_ms).unwrap_or(0));
        let receipt = Receipt {
            expires_at: told.now + record.expires_left,
            fencing_token: record.fencing_token,
            attempt: record.attempt,
            retention: Retention::stored_within(
                retention,
                self.settings().max_retention.of(&claim.id.tenant),
            ),
            fingerprint: claim.fingerprint.clone(),
        };
        Ok(Claimed {
            token: claim.token.clone(),
            fencing_token: record.fencing_token,
            attempt: record.attempt,
            lease_left: left(record.lease_left),
            already_held: told.already_held,
            taken_over: record.taken_over,
            checkpoint: self.checkpoint(&claim.id, record)?,
            receipt: receipt.issue(&claim.id, &claim.token),
        })
    }

    pub(super) fn replayed(
        &self,
        claim: &Claim,
        mut told: Told,
    ) -> Result<(ClaimOutcome, Record), Failure> {
        let is_kept = told.state() == RecordState::Completed
            && told
                .record
                .response
                .as_ref()
                .is_some_and(|kept| kept.left > 0);
        let response = told.open_response(self.sealer(), &claim.id)?;
        if is_kept && response.is_none() {
            return Err(Failure::ResponseLost);
        }
        let outcome = ClaimOutcome::Replay(Replay {
            response,
            completed_at: Timestamp(told.now - told.record.ended_ago.unwrap_or(0)),
            retention_left: left(told.record.expires_left),
            attempt: told.record.attempt,
            origin: told.record.origin.clone(),
        });
        Ok((outcome, told.record))
    }

    /// A fingerprint under a key that is gone says nothing.
    pub(super) fn mismatch(&self, told: &Told) -> Result<ClaimOutcome, Failure> {
        if !self.sealer().knows(&told.record.fingerprint) {
            return Err(Failure::SealingKeyGone);
        }
        Ok(ClaimOutcome::Mismatch {
            operation: told.record.operation.clone(),
        })
    }

    fn checkpoint(&self, id: &ClaimId, record: &Record) -> Result<Vec<u8>, Failure> {
        if record.checkpoint.is_empty() {
            return Ok(Vec::new());
        }
        self.sealer().open(id, Part::Checkpoint, &record.checkpoint)
    }

    /// Extends the lease on a claim, for a stream if one asked, and can save a checkpoint.
    pub async fn renew_claim(
        &self,
        renewal: &RenewClaim,
        keeper: Option<&Keeper>,
        limit: Instant,
    ) -> Result<(RenewOutcome, Record), Failure> {
        let lease = renewal.lease.map(|lease| millis(lease.millis()));
        let checkpoint = renewal.checkpoint.as_ref();
        let sealed = checkpoint.map(|checkpoint| {
            self.sealer()
                .seal(&renewal.id, Part::Checkpoint, &checkpoint.bytes)
        });
        let sequence = checkpoint.map_or(0, |checkpoint| checkpoint.sequence);
        let sequence = i64::try_from(sequence).unwrap_or(i64::MAX);
        let extent = Extent {
            lease,
            checkpoint: sealed,
            sequence,
        };
        self.renew(&renewal.id, &renewal.token, extent, keeper, limit)
            .await
    }

    /// Takes the lease on a claim off the stream that asks, and leaves it standing; says how much of it is left. Its holder was
    /// heard of, so that its grant is no longer undone.
    pub async fn detach(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        keeper: &Keeper,
        limit: Instant,
    ) -> Result<(RenewOutcome, Record), Failure> {
        let nothing = Extent {
            lease: Some(0),
            checkpoint: None,
            sequence: 0,
        };
        self.renew(id, token, nothing, Some(keeper), limit).await
    }

    async fn renew(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        extent: Extent,
        keeper: Option<&Keeper>,
        limit: Instant,
    ) -> Result<(RenewOutcome, Record), Failure> {
        let parameters: [Parameter<'_>; 8] = [
            (&token.as_str(), Type::TEXT),
            (&extent.lease, Type::INT8),
            (&extent.checkpoint, Type::BYTEA),
            (&extent.sequence, Type::INT8),
            (&self.max_retention(id), Type::INT8),
            (&keeper.map(|keeper| &keeper.stream), Type::TEXT),
            (&keeper.map(|keeper| keeper.asked), Type::INT8),
            (&keeper.map(|keeper| keeper.now), Type::INT8),
        ];
        let told = self.tell_in_turn(RENEW, id, &parameters, limit).await?;
        let outcome = match told.kind.as_str() {
            "renewed" => RenewOutcome::Renewed {
                lease_left: left(told.record.lease_left),
                fencing_token: told.record.fencing_token,
            },
            "lost" => RenewOutcome::Lost(told.loss()?),
            _ => return Err(told.unknown()),
        };
        Ok((outcome, told.record))
    }

    /// Stores the result of the work.
    pub async fn complete(
        &self,
        completion: &Complete,
        limit: Instant,
    ) -> Result<(CompleteOutcome, Record), Failure> {
        let (id, sealer) = (&completion.id, self.sealer());
        let response = ResponseColumns::of(sealer, id, completion.response.as_ref())?;
        let digests = sealer.digests(id, completion.response.as_ref());
        let retention = completion
            .retention
            .map(|retention| millis(retention.millis()));
        let response_retention = completion
            .response_retention
            .map(|retention| millis(retention.millis()));
        let receipt = completion.receipt.as_ref();
        let receipt_fingerprint = receipt.and_then(|receipt| {
            sealer
                .fingerprints(id, &receipt.fingerprint)
                .into_iter()
                .next()
        });
        let token = completion.token.as_str();
        let body: &[u8] = &response.body;
        let parameters: [Parameter<'_>; 16] = [
            (&token, Type::TEXT),
            (&digests, Type::BYTEA_ARRAY),
            (&response.has_response, Type::BOOL),
            (&response.status, Type::INT4),
            (&response.names, Type::TEXT_ARRAY),
            (&response.values, Type::BYTEA_ARRAY),
            (&body, Type::BYTEA),
            (&response.body_bytes, Type::INT8),
            (&response.is_sealed, Type::BOOL),
            (&retention, Type::INT8),
            (&response_retention, Type::INT8),
            (&receipt.map(|receipt| receipt.expires_at), Type::INT8),
            (&receipt.map(|receipt| receipt.fencing_token), Type::INT8),
            (&receipt.map(|receipt| receipt.attempt), Type::INT8),
            (
                &receipt.map(|receipt| millis(receipt.retention.millis())),
                Type::INT8,
            ),
            (&receipt_fingerprint, Type::BYTEA),
        ];
        let mut told = self.tell_in_turn(COMPLETE, id, &parameters, limit).await?;
        let outcome = match told.kind.as_str() {
            // The key is another's by now, or nobody's: only the token is remembered.
            "completed" if told.reason.is_some() => CompleteOutcome::Completed {
                retention_left: Duration::ZERO,
                by_receipt: false,
            },
            "completed" => {
                // Redis is to have the response, too, and the function does not send it back.
                if let (Some(kept), Some(plain)) = (&mut told.record.response, &completion.response)
                {
                    kept.envelope = Some(response.into_envelope(sealer, id, plain)?);
                }
                CompleteOutcome::Completed {
                    retention_left: left(told.record.expires_left),
                    by_receipt: told.already_held,
                }
            }
            "lost" => {
                let (record, token) = (&told.record, completion.token.as_str());
                let spent = record.spent.iter().find(|spent| spent.token == token);
                let digest = match spent {
                    Some(spent) => &*spent.digest,
                    None if record.token == token => &*record.digest,
                    None => b"",
                };
                // One under a key that is gone says nothing of what the token completed.
                if !sealer.knows(digest) {
                    return Err(Failure::SealingKeyGone);
                }
                CompleteOutcome::Lost(told.loss()?)
            }
            _ => return Err(told.unknown()),
        };
        Ok((outcome, told.record))
    }

    /// Gives a claim up.
    pub async fn abandon(
        &self,
        abandonment: &Abandon,
        limit: Instant,
    ) -> Result<(AbandonOutcome, Record), Failure> {
        let effect = match abandonment.effect {
            AbandonEffect::None => "NONE",
            AbandonEffect::Unknown => "UNKNOWN",
        };
        let parameters: [Parameter<'_>; 5] = [
            (&abandonment.token.as_str(), Type::TEXT),
            (&effect, Type::TEXT),
            (&abandonment.keep_checkpoint, Type::BOOL),
            (&to_text(abandonment.reason.as_str()), Type::TEXT),
            (&self.max_retention(&abandonment.id), Type::INT8),
        ];
        let told = self
            .tell_in_turn(ABANDON, &abandonment.id, &parameters, limit)
            .await?;
        let outcome = match told.kind.as_str() {
            "abandoned" => AbandonOutcome::Abandoned,
            "lost" => AbandonOutcome::Lost(told.loss()?),
            _ => return Err(told.unknown()),
        };
        Ok((outcome, told.record))
    }

    /// Takes back the grant that the call named `nonce` created, unless somebody has heard of it.
    pub async fn undo_claim(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        nonce: &Nonce,
        limit: Instant,
    ) -> Result<Record, Failure> {
        let parameters: [Parameter<'_>; 2] = [
            (&token.as_str(), Type::TEXT),
            (&nonce.as_bytes(), Type::BYTEA),
        ];
        let told = self.tell_in_turn(UNDO, id, &parameters, limit).await?;
        match told.kind.as_str() {
            "undone" | "kept" => Ok(told.record),
            _ => Err(told.unknown()),
        }
    }

    /// Ends the lease on a claim that a stream kept alive, unless it is on another one by now, or on none.
    pub async fn end_lease(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        stream: &str,
        limit: Instant,
    ) -> Result<Record, Failure> {
        let parameters: [Parameter<'_>; 3] = [
            (&token.as_str(), Type::TEXT),
            (&stream, Type::TEXT),
            (&self.max_retention(id), Type::INT8),
        ];
        let told = self.tell_in_turn(END_LEASE, id, &parameters, limit).await?;
        match told.kind.as_str() {
            "ended" | "kept" => Ok(told.record),
            _ => Err(told.unknown()),
        }
    }

    /// How much of its lease a token has left, or why it does not hold the key.
    pub async fn look_at(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        limit: Instant,
    ) -> Result<(Result<Duration, LossReason>, Record), Failure> {
        let told = self.look_with(id, Some(token), false, limit).await?;
        let standing = match told.kind.as_str() {
            "claim" => Ok(left(told.record.lease_left)),
            _ => Err(told.loss()?),
        };
        Ok((standing, told.record))
    }

    /// Whether a claim is to end with a stream.
    pub async fn is_kept_by(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        stream: &str,
        limit: Instant,
    ) -> Result<bool, Failure> {
        let texts: [&(dyn ToSql + Sync); 5] = [
            &id.tenant.as_str(),
            &id.scope.as_str(),
            &id.key.as_str(),
            &token.as_str(),
            &stream,
        ];
        let parameters = texts.map(|text| (text, Type::TEXT));
        let rows = self.ask_apart(KEPT_BY, &parameters, limit).await;
        Ok(!rows.map_err(not_busy)?.is_empty())
    }

    /// What is known of a key; none where nothing is.
    pub async fn look(&self, id: &ClaimId, limit: Instant) -> Result<Option<Record>, Failure> {
        let told = self.look_with(id, None, false, limit).await?;
        Ok(Some(told.record).filter(|record| record.version > 0))
    }

    /// What is known of a key, as it was committed. Waits for no lock.
    pub(super) async fn look_with(
        &self,
        id: &ClaimId,
        token: Option<&ClaimToken>,
        with_response: bool,
        limit: Instant,
    ) -> Result<Told, Failure> {
        let parameters: [Parameter<'_>; 2] = [
            (&token.map(ClaimToken::as_str), Type::TEXT),
            (&with_response, Type::BOOL),
        ];
        let told = self.tell(LOOK, id, &parameters, limit).await;
        let told = told.map_err(not_busy)?;
        match told.kind.as_str() {
            "claim" | "lost" => Ok(told),
            _ => Err(told.unknown()),
        }
    }

    async fn tell(
        &self,
        statement: Statement,
        id: &ClaimId,
        parameters: &[Parameter<'_>],
        limit: Instant,
    ) -> Result<Told, AskError> {
        let rows = self.tell_rows(statement, id, parameters, limit).await?;
        let told = rows.into_iter().next();
        Ok(told.ok_or_else(|| defect("the ledger answered nothing"))?)
    }

    pub(super) async fn tell_rows(
        &self,
        statement: Statement,
        id: &ClaimId,
        parameters: &[Parameter<'_>],
        limit: Instant,
    ) -> Result<Vec<Told>, AskError> {
        let names: [&(dyn ToSql + Sync); 3] =
            [&id.tenant.as_str(), &id.scope.as_str(), &id.key.as_str()];
        let mut all: Vec<Parameter<'_>> = names.map(|name| (name, Type::TEXT)).to_vec();
        all.extend(parameters.iter().cloned());
        let as_of = Instant::now();
        let rows = self.call(statement, &all, limit).await?;
        let told = rows.iter().map(|row| Told::read(row, 0, as_of));
        Ok(told.collect::<Result<_, Failure>>()?)
    }

    /// That of whoever has the key.
    fn max_retention(&self, id: &ClaimId) -> i64 {
        millis(self.settings().max_retention.of(&id.tenant).millis())
    }
}

pub(super) fn in_flight(told: &Told) -> InFlight {
    let record = &told.record;
    InFlight {
        retry_after: wait(record.lease_left).min(ASK_AGAIN_WITHIN),
        lease_left: left(record.lease_left),
        attempt: record.attempt,
        claimed_at: Timestamp(told.now - record.claimed_ago),
        holder: record.holder.clone(),
    }
}

/// Whatever does not fit was longer than anything is kept.
pub(super) fn millis(millis: Millis) -> i64 {
    i64::try_from(millis.get()).unwrap_or(i64::MAX)
}

pub(super) fn policy_number(policy: LeaseOverPolicy) -> i16 {
    match policy {
        LeaseOverPolicy::TakeOver => 1,
        LeaseOverPolicy::MarkUncertain => 2,
    }
}
