//! Admin operations on claims, and import from Redis.

use super::Ledger;
use super::claims::millis;
use super::error::into_failure;
use super::replication::select;
use super::row::{Reply, ResponseColumns, finite, internal_error, left, state_name, to_text};
use super::statement::{Parameter, Statement, StatementKind};
use claimlock_common::trace::Origin;
use claimlock_domain::claim::{
    ClaimInfo, ClaimState, EndClaim, LeaseOverPolicy, ListClaims, Resolved,
};
use claimlock_domain::encryption;
use claimlock_domain::failure::{Failure, InvalidValue};
use claimlock_domain::name::{ClaimId, IdempotencyKey, Scope, Tenant};
use claimlock_domain::page::{Page, Position};
use claimlock_domain::record::{Record, RecordState};
use claimlock_domain::uncertain::{Change, Condition};
use std::borrow::Cow;
use std::time::Instant;
use tokio_postgres::types::Type;

const RESOLVE: Statement = Statement {
    kind: StatementKind::Resolve,
    text: select!(
        "*",
        "claimlock.resolve($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17)",
        "$18"
    ),
    // A retry would find the claim resolved and report that nothing changed.
    idempotent: false,
    batchable: false,
};
const RESOLVE_INSPECTED: Statement = Statement {
    text: select!(
        "*",
        "claimlock.resolve_inspected($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17)",
        "$18"
    ),
    ..RESOLVE
};
const END_CLAIM: Statement = Statement {
    text: select!(
        "*",
        "claimlock.end_claim($1, $2, $3, $4, $5, $6, $7, $8)",
        "$9"
    ),
    idempotent: true,
    ..RESOLVE
};
const ADOPT: Statement = Statement {
    kind: StatementKind::Adopt,
    text: select!(
        "*",
        "claimlock.adopt($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17, $18, $19, \
           $20, $21, $22, $23, $24, $25, $26, $27, $28, $29, $30, $31, $32, $33, $34, $35, $36, $37, $38, $39, $40, $41, $42)",
        "$43"
    ),
    idempotent: true,
    batchable: false,
};
const LIST: Statement = Statement {
    kind: StatementKind::List,
    text: select!(
        "(l.told).*, l.tenant, l.scope, l.key",
        "claimlock.list($1, $2, $3, $4, $5, $6, $7, $8, $9) l",
        "$10"
    ),
    idempotent: true,
    batchable: false,
};

impl Ledger {
    /// Returns a claim's details, or `None` if the key is unknown.
    pub(crate) async fn get_claim(
        &self,
        id: &ClaimId,
        deadline: Instant,
    ) -> Result<Option<ClaimInfo>, Failure> {
        let reply = self.read_committed(id, None, false, deadline).await?;
        Ok(self.info(id, &reply))
    }

    /// A page of claims ordered by ID. The search is bounded, so a page may be short.
    pub(crate) async fn list_claims(
        &self,
        list: &ListClaims,
        deadline: Instant,
    ) -> Result<Page<ClaimInfo>, Failure> {
        let page_size = i32::try_from(list.page_size).unwrap_or(i32::MAX);
        let after = after(&list.start)?;
        let as_of = Instant::now();
        let parameters: [Parameter<'_>; 6] = [
            (&list.whose.one().map(Tenant::as_str), Type::TEXT),
            (&list.prefix.as_str(), Type::TEXT),
            (&after[0], Type::TEXT),
            (&after[1], Type::TEXT),
            (&after[2], Type::TEXT),
            (&page_size, Type::INT4),
        ];
        let rows = self
            .call(LIST, &parameters, deadline)
            .await
            .map_err(into_failure)?;
        let mut page = Page {
            items: Vec::new(),
            next_page_token: String::new(),
        };
        for row in &rows {
            let reply = Reply::read(row, 0, as_of)?;
            let name = |column: &str| row.try_get::<_, String>(column).map_err(internal_error);
            match reply.kind.as_str() {
                "claim" => {
                    let id = id(name("tenant")?, name("scope")?, name("key")?)?;
                    let info = self.info(&id, &reply);
                    let is_wanted = |info: &ClaimInfo| {
                        list.covers(&info.id) && list.state.is_none_or(|s| info.state == s)
                    };
                    page.items.extend(info.filter(is_wanted));
                }
                "more" => {
                    let tenant = name("tenant")?;
                    // The position goes to the client and must not leak other tenants' keys.
                    let found = match list.whose.has(&tenant) {
                        true => vec![tenant, name("scope")?, name("key")?],
                        false => match list.whose.next_after(&tenant) {
                            Some(next) => vec![next.to_owned(), String::new(), String::new()],
                            None => Vec::new(),
                        },
                    };
                    let position = Position {
                        cursor: None,
                        found,
                    };
                    page.next_page_token = position.token();
                }
                "end" => {}
                _ => return Err(reply.unexpected_kind()),
            }
        }
        Ok(page)
    }

