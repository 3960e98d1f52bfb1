//! Claim operations: encodes script arguments and decodes replies.

use super::arguments::Arguments;
use super::leases::{MAX_RETRY_AFTER, StreamRequest, loss, optional, renewed};
use super::reply::{Fields, Reply, internal_error};
use super::{Store, keys, scripts};
use claimlock_common::log_throttle::LogThrottle;
use claimlock_common::trace;
use claimlock_common::trace::{Holder, Identifiers, Loss, Origin};
use claimlock_domain::claim::{
    Abandon, AbandonEffect, AbandonOutcome, Claim, ClaimInfo, ClaimOutcome, ClaimState, Claimed,
    Complete, CompleteOutcome, EndClaim, InFlight, LeaseOverPolicy, RenewClaim, Replay, Resolved,
    Uncertain,
};
use claimlock_domain::duration::{Millis, Retention, Timestamp};
use claimlock_domain::encryption;
use claimlock_domain::encryption::{Encryptor, Part};
use claimlock_domain::failure::Failure;
use claimlock_domain::fingerprint::mark_origin;
use claimlock_domain::lease::{LossReason, RenewOutcome};
use claimlock_domain::name::ClaimId;
use claimlock_domain::receipt::Receipt;
use claimlock_domain::response::StoredResponse;
use claimlock_domain::token::{ClaimToken, Nonce};
use claimlock_domain::uncertain::{Change, Condition, Inspected};
use std::time::{Duration, Instant};

static DROPPED_RESPONSE_LOG: LogThrottle = LogThrottle::new(1, Duration::from_secs(10));

impl Store {
    /// Claims a key. `nonce` identifies the request for [`Store::undo_claim`]. With
    /// `notify_on_end`, this instance gets a wake-up when a conflicting in-flight claim ends.
    pub(crate) async fn claim(
        &self,
        claim: &Claim,
        nonce: &Nonce,
        notify_on_end: bool,
        deadline: Instant,
    ) -> Result<ClaimOutcome, Failure> {
        let is_indexed = claim.marks_uncertain();
        let _addition = is_indexed.then(|| self.activity.additions.on_drop());
        if is_indexed {
            self.announce(deadline).await;
        }
        let fingerprints = self.encryptor.fingerprints(&claim.id, &claim.fingerprint);
        let operation = self.encryptor.stored_operation(claim);
        let keys = keys::claim(&claim.id);
        let run = || {
            self.run(&scripts::CLAIM, &keys, deadline, |call| {
                call.arg(claim.token.as_str())
                    .arg(nonce.as_bytes())
                    .arg(fingerprints[0].as_slice())
                    .arg(&*operation)
                    .arg(claim.holder.as_str())
                    .number(claim.lease.millis().get())
                    .number(claim.retention.millis().get())
                    .number(claim.policy_number())
                    .number(self.max_retention(&claim.id))
                    .arg(mark_origin(trace::current_origin().as_bytes()))
                    .arg(self.subscriber(notify_on_end))
                    .arg(&fingerprints[1..]);
            })
        };
        let mut reply = self
            .admit(keys.tag(), |node| Some(&node.grants), deadline, run)
            .await?;
        match reply.kind.as_str() {
            "claimed" => match self.claimed(claim, &mut reply) {
                Ok(claimed) => Ok(ClaimOutcome::Claimed(claimed)),
                Err(failure) => {
                    // Roll back a grant that cannot be delivered, or it would block the key.
                    let undo = self.undo_claim(&claim.id, &claim.token, nonce, deadline);
                    let undone = Box::pin(undo).await.map_err(Failure::in_doubt);
                    Err(undone.err().unwrap_or(failure))
                }
            },
            "in_flight" => Ok(ClaimOutcome::InFlight(in_flight(&mut reply)?)),
            "replay" => Ok(ClaimOutcome::Replay(replay(
                &self.encryptor,
                &claim.id,
                &mut reply,
            )?)),
            "response_lost" => Err(Failure::ResponseLost),
            "mismatch" => {
                let operation = reply.fields().text()?;
                // Fingerprints cannot be compared if the encryption key was removed.
                if !self.encryptor.has_key_for(&reply.fields().bytes()?) {
                    return Err(Failure::SealingKeyGone);
                }
                let origin = reply.fields().bytes()?;
                match claim.for_legacy_record(&origin) {
                    Some(claim) => {
                        Box::pin(self.claim(&claim, nonce, notify_on_end, deadline)).await
                    }
                    None => {
                        trace::note_holders(&[Holder::new(origin, reply.fields().text()?)]);
                        Ok(ClaimOutcome::Mismatch { operation })
                    }
                }
            }
            "uncertain" => {
                self.activity.additions.increment();
                let uncertain = self.uncertain(&claim.id, reply.fields())?;
                let holder = Holder::new(reply.fields().bytes()?, uncertain.holder.clone());
                let reason = reply.fields().flag()?.then_some(LossReason::LeaseOver);
                trace_ended(&claim.id, holder, reason);
                Ok(ClaimOutcome::Uncertain(uncertain))
            }
            "lost" => Ok(ClaimOutcome::Lost(loss(&mut reply)?)),
            _ => Err(reply.unexpected_kind()),
        }
    }

