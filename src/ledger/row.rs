//! Conversion between domain values and the columns of the schema functions.

use claimlock_domain::duration::Timestamp;
use claimlock_domain::encryption::Encryptor;
use claimlock_domain::failure::{Cause, Failure};
use claimlock_domain::lease::LossReason;
use claimlock_domain::name::ClaimId;
use claimlock_domain::record::{Record, RecordState, RecordedResponse, SpentToken};
use claimlock_domain::response::StoredResponse;
use std::borrow::Cow;
use std::time::{Duration, Instant};
use tokio_postgres::Row;
use tokio_postgres::types::FromSql;

/// Represents NULL in a relative time. Larger than any real value.
const NEVER: i64 = 1 << 53;
/// Larger relative times represent NULL. Over 30 years in microseconds, far beyond any retention.
const NEVER_THRESHOLD: i64 = 1_000_000_000_000_000;

/// A decoded `claimlock.told`, the result type of the schema functions.
#[derive(Debug)]
pub(super) struct Reply {
    /// Microseconds on PostgreSQL's clock.
    pub(super) now: i64,
    /// The outcome, such as `claimed` or `lost`.
    pub(super) kind: String,
    /// Why the token no longer holds the claim, if applicable.
    pub(super) reason: Option<LossReason>,
    /// The token already held the claim.
    pub(super) already_held: bool,
    /// The current row.
    pub(super) record: Record,
    response: Option<ResponseData>,
}

/// A response as read from the database.
#[derive(Debug)]
enum ResponseData {
    Plain(StoredResponse),
    Encrypted(Vec<u8>),
}

impl Reply {
    /// Decodes a row, starting at column `first`. `as_of` is when the query was issued.
    pub(super) fn read(row: &Row, first: usize, as_of: Instant) -> Result<Self, Failure> {
        let mut row = Columns { row, next: first };
        let now = row.take("now_us")?;
        let kind = row.take("kind")?;
        let reason = row.take::<Option<&str>>("reason")?.map(loss).transpose()?;
        let already_held = row.take::<Option<bool>>("already_held")?.unwrap_or(false);
        let epoch = row.take::<Option<i64>>("epoch")?.unwrap_or(0);
        let mut record = Record {
            as_of,
            now,
            epoch,
            version: row.number("version")?,
            state: state(row.take("state")?)?,
            token: row.text("token")?,
            fencing_token: row.number("fencing_token")?,
            last_fencing_token: row.number("last_fencing_token")?,
            attempt: row.number("attempt")?,
            policy: row.take::<Option<i16>>("policy")?.unwrap_or(1).into(),
            lease_ms: row.number("lease_ms")?,
            retention_ms: row.number("retention_ms")?,
            lease_left: row.left("lease_left_us")?,
            claimed_ago: row.ago("claimed_ago_us")?,
            renewed_ago: row.ago("renewed_ago_us")?,
            ended_ago: row.take("ended_ago_us")?,
            expires_left: row.left("expires_left_us")?,
            fingerprint: row.bytes("fingerprint")?,
            operation: row.text("operation")?,
            holder: row.text("holder")?,
            taken_over: row.take::<Option<bool>>("taken_over")?.unwrap_or(false),
            before_is_laxer: row
                .take::<Option<bool>>("before_is_laxer")?
                .unwrap_or(false),
            checkpoint: row.bytes("checkpoint")?,
            checkpoint_sequence: row.number("checkpoint_sequence")?,
            abandon_reason: row.text("abandon_reason")?,
            origin: row.bytes("origin")?,
            response: None,
            digest: Vec::new(),
            spent: Vec::new(),
            receipts_left: 0,
        };

        let status: Option<i32> = row.take("response_status")?;
        let names: Option<Vec<String>> = row.take("response_header_names")?;
        let values: Option<Vec<Vec<u8>>> = row.take("response_header_values")?;
        let body: Option<Vec<u8>> = row.take("response_body")?;
        let body_bytes = row.number("response_body_bytes")?;
        let is_encrypted: Option<bool> = row.take("response_sealed")?;
        let left: Option<i64> = row.take("response_left_us")?;
        record.response = left.map(|left| RecordedResponse {
            status: status.unwrap_or(0),
            body_bytes,
            left,
            envelope: None,
        });
        let response = body.map(|body| match is_encrypted {
            Some(true) => ResponseData::Encrypted(body),
            _ => {
                let names = names.into_iter().flatten().map(from_text);
                let headers = names.zip(values.into_iter().flatten()).collect();
                ResponseData::Plain(StoredResponse::stored(status.unwrap_or(0), headers, body))
            }
        });

        record.digest = row.bytes("digest")?;
        record.spent = row.spent()?;
        record.receipts_left = row.left("receipts_left_us")?;
        Ok(Self {
            now,
            kind,
            reason,
            already_held,
            record,
            response,
        })
    }