    /// Applies an operator's resolution to a claim.
    pub(crate) async fn change_claim(
        &self,
        request: &Change,
        deadline: Instant,
    ) -> Result<(Resolved, Record), Failure> {
        let (id, encryptor) = (&request.id, self.encryptor());
        let completed_with = request.response();
        let response = ResponseColumns::of(encryptor, id, completed_with)?;
        let digests = encryptor.digests(id, completed_with);
        let body: &[u8] = &response.body;
        let retention = request.retention().map(|kept| millis(kept.millis()));
        let (statement, condition): (_, Parameter<'_>) = match &request.condition {
            Condition::FencingToken(token) => (RESOLVE, (token, Type::INT8)),
            Condition::Etag(etag) => (RESOLVE_INSPECTED, (etag, Type::TEXT)),
        };
        let parameters: [Parameter<'_>; 11] = [
            condition,
            (&request.name(), Type::TEXT),
            (&digests, Type::BYTEA_ARRAY),
            (&response.has_response, Type::BOOL),
            (&response.status, Type::INT4),
            (&response.names, Type::TEXT_ARRAY),
            (&response.values, Type::BYTEA_ARRAY),
            (&body, Type::BYTEA),
            (&response.body_bytes, Type::INT8),
            (&response.is_encrypted, Type::BOOL),
            (&retention, Type::INT8),
        ];
        let rows = self
            .call_rows_serialized(statement, id, &parameters, deadline)
            .await?;
        let (resolved, mut record) = self.resolved(id, rows)?;
        if resolved.resolved
            && let (Some(kept), Some(plain)) = (&mut record.response, completed_with)
        {
            kept.envelope = Some(response.into_envelope(encryptor, id, plain)?);
        }
        Ok((resolved, record))
    }

    /// Ends a running claim for an operator.
    pub(crate) async fn end_claim(
        &self,
        request: &EndClaim,
        deadline: Instant,
    ) -> Result<(Resolved, Record), Failure> {
        let parameters: [Parameter<'_>; 2] = [
            (&request.fencing_token, Type::INT8),
            (&to_text(request.reason.as_str()), Type::TEXT),
        ];
        let rows = self.call_rows_serialized(END_CLAIM, &request.id, &parameters, deadline);
        self.resolved(&request.id, rows.await?)
    }

    /// Decodes the result of an operator's change: the current row, and then the previous one.
    fn resolved(&self, id: &ClaimId, rows: Vec<Reply>) -> Result<(Resolved, Record), Failure> {
        let mut rows = rows.into_iter();
        let now = rows
            .next()
            .ok_or_else(|| internal_error("ledger returned no rows"))?;
        let after = self.info(id, &now);
        let (resolved, before) = match now.kind.as_str() {
            "resolved" => (true, rows.next().and_then(|before| self.info(id, &before))),
            "left" => (false, after.clone()),
            _ => return Err(now.unexpected_kind()),
        };
        let resolved = Resolved {
            resolved,
            before,
            after,
        };
        Ok((resolved, now.record))
    }