    fn claimed(&self, claim: &Claim, reply: &mut Reply) -> Result<Claimed, Failure> {
        let fields = reply.fields();
        let already_held = fields.flag()?;
        let fencing_token = fields.integer()?;
        let attempt = fields.integer()?;
        let lease_end = fields.integer()?;
        let taken_over = fields.flag()?;
        let checkpoint = self.checkpoint(&claim.id, fields)?;
        let expires_at = fields.integer()?;
        let retention_ms = u64::try_from(fields.integer()? / 1000).unwrap_or(0);
        if !fields.is_empty() {
            let replaced = Holder::new(fields.bytes()?, fields.text()?);
            trace_ended(
                &claim.id,
                replaced,
                fields.flag()?.then_some(LossReason::TakenOver),
            );
        }
        self.saw_fence(fencing_token);
        // A takeover can inherit MARK_UNCERTAIN.
        if taken_over {
            self.activity.additions.increment();
        }
        let receipt = Receipt {
            expires_at,
            fencing_token,
            attempt,
            retention: Retention::stored_within(
                Millis::new(retention_ms),
                self.settings.max_retention.of(&claim.id.tenant),
            ),
            fingerprint: claim.fingerprint.clone(),
        };
        Ok(Claimed {
            token: claim.token.clone(),
            fencing_token,
            attempt,
            lease_left: reply.left(lease_end),
            already_held,
            taken_over,
            checkpoint,
            receipt: receipt.issue(&claim.id, &claim.token),
        })
    }

    fn checkpoint(&self, id: &ClaimId, fields: &mut Fields) -> Result<Vec<u8>, Failure> {
        self.encryptor.open(id, Part::Checkpoint, &fields.bytes()?)
    }

    fn envelope(
        &self,
        id: &ClaimId,
        response: Option<&StoredResponse>,
    ) -> Result<Envelope, Failure> {
        let Some(response) = response else {
            return Ok(Envelope(None));
        };
        let bytes = self.encryptor.seal_response(id, response)?;
        Ok(Envelope(Some((
            bytes,
            response.status(),
            response.body().len(),
        ))))
    }

    fn uncertain(&self, id: &ClaimId, fields: &mut Fields) -> Result<Uncertain, Failure> {
        Ok(Uncertain {
            since: Timestamp(fields.integer()?),
            attempt: fields.integer()?,
            checkpoint: self.checkpoint(id, fields)?,
            holder: fields.text()?,
        })
    }

    /// The tenant's maximum retention in milliseconds.
    pub(super) fn max_retention(&self, id: &ClaimId) -> u64 {
        self.settings.max_retention.of(&id.tenant).millis().get()
    }

    /// Subscribes this instance to the end of an in-flight claim. Returns the remaining lease time,
    /// rounded up, or `None` if the claim has already ended.
    pub(crate) async fn watch_claim(
        &self,
        id: &ClaimId,
        deadline: Instant,
    ) -> Result<Option<Duration>, Failure> {
        let mut reply = self
            .run(&scripts::WATCH_CLAIM, &keys::claim(id), deadline, |call| {
                call.arg(self.instance_id.as_str());
            })
            .await?;
        match reply.kind.as_str() {
            "in_flight" => {
                let lease_end = reply.fields().integer()?;
                trace::note_holders(&[Holder::new(
                    reply.fields().bytes()?,
                    reply.fields().text()?,
                )]);
                Ok(Some(reply.wait(lease_end)))
            }
            "ended" => Ok(None),
            _ => Err(reply.unexpected_kind()),
        }
    }

