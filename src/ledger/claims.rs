//! Claim operations: encodes the parameters of the schema functions and decodes their results.

use super::Ledger;
use super::error::{QueryError, into_failure};
use super::replication::select;
use super::row::{Reply, ResponseColumns, internal_error, left, to_text, wait};
use super::statement::{Parameter, Statement, StatementKind};
use claimlock_common::trace;
use claimlock_domain::claim::{
    Abandon, AbandonEffect, AbandonOutcome, Claim, ClaimOutcome, Claimed, Complete,
    CompleteOutcome, InFlight, RenewClaim, Replay, Uncertain,
};
use claimlock_domain::duration::{Millis, Retention, Timestamp};
use claimlock_domain::encryption::Part;
use claimlock_domain::failure::Failure;
use claimlock_domain::fingerprint::mark_origin;
use claimlock_domain::lease::{KeepAliveOwner, LossReason, RenewOutcome};
use claimlock_domain::name::ClaimId;
use claimlock_domain::receipt::Receipt;
use claimlock_domain::record::{Record, RecordState};
use claimlock_domain::token::{ClaimToken, Nonce};
use std::time::{Duration, Instant};
use tokio_postgres::types::{ToSql, Type};

/// Caps the suggested retry delay, because the holder may finish before its lease expires.
pub(super) const MAX_RETRY_AFTER: Duration = Duration::from_secs(1);

pub(super) const CLAIM: Statement = Statement {
    kind: StatementKind::Claim,
    text: select!(
        "*",
        "claimlock.claim($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16)",
        "$17"
    ),
    idempotent: true,
    batchable: true,
};
const RENEW: Statement = Statement {
    kind: StatementKind::Renew,
    text: select!(
        "*",
        "claimlock.renew($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14)",
        "$15"
    ),
    idempotent: true,
    batchable: false,
};
const COMPLETE: Statement = Statement {
    kind: StatementKind::Complete,
    text: select!(
        "*",
        "claimlock.complete_claim($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17, \
           $18, $19, $20, $21, $22)",
        "$23"
    ),
    idempotent: true,
    batchable: true,
};
const ABANDON: Statement = Statement {
    kind: StatementKind::Abandon,
    text: select!(
        "*",
        "claimlock.abandon_claim($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)",
        "$12"
    ),
    idempotent: true,
    batchable: false,
};
const UNDO: Statement = Statement {
    kind: StatementKind::Undo,
    text: select!("*", "claimlock.undo($1, $2, $3, $4, $5, $6, $7, $8)", "$9"),
    idempotent: true,
    batchable: false,
};
const END_LEASE: Statement = Statement {
    kind: StatementKind::EndLease,
    text: select!(
        "*",
        "claimlock.end_lease($1, $2, $3, $4, $5, $6, $7, $8, $9)",
        "$10"
    ),
    idempotent: true,
    batchable: false,
};
const LOOK: Statement = Statement {
    kind: StatementKind::Look,
    text: select!("*", "claimlock.look($1, $2, $3, $4, $5, $6, $7, $8)", "$9"),
    idempotent: true,
    batchable: false,
};

const KEPT_BY: Statement = Statement {
    kind: StatementKind::Look,
    text: "SELECT FROM claimlock.claims WHERE tenant = $1 AND scope = $2 AND key = $3 AND token = $4 AND kept_by = $5",
    idempotent: true,
    batchable: false,
};

/// The parameters of a renewal.
struct Extension {
    /// Milliseconds. `None` reuses the claim's lease duration.
    lease: Option<i64>,
    /// Already encoded for storage.
    checkpoint: Option<Vec<u8>>,
    sequence: i64,
}

impl Ledger {
    pub(super) async fn call_claim(
        &self,
        statement: Statement,
        claim: &Claim,
        nonce: &Nonce,
        deadline: Instant,
    ) -> Result<Reply, QueryError> {
        let fingerprints = self.encryptor().fingerprints(&claim.id, &claim.fingerprint);
        let operation = self.encryptor().stored_operation(claim);
        let origin = mark_origin(trace::current_origin().as_bytes());
        let parameters: [Parameter<'_>; 10] = [
            (&claim.token.as_str(), Type::TEXT),
            (&nonce.as_bytes(), Type::BYTEA),
            (&fingerprints, Type::BYTEA_ARRAY),
            (&to_text(&operation), Type::TEXT),
            (&to_text(claim.holder.as_str()), Type::TEXT),
            (&millis(claim.lease.millis()), Type::INT8),
            (&millis(claim.retention.millis()), Type::INT8),
            (&i16::from(claim.policy_number()), Type::INT2),
            (&self.max_retention(&claim.id), Type::INT8),
            (&origin, Type::BYTEA),
        ];
        self.call_one(statement, &claim.id, &parameters, deadline)
            .await
    }