    /// Imports a Redis record that the ledger never had or has lost, unless the ledger has a newer
    /// one. Returns the ledger's current record.
    pub(crate) async fn adopt(
        &self,
        id: &ClaimId,
        record: &Record,
        deadline: Instant,
    ) -> Result<Record, Failure> {
        let since = i64::try_from(record.as_of.elapsed().as_micros()).unwrap_or(0);
        let left = |micros: i64| finite(micros).map(|micros| micros - since);
        let ago = |micros: i64| finite(micros).map(|micros| micros + since);
        let kept = record.response.as_ref();
        let envelope = kept.and_then(|kept| kept.envelope.as_deref());
        // If decryption fails, keep the ciphertext for instances that have the key.
        let opened =
            envelope.and_then(|envelope| self.encryptor().open_response(id, envelope).ok());
        let response = match (&opened, envelope) {
            (Some(response), _) => Some(ResponseColumns::of(self.encryptor(), id, Some(response))?),
            (None, Some(envelope)) => Some(ResponseColumns {
                body: Cow::Borrowed(envelope),
                is_encrypted: true,
                ..ResponseColumns::default()
            }),
            (None, None) => None,
        };

        let policy = i16::try_from(record.policy).unwrap_or(1);
        let body = response.as_ref().map(|response| &*response.body);
        let spent = &record.spent;
        let spent_tokens: Vec<&str> = spent.iter().map(|spent| spent.token.as_str()).collect();
        let spent_reasons: Vec<&str> = spent.iter().map(|spent| spent.reason.as_str()).collect();
        let spent_left: Vec<Option<i64>> = spent.iter().map(|spent| left(spent.left)).collect();
        let classes = spent.iter().map(|spent| i16::try_from(spent.class));
        let spent_classes: Vec<i16> = classes.map(|class| class.unwrap_or(1)).collect();
        let spent_digests: Vec<Option<&[u8]>> =
            spent.iter().map(|spent| non_empty(&spent.digest)).collect();
        let parameters: [Parameter<'_>; 36] = [
            (&state_name(record.state), Type::TEXT),
            (&record.token, Type::TEXT),
            (&record.fencing_token, Type::INT8),
            (&record.last_fencing_token, Type::INT8),
            (&record.attempt, Type::INT8),
            (&policy, Type::INT2),
            (&record.lease_ms, Type::INT8),
            (&record.retention_ms, Type::INT8),
            (&left(record.lease_left), Type::INT8),
            (&ago(record.claimed_ago), Type::INT8),
            (&ago(record.renewed_ago), Type::INT8),
            (&record.ended_ago.and_then(ago), Type::INT8),
            (&left(record.expires_left), Type::INT8),
            (&non_empty(&record.fingerprint), Type::BYTEA),
            (&to_text(&record.operation), Type::TEXT),
            (&to_text(&record.holder), Type::TEXT),
            (&record.taken_over, Type::BOOL),
            (&non_empty(&record.checkpoint), Type::BYTEA),
            (&record.checkpoint_sequence, Type::INT8),
            (&to_text(&record.abandon_reason), Type::TEXT),
            (&non_empty(&record.origin), Type::BYTEA),
            (&kept.map(|kept| kept.status), Type::INT4),
            (&response.as_ref().map(|r| &r.names), Type::TEXT_ARRAY),
            (&response.as_ref().map(|r| &r.values), Type::BYTEA_ARRAY),
            (&body, Type::BYTEA),
            (&kept.map(|kept| kept.body_bytes), Type::INT8),
            (&response.as_ref().map(|r| r.is_encrypted), Type::BOOL),
            (&kept.and_then(|kept| left(kept.left)), Type::INT8),
            (&non_empty(&record.digest), Type::BYTEA),
            (&spent_tokens, Type::TEXT_ARRAY),
            (&spent_reasons, Type::TEXT_ARRAY),
            (&spent_left, Type::INT8_ARRAY),
            (&spent_classes, Type::INT2_ARRAY),
            (&spent_digests, Type::BYTEA_ARRAY),
            (&left(record.receipts_left), Type::INT8),
            (&record.version, Type::INT8),
        ];
        let rows = self
            .call_rows_serialized(ADOPT, id, &parameters, deadline)
            .await?;
        let mut reply = rows
            .into_iter()
            .next()
            .ok_or_else(|| internal_error("ledger returned no rows"))?;
        if reply.kind != "adopted" {
            return Err(reply.unexpected_kind());
        }
        // An unreadable response does not fail the import. The error is reported on replay.
        let _ = reply.open_response(self.encryptor(), id);
        Ok(reply.record)
    }