    /// Rolls back the grant created by the request `nonce`, unless a client has received it.
    pub(crate) async fn undo_claim(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        nonce: &Nonce,
        deadline: Instant,
    ) -> Result<(), Failure> {
        // The restored grant may be open.
        let _addition = self.activity.additions.on_drop();
        let keys = keys::claim(id);
        let run = || {
            self.run(&scripts::UNDO_CLAIM, &keys, deadline, |call| {
                call.arg(token.as_str()).arg(nonce.as_bytes());
            })
        };
        let reply = self
            .admit(keys.tag(), |node| Some(&node.rollbacks), deadline, run)
            .await?;
        match reply.kind.as_str() {
            "undone" | "kept" => Ok(()),
            _ => Err(reply.unexpected_kind()),
        }
    }

    /// Renews a claim's lease and saves the checkpoint, if any. `stream_request` is set for
    /// renewals from a keep-alive stream.
    pub(crate) async fn renew_claim(
        &self,
        renewal: &RenewClaim,
        stream_request: Option<StreamRequest>,
        deadline: Instant,
    ) -> Result<RenewOutcome, Failure> {
        let _change = self.activity.changes.on_drop();
        let checkpoint = renewal.checkpoint.as_ref();
        let envelope = checkpoint.map(|checkpoint| {
            self.encryptor
                .seal(&renewal.id, Part::Checkpoint, &checkpoint.bytes)
        });
        let mut reply = self
            .run_with_clock(
                &scripts::RENEW_CLAIM,
                &keys::claim(&renewal.id),
                deadline,
                |call, clock| {
                    call.arg(renewal.token.as_str())
                        .arg(optional(renewal.lease.map(|lease| lease.millis())))
                        .arg(u8::from(checkpoint.is_some()))
                        .arg(envelope.as_deref().unwrap_or_default())
                        .arg(checkpoint.map_or(0, |c| c.sequence))
                        .arg(self.max_retention(&renewal.id))
                        .arg(self.owner(stream_request, clock));
                },
            )
            .await?;
        renewed(&mut reply)
    }

    /// Completes a claim and stores its response, unless that is large and Redis is far above its
    /// memory limit.
    pub(crate) async fn complete(
        &self,
        completion: &Complete,
        deadline: Instant,
    ) -> Result<CompleteOutcome, Failure> {
        let _change = self.activity.changes.on_drop();
        let response = self.envelope(&completion.id, completion.response.as_ref())?;
        let digests = self
            .encryptor
            .digests(&completion.id, completion.response.as_ref());
        let mut reply = self
            .run(
                &scripts::COMPLETE,
                &keys::claim(&completion.id),
                deadline,
                |call| {
                    call.arg(completion.token.as_str())
                        .arg(digests[0].as_slice());
                    response.add_to(call);
                    call.arg(optional(completion.retention.map(Retention::millis)))
                        .arg(optional(
                            completion.response_retention.map(Retention::millis),
                        ))
                        .arg(u8::from(completion.receipt.is_some()));
                    match &completion.receipt {
                        Some(receipt) => {
                            let fingerprints = self
                                .encryptor
                                .fingerprints(&completion.id, &receipt.fingerprint);
                            call.arg(receipt.expires_at)
                                .arg(receipt.fencing_token)
                                .arg(receipt.attempt)
                                .arg(receipt.retention.millis().get())
                                .arg(fingerprints[0].as_slice())
                        }
                        None => call.arg(&[""; 5]),
                    };
                    call.arg(&digests[1..]);
                },
            )
            .await?;
        match reply.kind.as_str() {
            "completed" | "recorded" => {
                let expires_at = reply.fields().integer()?;
                if reply.trailing_integer()?.is_some()
                    && let Some(suppressed) = DROPPED_RESPONSE_LOG.admit()
                {
                    tracing::error!(
                        tenant = completion.id.tenant.as_str(),
                        suppressed,
                        "completed a claim without its response, because redis is over 150% of \
                         its memory limit; raise maxmemory or --embedded-max-memory"
                    );
                }
                Ok(CompleteOutcome::Completed {
                    retention_left: reply.left(expires_at),
                    by_receipt: reply.kind == "recorded",
                })
            }
            "lost" => Ok(CompleteOutcome::Lost(loss(&mut reply)?)),
            "other" => match self.encryptor.has_key_for(&reply.fields().bytes()?) {
                true => Ok(CompleteOutcome::Lost(LossReason::Completed)),
                // Digests cannot be compared if the encryption key was removed.
                false => Err(Failure::SealingKeyGone),
            },
            _ => Err(reply.unexpected_kind()),
        }
    }