    /// Decodes the reply of `claimlock.claim`.
    pub(super) async fn claimed(
        &self,
        claim: &Claim,
        nonce: &Nonce,
        reply: Reply,
        deadline: Instant,
    ) -> Result<(ClaimOutcome, Record), Failure> {
        let outcome = match reply.kind.as_str() {
            "claimed" => match self.granted(claim, &reply) {
                Ok(claimed) => ClaimOutcome::Claimed(claimed),
                Err(failure) => {
                    // Roll back a grant that cannot be delivered, or it would block the key.
                    let undone = self
                        .undo_claim(&claim.id, &claim.token, nonce, deadline)
                        .await;
                    return Err(undone.err().unwrap_or(failure));
                }
            },
            "in_flight" => ClaimOutcome::InFlight(in_flight(&reply)),
            "replay" => return self.replayed(claim, reply),
            "mismatch" => self.mismatch(&reply)?,
            "uncertain" => ClaimOutcome::Uncertain(Uncertain {
                since: Timestamp(reply.now + reply.record.lease_left),
                attempt: reply.record.attempt,
                checkpoint: self.checkpoint(&claim.id, &reply.record)?,
                holder: reply.record.holder.clone(),
            }),
            "lost" => ClaimOutcome::Lost(reply.loss()?),
            _ => return Err(reply.unexpected_kind()),
        };
        Ok((outcome, reply.record))
    }