    /// Builds the admin view of a claim, or `None` if the key is unknown.
    pub(super) fn info(&self, id: &ClaimId, reply: &Reply) -> Option<ClaimInfo> {
        let record = &reply.record;
        let is_live = record.lease_left > 0;
        let state = match reply.state() {
            RecordState::None => return None,
            RecordState::Completed => ClaimState::Completed,
            RecordState::Abandoned => ClaimState::Abandoned,
            RecordState::InFlight if is_live => ClaimState::InFlight,
            RecordState::InFlight | RecordState::GivenUp if record.policy == 2 => {
                ClaimState::Uncertain
            }
            RecordState::InFlight | RecordState::GivenUp => ClaimState::LeaseOver,
        };
        let kept = record.response.as_ref();
        let checkpoint = &record.checkpoint;
        let checkpoint_bytes = i64::try_from(checkpoint.len()).unwrap_or(i64::MAX);
        Some(ClaimInfo {
            id: id.clone(),
            state,
            operation: record.operation.clone(),
            attempt: record.attempt,
            fencing_token: record.fencing_token,
            holder: record.holder.clone(),
            on_lease_over: match record.policy {
                2 => LeaseOverPolicy::MarkUncertain,
                _ => LeaseOverPolicy::TakeOver,
            },
            claimed_at: reply.ago(record.claimed_ago),
            renewed_at: reply.ago(record.renewed_ago),
            completed_at: (state == ClaimState::Completed)
                .then(|| record.ended_ago.and_then(|ago| reply.ago(ago)))
                .flatten(),
            lease_left: (record.state == RecordState::InFlight).then(|| left(record.lease_left)),
            retention_left: left(record.expires_left),
            response_status: kept.map_or(0, |kept| kept.status),
            response_bytes: kept
                .filter(|kept| kept.left > 0)
                .map_or(0, |kept| kept.body_bytes),
            checkpoint_bytes: encryption::plaintext_len(
                checkpoint_bytes,
                checkpoint.first().copied().unwrap_or(0),
            ),
            taken_over: record.taken_over,
            abandon_reason: record.abandon_reason.clone(),
            ended_by_operator: record.is_ended_by_operator(),
            trace_id: Origin::of_bytes(record.origin.clone())
                .trace_id()
                .map(|id| id.to_string())
                .unwrap_or_default(),
        })
    }
}

fn non_empty(bytes: &[u8]) -> Option<&[u8]> {
    Some(bytes).filter(|bytes| !bytes.is_empty())
}

/// The tenant, scope and key after which the page starts.
fn after(start: &Position) -> Result<[&str; 3], Failure> {
    if *start == Position::first() {
        return Ok([""; 3]);
    }
    match (start.cursor, start.found.as_slice()) {
        (None, [tenant, scope, key]) => Ok([tenant, scope, key]),
        _ => Err(Failure::field(
            "page_token",
            InvalidValue::invalid("page_token must be a next_page_token from a previous response"),
        )),
    }
}

pub(super) fn id(tenant: String, scope: String, key: String) -> Result<ClaimId, Failure> {
    let not_ours = |invalid: InvalidValue| {
        internal_error(format!("invalid claim ID in the ledger: {}", invalid.why))
    };
    Ok(ClaimId {
        tenant: Tenant::parse(tenant).map_err(not_ours)?,
        scope: Scope::parse(scope).map_err(not_ours)?,
        key: IdempotencyKey::parse(key).map_err(not_ours)?,
    })
}