    /// Abandons a claim.
    pub(crate) async fn abandon(
        &self,
        abandonment: &Abandon,
        deadline: Instant,
    ) -> Result<AbandonOutcome, Failure> {
        let _change = self.activity.changes.on_drop();
        let mut reply = self
            .run(
                &scripts::ABANDON,
                &keys::claim(&abandonment.id),
                deadline,
                |call| {
                    call.arg(abandonment.token.as_str())
                        .arg(match abandonment.effect {
                            AbandonEffect::None => "NONE",
                            AbandonEffect::Unknown => "UNKNOWN",
                        })
                        .arg(u8::from(abandonment.keep_checkpoint))
                        .arg(abandonment.reason.as_str())
                        .arg(self.max_retention(&abandonment.id));
                },
            )
            .await?;
        match reply.kind.as_str() {
            "abandoned" => Ok(AbandonOutcome::Abandoned),
            "lost" => Ok(AbandonOutcome::Lost(loss(&mut reply)?)),
            _ => Err(reply.unexpected_kind()),
        }
    }

    /// Returns a claim's details, or `None` if the key is unknown.
    pub(crate) async fn get_claim(
        &self,
        id: &ClaimId,
        deadline: Instant,
    ) -> Result<Option<ClaimInfo>, Failure> {
        let mut reply = self
            .run(&scripts::GET_CLAIM, &keys::claim(id), deadline, |_| {})
            .await?;
        match reply.kind.as_str() {
            "claim" => claim_info(id, &mut reply),
            _ => Err(reply.unexpected_kind()),
        }
    }

    pub(crate) async fn inspect_claim(
        &self,
        id: &ClaimId,
        with_checkpoint: bool,
        deadline: Instant,
    ) -> Result<Option<Inspected>, Failure> {
        let mut reply = self
            .run(
                &scripts::INSPECT_CLAIM,
                &keys::claim(id),
                deadline,
                |call| {
                    call.arg(u8::from(with_checkpoint));
                },
            )
            .await?;
        let Some(info) = claim_info(id, &mut reply)? else {
            return Ok(None);
        };
        let etag = reply.fields().text()?;
        let lease_end = reply.fields().integer()?;
        Ok(Some(Inspected {
            info,
            etag,
            lease_end: Timestamp(lease_end),
            lease_ended_ago: reply.since(lease_end),
            has_token: reply.fields().flag()?,
            is_late: reply.fields().flag()?,
            checkpoint: self.checkpoint(id, reply.fields())?,
        }))
    }

    /// Applies an operator's resolution to a claim.
    pub(crate) async fn change_claim(
        &self,
        request: &Change,
        deadline: Instant,
    ) -> Result<Resolved, Failure> {
        let _change = self.activity.changes.on_drop();
        let digests = self.encryptor.digests(&request.id, request.response());
        let response = self.envelope(&request.id, request.response())?;
        let (fencing_token, etag) = match &request.condition {
            Condition::FencingToken(token) => (token.to_string(), ""),
            Condition::Etag(etag) => (String::new(), etag.as_str()),
        };
        let mut reply = self
            .run(
                &scripts::RESOLVE_CLAIM,
                &keys::claim(&request.id),
                deadline,
                |call| {
                    call.arg(&fencing_token)
                        .arg(request.name())
                        .arg(digests[0].as_slice());
                    response.add_to(call);
                    call.arg(optional(request.retention().map(Retention::millis)))
                        .arg(etag);
                },
            )
            .await?;
        resolved(&request.id, &mut reply)
    }

    /// Ends a running claim for an operator.
    pub(crate) async fn end_claim(
        &self,
        request: &EndClaim,
        deadline: Instant,
    ) -> Result<Resolved, Failure> {
        let keys = keys::claim(&request.id);
        let ending = self.run(&scripts::FORCE_END_CLAIM, &keys, deadline, |call| {
            call.arg(request.fencing_token).arg(request.reason.as_str());
        });
        resolved(&request.id, &mut ending.await?)
    }
}

fn resolved(id: &ClaimId, reply: &mut Reply) -> Result<Resolved, Failure> {
    match reply.kind.as_str() {
        "resolved" => Ok(Resolved {
            resolved: true,
            before: claim_info(id, reply)?,
            after: claim_info(id, reply)?,
        }),
        "left" => {
            let info = claim_info(id, reply)?;
            Ok(Resolved {
                resolved: false,
                before: info.clone(),
                after: info,
            })
        }
        _ => Err(reply.unexpected_kind()),
    }
}