    /// The error for a kind that the function should never return.
    pub(super) fn unexpected_kind(&self) -> Failure {
        internal_error(format!("unexpected ledger reply kind: {}", self.kind))
    }

    /// The reason in a `lost` reply.
    pub(super) fn loss(&self) -> Result<LossReason, Failure> {
        self.reason
            .ok_or_else(|| internal_error("ledger reply has no loss reason"))
    }

    /// The effective state. An expired row counts as absent even if it still holds spent tokens.
    pub(super) fn state(&self) -> RecordState {
        if self.record.expires_left > 0 {
            self.record.state
        } else {
            RecordState::None
        }
    }

    /// Takes the response as plaintext and stores its Redis encoding in the record.
    pub(super) fn open_response(
        &mut self,
        encryptor: &Encryptor,
        id: &ClaimId,
    ) -> Result<Option<StoredResponse>, Failure> {
        let kept = self.record.response.as_mut();
        let Some((response, kept)) = self.response.take().zip(kept) else {
            return Ok(None);
        };
        let (response, envelope) = match response {
            ResponseData::Plain(response) => {
                let envelope = encryptor.seal_response(id, &response)?;
                (response, envelope)
            }
            ResponseData::Encrypted(envelope) => {
                (encryptor.open_response(id, &envelope)?, envelope)
            }
        };
        kept.envelope = Some(envelope);
        Ok(Some(response))
    }

    /// Converts an age to a timestamp for display. Returns `None` for NULL.
    pub(super) fn ago(&self, micros: i64) -> Option<Timestamp> {
        (micros < NEVER_THRESHOLD).then(|| Timestamp(self.now - micros))
    }
}

/// A response encoded as column values.
#[derive(Debug, Default)]
pub(super) struct ResponseColumns<'a> {
    pub(super) has_response: bool,
    pub(super) status: i32,
    pub(super) names: Vec<Cow<'a, str>>,
    pub(super) values: Vec<&'a [u8]>,
    pub(super) body: Cow<'a, [u8]>,
    pub(super) body_bytes: i64,
    pub(super) is_encrypted: bool,
}

impl<'a> ResponseColumns<'a> {
    pub(super) fn of(
        encryptor: &Encryptor,
        id: &ClaimId,
        response: Option<&'a StoredResponse>,
    ) -> Result<Self, Failure> {
        let Some(response) = response else {
            return Ok(Self::default());
        };
        let mut columns = Self {
            has_response: true,
            status: response.status(),
            body_bytes: i64::try_from(response.body().len()).map_err(internal_error)?,
            is_encrypted: encryptor.is_on(),
            ..Self::default()
        };
        if columns.is_encrypted {
            columns.body = Cow::Owned(encryptor.seal_response(id, response)?);
        } else {
            columns.body = Cow::Borrowed(response.body());
            let headers = response.headers().iter();
            let named = |(name, value): &'a (String, Vec<u8>)| (to_text(name), value.as_slice());
            (columns.names, columns.values) = headers.map(named).unzip();
        }
        Ok(columns)
    }

    /// Converts the response to its Redis encoding.
    pub(super) fn into_envelope(
        self,
        encryptor: &Encryptor,
        id: &ClaimId,
        response: &StoredResponse,
    ) -> Result<Vec<u8>, Failure> {
        if self.is_encrypted {
            return Ok(self.body.into_owned());
        }
        encryptor.seal_response(id, response)
    }
}

/// A Unicode noncharacter that escapes U+0000 and itself.
const ESCAPE: char = '\u{10ffff}';

/// Escapes U+0000, which PostgreSQL's `text` type cannot store.
pub(super) fn to_text(text: &str) -> Cow<'_, str> {
    if !text.contains(['\0', ESCAPE]) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 8);
    for character in text.chars() {
        match character {
            '\0' => escaped.extend([ESCAPE, '0']),
            ESCAPE => escaped.extend([ESCAPE, '1']),
            other => escaped.push(other),
        }
    }
    Cow::Owned(escaped)
}

fn from_text(text: String) -> String {
    if !text.contains(ESCAPE) {
        return text;
    }
    let mut characters = text.chars();
    let mut plain = String::with_capacity(text.len());
    while let Some(character) = characters.next() {
        let escaped = (character == ESCAPE).then(|| characters.next()).flatten();
        plain.push(match escaped {
            Some('0') => '\0',
            _ => character,
        });
    }
    plain
}

/// Maps `NEVER` in a relative time back to NULL.
pub(super) fn finite(micros: i64) -> Option<i64> {
    (micros.abs() < NEVER_THRESHOLD).then_some(micros)
}