    fn granted(&self, claim: &Claim, reply: &Reply) -> Result<Claimed, Failure> {
        let record = &reply.record;
        self.saw_fence(record.fencing_token);
        let retention = Millis::new(u64::try_from(record.retention_ms).unwrap_or(0));
        let receipt = Receipt {
            expires_at: reply.now + record.expires_left,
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
            already_held: reply.already_held,
            taken_over: record.taken_over,
            checkpoint: self.checkpoint(&claim.id, record)?,
            receipt: receipt.issue(&claim.id, &claim.token),
        })
    }

    pub(super) fn replayed(
        &self,
        claim: &Claim,
        mut reply: Reply,
    ) -> Result<(ClaimOutcome, Record), Failure> {
        let is_kept = reply.state() == RecordState::Completed
            && reply
                .record
                .response
                .as_ref()
                .is_some_and(|kept| kept.left > 0);
        let response = reply.open_response(self.encryptor(), &claim.id)?;
        if is_kept && response.is_none() {
            return Err(Failure::ResponseLost);
        }
        let outcome = ClaimOutcome::Replay(Replay {
            response,
            completed_at: Timestamp(reply.now - reply.record.ended_ago.unwrap_or(0)),
            retention_left: left(reply.record.expires_left),
            attempt: reply.record.attempt,
            origin: reply.record.origin.clone(),
        });
        Ok((outcome, reply.record))
    }

    /// Reports a mismatch, or fails if the stored fingerprint's encryption key was removed.
    pub(super) fn mismatch(&self, reply: &Reply) -> Result<ClaimOutcome, Failure> {
        if !self.encryptor().has_key_for(&reply.record.fingerprint) {
            return Err(Failure::SealingKeyGone);
        }
        Ok(ClaimOutcome::Mismatch {
            operation: reply.record.operation.clone(),
        })
    }

    fn checkpoint(&self, id: &ClaimId, record: &Record) -> Result<Vec<u8>, Failure> {
        if record.checkpoint.is_empty() {
            return Ok(Vec::new());
        }
        self.encryptor()
            .open(id, Part::Checkpoint, &record.checkpoint)
    }

    /// Renews a claim's lease and saves the checkpoint, if any. `keeper` is set for renewals from a
    /// keep-alive stream.
    pub(crate) async fn renew_claim(
        &self,
        renewal: &RenewClaim,
        keeper: Option<&KeepAliveOwner>,
        deadline: Instant,
    ) -> Result<(RenewOutcome, Record), Failure> {
        let lease = renewal.lease.map(|lease| millis(lease.millis()));
        let checkpoint = renewal.checkpoint.as_ref();
        let encrypted = checkpoint.map(|checkpoint| {
            self.encryptor()
                .seal(&renewal.id, Part::Checkpoint, &checkpoint.bytes)
        });
        let sequence = checkpoint.map_or(0, |checkpoint| checkpoint.sequence);
        let sequence = i64::try_from(sequence).unwrap_or(i64::MAX);
        let extension = Extension {
            lease,
            checkpoint: encrypted,
            sequence,
        };
        self.renew(&renewal.id, &renewal.token, extension, keeper, deadline)
            .await
    }

    /// Detaches a lease from the stream without ending it and returns the remaining time. This
    /// proves that the grant was delivered, so it can no longer be rolled back.
    pub(crate) async fn detach(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        keeper: &KeepAliveOwner,
        deadline: Instant,
    ) -> Result<(RenewOutcome, Record), Failure> {
        let nothing = Extension {
            lease: Some(0),
            checkpoint: None,
            sequence: 0,
        };
        self.renew(id, token, nothing, Some(keeper), deadline).await
    }

    async fn renew(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        extension: Extension,
        keeper: Option<&KeepAliveOwner>,
        deadline: Instant,
    ) -> Result<(RenewOutcome, Record), Failure> {
        let parameters: [Parameter<'_>; 8] = [
            (&token.as_str(), Type::TEXT),
            (&extension.lease, Type::INT8),
            (&extension.checkpoint, Type::BYTEA),
            (&extension.sequence, Type::INT8),
            (&self.max_retention(id), Type::INT8),
            (&keeper.map(|keeper| &keeper.stream), Type::TEXT),
            (&keeper.map(|keeper| keeper.asked), Type::INT8),
            (&keeper.map(|keeper| keeper.now), Type::INT8),
        ];
        let reply = self
            .call_one_serialized(RENEW, id, &parameters, deadline)
            .await?;
        let outcome = match reply.kind.as_str() {
            "renewed" => RenewOutcome::Renewed {
                lease_left: left(reply.record.lease_left),
                fencing_token: reply.record.fencing_token,
            },
            "lost" => RenewOutcome::Lost(reply.loss()?),
            _ => return Err(reply.unexpected_kind()),
        };
        Ok((outcome, reply.record))
    }

    /// Completes a claim and stores its response.
    pub(crate) async fn complete(
        &self,
        completion: &Complete,
        deadline: Instant,
    ) -> Result<(CompleteOutcome, Record), Failure> {
        let (id, encryptor) = (&completion.id, self.encryptor());
        let response = ResponseColumns::of(encryptor, id, completion.response.as_ref())?;
        let digests = encryptor.digests(id, completion.response.as_ref());
        let retention = completion
            .retention
            .map(|retention| millis(retention.millis()));
        let response_retention = completion
            .response_retention
            .map(|retention| millis(retention.millis()));
        let receipt = completion.receipt.as_ref();
        let receipt_fingerprint = receipt.and_then(|receipt| {
            encryptor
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
            (&response.is_encrypted, Type::BOOL),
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
        let mut reply = self
            .call_one_serialized(COMPLETE, id, &parameters, deadline)
            .await?;
        let outcome = match reply.kind.as_str() {
            // The key has since been claimed again or freed. Only the spent token remains.
            "completed" if reply.reason.is_some() => CompleteOutcome::Completed {
                retention_left: Duration::ZERO,
                by_receipt: false,
            },
            "completed" => {
                // The cache needs the response, and the function does not return it.
                if let (Some(kept), Some(plain)) =
                    (&mut reply.record.response, &completion.response)
                {
                    kept.envelope = Some(response.into_envelope(encryptor, id, plain)?);
                }
                CompleteOutcome::Completed {
                    retention_left: left(reply.record.expires_left),
                    by_receipt: reply.already_held,
                }
            }
            "lost" => {
                let (record, token) = (&reply.record, completion.token.as_str());
                let spent = record.spent.iter().find(|spent| spent.token == token);
                let digest = match spent {
                    Some(spent) => &*spent.digest,
                    None if record.token == token => &*record.digest,
                    None => b"",
                };
                // Digests cannot be compared if the encryption key was removed.
                if !encryptor.has_key_for(digest) {
                    return Err(Failure::SealingKeyGone);
                }
                CompleteOutcome::Lost(reply.loss()?)
            }
            _ => return Err(reply.unexpected_kind()),
        };
        Ok((outcome, reply.record))
    }

    /// Abandons a claim.
    pub(crate) async fn abandon(
        &self,
        abandonment: &Abandon,
        deadline: Instant,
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
        let reply = self
            .call_one_serialized(ABANDON, &abandonment.id, &parameters, deadline)
            .await?;
        let outcome = match reply.kind.as_str() {
            "abandoned" => AbandonOutcome::Abandoned,
            "lost" => AbandonOutcome::Lost(reply.loss()?),
            _ => return Err(reply.unexpected_kind()),
        };
        Ok((outcome, reply.record))
    }

    /// Rolls back the grant created by the request `nonce`, unless a client has received it.
    pub(crate) async fn undo_claim(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        nonce: &Nonce,
        deadline: Instant,
    ) -> Result<Record, Failure> {
        let parameters: [Parameter<'_>; 2] = [
            (&token.as_str(), Type::TEXT),
            (&nonce.as_bytes(), Type::BYTEA),
        ];
        let reply = self
            .call_one_serialized(UNDO, id, &parameters, deadline)
            .await?;
        match reply.kind.as_str() {
            "undone" | "kept" => Ok(reply.record),
            _ => Err(reply.unexpected_kind()),
        }
    }

    /// Ends a claim's lease if it is still attached to `stream`.
    pub(crate) async fn end_lease(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        stream: &str,
        deadline: Instant,
    ) -> Result<Record, Failure> {
        let parameters: [Parameter<'_>; 3] = [
            (&token.as_str(), Type::TEXT),
            (&stream, Type::TEXT),
            (&self.max_retention(id), Type::INT8),
        ];
        let reply = self
            .call_one_serialized(END_LEASE, id, &parameters, deadline)
            .await?;
        match reply.kind.as_str() {
            "ended" | "kept" => Ok(reply.record),
            _ => Err(reply.unexpected_kind()),
        }
    }

    /// Returns the token's remaining lease time, or why it does not hold the claim.
    pub(crate) async fn lease_status(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        deadline: Instant,
    ) -> Result<(Result<Duration, LossReason>, Record), Failure> {
        let reply = self
            .read_committed(id, Some(token), false, deadline)
            .await?;
        let status = match reply.kind.as_str() {
            "claim" => Ok(left(reply.record.lease_left)),
            _ => Err(reply.loss()?),
        };
        Ok((status, reply.record))
    }

    /// Whether the claim's lease is attached to `stream`.
    pub(crate) async fn is_kept_by(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        stream: &str,
        deadline: Instant,
    ) -> Result<bool, Failure> {
        let texts: [&(dyn ToSql + Sync); 5] = [
            &id.tenant.as_str(),
            &id.scope.as_str(),
            &id.key.as_str(),
            &token.as_str(),
            &stream,
        ];
        let parameters = texts.map(|text| (text, Type::TEXT));
        let rows = self.query_background(KEPT_BY, &parameters, deadline).await;
        Ok(!rows.map_err(into_failure)?.is_empty())
    }

    /// Returns a claim's record, or `None` if there is none.
    pub(crate) async fn get_record(
        &self,
        id: &ClaimId,
        deadline: Instant,
    ) -> Result<Option<Record>, Failure> {
        let reply = self.read_committed(id, None, false, deadline).await?;
        Ok(Some(reply.record).filter(|record| record.version > 0))
    }

    /// Reads the last committed state of a claim without waiting for row locks.
    pub(super) async fn read_committed(
        &self,
        id: &ClaimId,
        token: Option<&ClaimToken>,
        with_response: bool,
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let parameters: [Parameter<'_>; 2] = [
            (&token.map(ClaimToken::as_str), Type::TEXT),
            (&with_response, Type::BOOL),
        ];
        let reply = self.call_one(LOOK, id, &parameters, deadline).await;
        let reply = reply.map_err(into_failure)?;
        match reply.kind.as_str() {
            "claim" | "lost" => Ok(reply),
            _ => Err(reply.unexpected_kind()),
        }
    }

    async fn call_one(
        &self,
        statement: Statement,
        id: &ClaimId,
        parameters: &[Parameter<'_>],
        deadline: Instant,
    ) -> Result<Reply, QueryError> {
        let rows = self.call_rows(statement, id, parameters, deadline).await?;
        let reply = rows.into_iter().next();
        Ok(reply.ok_or_else(|| internal_error("ledger returned no rows"))?)
    }

    pub(super) async fn call_rows(
        &self,
        statement: Statement,
        id: &ClaimId,
        parameters: &[Parameter<'_>],
        deadline: Instant,
    ) -> Result<Vec<Reply>, QueryError> {
        let names: [&(dyn ToSql + Sync); 3] =
            [&id.tenant.as_str(), &id.scope.as_str(), &id.key.as_str()];
        let mut all: Vec<Parameter<'_>> = names.map(|name| (name, Type::TEXT)).to_vec();
        all.extend(parameters.iter().cloned());
        let as_of = Instant::now();
        let rows = self.call(statement, &all, deadline).await?;
        let reply = rows.iter().map(|row| Reply::read(row, 0, as_of));
        Ok(reply.collect::<Result<_, Failure>>()?)
    }

    /// The tenant's maximum retention in milliseconds.
    fn max_retention(&self, id: &ClaimId) -> i64 {
        millis(self.settings().max_retention.of(&id.tenant).millis())
    }
}

pub(super) fn in_flight(reply: &Reply) -> InFlight {
    let record = &reply.record;
    InFlight {
        retry_after: wait(record.lease_left).min(MAX_RETRY_AFTER),
        lease_left: left(record.lease_left),
        attempt: record.attempt,
        claimed_at: Timestamp(reply.now - record.claimed_ago),
        holder: record.holder.clone(),
    }
}

/// Saturates, which is safe because `i64::MAX` exceeds every retention.
pub(super) fn millis(millis: Millis) -> i64 {
    i64::try_from(millis.get()).unwrap_or(i64::MAX)
}