/// An encoded response with its status and body size. `None` if no response is stored.
struct Envelope(Option<(Vec<u8>, i32, usize)>);

impl Envelope {
    fn add_to(&self, call: &mut Arguments) {
        match &self.0 {
            Some((bytes, status, body_bytes)) => call
                .arg(1)
                .arg(bytes.as_slice())
                .arg(*status)
                .arg(*body_bytes),
            None => call.arg(0).arg("").arg(0).arg(0),
        };
    }
}

pub(super) fn replay(
    encryptor: &Encryptor,
    id: &ClaimId,
    reply: &mut Reply,
) -> Result<Replay, Failure> {
    let has_response = reply.fields().flag()?;
    let envelope = reply.fields().bytes()?;
    let completed_at = Timestamp(reply.fields().integer()?);
    let expires_at = reply.fields().integer()?;
    Ok(Replay {
        response: match has_response {
            true => Some(encryptor.open_response(id, &envelope)?),
            false => None,
        },
        completed_at,
        retention_left: reply.left(expires_at),
        attempt: reply.fields().integer()?,
        origin: reply.fields().bytes()?,
    })
}

pub(super) fn in_flight(reply: &mut Reply) -> Result<InFlight, Failure> {
    let lease_end = reply.fields().integer()?;
    let in_flight = InFlight {
        retry_after: reply.wait(lease_end).min(MAX_RETRY_AFTER),
        lease_left: reply.left(lease_end),
        attempt: reply.fields().integer()?,
        claimed_at: Timestamp(reply.fields().integer()?),
        holder: reply.fields().text()?,
    };
    trace::note_holders(&[Holder::new(
        reply.fields().bytes()?,
        in_flight.holder.clone(),
    )]);
    Ok(in_flight)
}

/// Links the current call to a holder whose lease has ended. Unless that holder had abandoned the
/// claim, it has lost its lease for this reason.
pub(crate) fn trace_ended(id: &ClaimId, holder: Holder, reason: Option<LossReason>) {
    if let Some(reason) = reason {
        let (scope, key) = (id.scope.as_str(), id.key.as_str());
        let loss = Loss {
            tenant: id.tenant.as_str(),
            names: Identifiers::Claim { scope, key },
            reason: reason.name(),
            is_error: true,
        };
        trace::lease_ended(&holder.origin, loss);
    }
    trace::note_holders(&[holder]);
}

pub(super) fn claim_info(id: &ClaimId, reply: &mut Reply) -> Result<Option<ClaimInfo>, Failure> {
    let mut fields = reply.fields().nested()?;
    let state = match fields.text()?.as_str() {
        "" => return Ok(None),
        "IN_FLIGHT" => ClaimState::InFlight,
        "LEASE_OVER" => ClaimState::LeaseOver,
        "UNCERTAIN" => ClaimState::Uncertain,
        "COMPLETED" => ClaimState::Completed,
        "ABANDONED" => ClaimState::Abandoned,
        other => {
            return Err(internal_error(format!(
                "unknown claim state in script reply: {other}"
            )));
        }
    };
    let timestamp = |micros: i64| (micros > 0).then_some(Timestamp(micros));
    let mut info = ClaimInfo {
        id: id.clone(),
        state,
        operation: fields.text()?,
        attempt: fields.integer()?,
        fencing_token: fields.integer()?,
        holder: fields.text()?,
        on_lease_over: match fields.integer()? {
            2 => LeaseOverPolicy::MarkUncertain,
            _ => LeaseOverPolicy::TakeOver,
        },
        claimed_at: timestamp(fields.integer()?),
        renewed_at: timestamp(fields.integer()?),
        completed_at: timestamp(fields.integer()?),
        lease_left: timestamp(fields.integer()?).map(|Timestamp(lease_end)| reply.left(lease_end)),
        retention_left: reply.left(fields.integer()?),
        response_status: i32::try_from(fields.integer()?).map_err(internal_error)?,
        response_bytes: fields.integer()?,
        checkpoint_bytes: fields.integer()?,
        taken_over: fields.flag()?,
        abandon_reason: fields.text()?,
        ended_by_operator: false,
        trace_id: Origin::of_bytes(fields.bytes()?)
            .trace_id()
            .map(|id| id.to_string())
            .unwrap_or_default(),
    };
    let first = u8::try_from(fields.integer()?).map_err(internal_error)?;
    info.checkpoint_bytes = encryption::plaintext_len(info.checkpoint_bytes, first);
    info.ended_by_operator = fields.flag()?;
    Ok(Some(info))
}