/// The value of the `state` column.
pub(super) fn state_name(state: RecordState) -> &'static str {
    match state {
        RecordState::None => "none",
        RecordState::InFlight => "in_flight",
        RecordState::Completed => "completed",
        RecordState::GivenUp => "given_up",
        RecordState::Abandoned => "abandoned",
    }
}

fn state(name: Option<&str>) -> Result<RecordState, Failure> {
    match name {
        None | Some("none") => Ok(RecordState::None),
        Some("in_flight") => Ok(RecordState::InFlight),
        Some("completed") => Ok(RecordState::Completed),
        Some("given_up") => Ok(RecordState::GivenUp),
        Some("abandoned") => Ok(RecordState::Abandoned),
        Some(other) => Err(internal_error(format!(
            "unknown record state in ledger reply: {other}"
        ))),
    }
}

fn loss(word: &str) -> Result<LossReason, Failure> {
    LossReason::parse(word)
        .ok_or_else(|| internal_error(format!("unknown loss reason in ledger reply: {word}")))
}

/// Rounds down to a millisecond; zero if negative.
pub(super) fn left(micros: i64) -> Duration {
    Duration::from_millis(u64::try_from(micros).unwrap_or(0) / 1000)
}

/// Rounds up to a millisecond so that a retry is never early.
pub(super) fn wait(micros: i64) -> Duration {
    Duration::from_millis(u64::try_from(micros).unwrap_or(0).div_ceil(1000))
}

/// The error for a malformed result.
pub(super) fn internal_error(what: impl std::fmt::Display) -> Failure {
    Failure::Defect(Cause::new(what))
}

/// Reads columns by position. Looking up forty columns by name would dominate the decoding time.
struct Columns<'a> {
    row: &'a Row,
    next: usize,
}

impl<'a> Columns<'a> {
    fn take<T: FromSql<'a>>(&mut self, name: &str) -> Result<T, Failure> {
        let column = self.row.columns().get(self.next);
        if column.is_none_or(|column| column.name() != name) {
            return Err(internal_error(format!(
                "column {name} is missing or out of order in ledger reply"
            )));
        }
        self.next += 1;
        self.row.try_get(self.next - 1).map_err(internal_error)
    }

    fn number(&mut self, name: &str) -> Result<i64, Failure> {
        Ok(self.take::<Option<i64>>(name)?.unwrap_or(0))
    }

    fn left(&mut self, name: &str) -> Result<i64, Failure> {
        Ok(self.take::<Option<i64>>(name)?.unwrap_or(-NEVER))
    }

    fn ago(&mut self, name: &str) -> Result<i64, Failure> {
        Ok(self.take::<Option<i64>>(name)?.unwrap_or(NEVER))
    }

    fn text(&mut self, name: &str) -> Result<String, Failure> {
        let text: Option<String> = self.take(name)?;
        Ok(text.map(from_text).unwrap_or_default())
    }

    fn bytes(&mut self, name: &str) -> Result<Vec<u8>, Failure> {
        Ok(self.take::<Option<Vec<u8>>>(name)?.unwrap_or_default())
    }

    fn spent(&mut self) -> Result<Vec<SpentToken>, Failure> {
        let tokens: Option<Vec<String>> = self.take("spent_tokens")?;
        let reasons: Option<Vec<String>> = self.take("spent_reasons")?;
        let left: Option<Vec<i64>> = self.take("spent_left_us")?;
        let classes: Option<Vec<i16>> = self.take("spent_classes")?;
        let digests: Option<Vec<Option<Vec<u8>>>> = self.take("spent_digests")?;
        let (reasons, left) = (reasons.unwrap_or_default(), left.unwrap_or_default());
        let (classes, digests) = (classes.unwrap_or_default(), digests.unwrap_or_default());
        let rest = reasons.into_iter().zip(left).zip(classes).zip(digests);
        let all = tokens.unwrap_or_default().into_iter().zip(rest);
        Ok(all
            .map(|(token, (((reason, left), class), digest))| SpentToken {
                token,
                reason,
                left,
                class: class.into(),
                digest: digest.unwrap_or_default(),
            })
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_text_round_trips() {
        for text in [
            "",
            "plain",
            "\0",
            "a\0b\u{10ffff}",
            "\u{10ffff}0",
            "\u{10ffff}",
            "\u{10ffff}\u{10ffff}\0",
        ] {
            let kept = to_text(text);
            assert!(!kept.contains('\0'), "{text:?}");
            assert_eq!(from_text(kept.into_owned()), text);
        }
        assert!(matches!(to_text("GET /"), Cow::Borrowed(_)));
    }

    #[test]
    fn durations_round_conservatively() {
        assert_eq!(left(1999), Duration::from_millis(1));
        assert_eq!(wait(1001), Duration::from_millis(2));
        assert_eq!((left(-1), wait(-1)), (Duration::ZERO, Duration::ZERO));
    }
}
