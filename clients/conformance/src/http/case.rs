//! The format of the cases.

use crate::proxy::Mode;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Case {
    #[serde(rename = "case")]
    pub(super) name: String,
    /// Gets its own order service, proxy and server.
    #[serde(default)]
    pub(super) alone: bool,
    /// Why the case needs middleware in the application's process, if it does.
    pub(super) in_process: Option<String>,
    /// The case is skipped unless the order service has set this flag.
    pub(super) needs: Option<String>,
    /// Requires `alone`.
    pub(super) call_timeout: Option<HumanDuration>,
    /// Extra flags for `claimlock serve`. Requires `alone`.
    #[serde(default)]
    pub(super) server_flags: Vec<String>,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Step {
    Send(Box<Send>),
    Each(Box<Each>),
    /// Waits for a background request's response.
    Answer(Box<Answer>),
    /// Asserts that none of that response has arrived.
    Pending(Pending),
    /// Closes a background request's connection.
    HangUp(HangUp),
    /// Sends concurrent duplicates. One runs, and the rest must match `others`.
    Storm(Box<Storm>),
    /// A storm that allows other steps before its `end_storm`.
    StartStorm(Box<StartStorm>),
    EndStorm(Box<Answer>),
    /// Opens a gate.
    Gate(String),
    /// Asserts conditions once; `until` does so eventually, and `holds` continuously.
    Check(Box<Conditions>),
    Until(Box<Conditions>),
    Holds(Box<Holds>),
    Claim(Box<DirectClaim>),
    Complete(Box<DirectComplete>),
    Resolve(Box<Resolution>),
    /// Deletes a stored response, as an eviction would.
    LoseResponse(ClaimKey),
    Network(Mode),
    Orders(ProcessAction),
}

/// A request to the order service. The default body is `{"item":"tea","amount":3}`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Send {
    pub(super) method: String,
    pub(super) to: String,
    pub(super) user: Option<String>,
    /// The name of the idempotency key, which is sent as a quoted string.
    pub(super) key: String,
    /// Replaces `key` with these literal header values.
    pub(super) keys: Option<Vec<String>>,
    /// The `X-Do` header.
    pub(super) r#do: Option<String>,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) form: Option<Form>,
    pub(super) json: Option<Value>,
    pub(super) text: Option<String>,
    pub(super) r#type: Option<String>,
    /// A binary body of this length.
    pub(super) fill: Option<usize>,
    pub(super) last_byte: Option<u8>,
    /// A JSON body of this length.
    pub(super) json_fill: Option<usize>,
    pub(super) empty: bool,
    /// The chunk size.
    pub(super) chunked: Option<usize>,
    /// Omits `Connection: close`.
    #[serde(skip)]
    pub(super) keeps_connection: bool,
    /// Stalls after sending this many bytes of the body.
    pub(super) stop_after: Option<usize>,
    /// Stalls after reading this many bytes of the response.
    pub(super) read: Option<usize>,
    pub(super) r#as: Option<String>,
    /// Defers the check to an `answer` step.
    pub(super) background: bool,
    pub(super) expect: Option<Expect>,
}

impl Default for Send {
    fn default() -> Self {
        Self {
            method: "POST".to_owned(),
            to: "/orders".to_owned(),
            user: None,
            key: "k".to_owned(),
            keys: None,
            r#do: None,
            headers: BTreeMap::new(),
            form: None,
            json: None,
            text: None,
            r#type: None,
            fill: None,
            last_byte: None,
            json_fill: None,
            empty: false,
            chunked: None,
            keeps_connection: false,
            stop_after: None,
            read: None,
            r#as: None,
            background: false,
            expect: None,
        }
    }
}

/// A `multipart/form-data` body.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Form {
    pub(super) boundary: String,
    pub(super) parts: Vec<Part>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Part {
    pub(super) name: String,
    pub(super) filename: Option<String>,
    pub(super) r#type: Option<String>,
    pub(super) text: String,
    /// The number of binary bytes that precede the text.
    #[serde(default)]
    pub(super) fill: usize,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Expect {
    /// The handler ran for this request, and returned this status.
    pub(super) fresh: Option<u16>,
    /// A replay of this earlier response.
    pub(super) replay: Option<String>,
    /// A problem of this kind from the middleware.
    pub(super) problem: Option<String>,
    pub(super) status: Option<u16>,
    pub(super) replayed: Option<bool>,
    /// `any`, `none`, or the value.
    pub(super) headers: BTreeMap<String, String>,
    pub(super) json: Option<Value>,
    pub(super) text: Option<String>,
    pub(super) length: Option<usize>,
    /// Byte i is i mod 251, or the body is the bytes 0 to 255.
    pub(super) pattern: bool,
    pub(super) same_body_as: Option<String>,
    pub(super) same_headers: Option<SameHeaders>,
    pub(super) other_headers: Option<OtherHeaders>,
    pub(super) other_order_than: Option<String>,
    /// Neither a problem from the middleware nor a replay.
    pub(super) not_ours: bool,
    /// The connection closed before the response was complete.
    pub(super) broken_off: bool,
    pub(super) within: Option<HumanDuration>,
    pub(super) not_before: Option<HumanDuration>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SameHeaders {
    pub(super) r#as: String,
    pub(super) names: Vec<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct OtherHeaders {
    pub(super) than: String,
    pub(super) names: Vec<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Each {
    pub(super) requests: Vec<Send>,
    /// The default for the requests.
    pub(super) expect: Option<Expect>,
    /// Retries each request, and expects a replay.
    #[serde(default)]
    pub(super) and_again: bool,
    /// Reuses one connection for as long as the server keeps it open.
    #[serde(default)]
    pub(super) one_connection: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Answer {
    pub(super) of: String,
    pub(super) expect: Expect,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Pending {
    pub(super) of: String,
    /// Allows a partial response.
    #[serde(default)]
    pub(super) body: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct HangUp {
    pub(super) of: String,
    #[serde(default)]
    pub(super) reset: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Storm {
    pub(super) count: usize,
    #[serde(default = "orders")]
    pub(super) to: String,
    pub(super) others: Vec<Duplicate>,
}

fn orders() -> String {
    Send::default().to
}

/// What the duplicates in a storm may receive.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Duplicate {
    InFlight,
    Replay,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StartStorm {
    pub(super) r#as: String,
    pub(super) count: usize,
    pub(super) to: String,
}

/// Every field that is set must hold.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Conditions {
    pub(super) runs: BTreeMap<String, u64>,
    pub(super) hooks: BTreeMap<String, u64>,
    pub(super) flag: BTreeMap<String, bool>,
    pub(super) claim: Option<ExpectedClaim>,
    /// The number of calls waiting on the server.
    pub(super) waiters: Option<u64>,
    pub(super) send: Option<Box<Send>>,
    /// This background request has reached its `read` limit.
    pub(super) has_read: Option<String>,
    /// This background request has finished sending.
    pub(super) is_sent: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Holds {
    pub(super) r#for: HumanDuration,
    pub(super) claim: ExpectedClaim,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct ExpectedClaim {
    pub(super) user: String,
    pub(super) key: String,
    pub(super) state: Option<State>,
    pub(super) operation: Option<String>,
    pub(super) attempt: Option<i64>,
    pub(super) response_status: Option<i32>,
    pub(super) response_bytes: Option<i64>,
}

impl Default for ExpectedClaim {
    fn default() -> Self {
        let ClaimKey { user, key } = ClaimKey::default();
        Self {
            user,
            key,
            state: None,
            operation: None,
            attempt: None,
            response_status: None,
            response_bytes: None,
        }
    }
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub(super) enum State {
    Absent,
    InFlight,
    LeaseOver,
    Uncertain,
    Completed,
    Abandoned,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct ClaimKey {
    pub(super) user: String,
    pub(super) key: String,
}

impl Default for ClaimKey {
    fn default() -> Self {
        Self {
            user: "anonymous".to_owned(),
            key: "k".to_owned(),
        }
    }
}

/// A claim that bypasses the middleware. It matches a [`Send`] with the same fields.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DirectClaim {
    #[serde(default = "anonymous")]
    pub(super) user: String,
    #[serde(default = "k")]
    pub(super) key: String,
    #[serde(default = "post_orders")]
    pub(super) operation: String,
    pub(super) json: Option<Value>,
    pub(super) text: Option<String>,
    pub(super) fill: Option<usize>,
    pub(super) json_fill: Option<usize>,
    pub(super) form: Option<Form>,
    /// Sends the body's SHA-256 as the fingerprint.
    #[serde(default)]
    pub(super) digest: bool,
    /// By the form's content fingerprint instead of its bytes.
    #[serde(default)]
    pub(super) by_parts: bool,
    pub(super) lease: Option<HumanDuration>,
    pub(super) on_lease_over: Option<Policy>,
    pub(super) r#as: Option<String>,
    pub(super) expect: Outcome,
    pub(super) taken_over: Option<bool>,
    pub(super) response: Option<Expect>,
}

fn anonymous() -> String {
    ClaimKey::default().user
}

fn k() -> String {
    ClaimKey::default().key
}

fn post_orders() -> String {
    "POST /orders".to_owned()
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub(super) enum Policy {
    MarkUncertain,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Claimed,
    InFlight,
    Replay,
    Mismatch,
    Uncertain,
    Lost,
}

/// Without a status, it stores no response.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DirectComplete {
    pub(super) of: String,
    pub(super) status: Option<i32>,
    #[serde(default)]
    pub(super) headers: Vec<(String, String)>,
    #[serde(default)]
    pub(super) text: String,
    pub(super) response_retention: Option<HumanDuration>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Resolution {
    Forget,
    EraseResponse,
    Complete(StoredResponse),
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StoredResponse {
    pub(super) status: i32,
    pub(super) headers: Vec<(String, String)>,
    pub(super) text: String,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub(super) enum ProcessAction {
    Kill,
    Start,
}

/// A duration such as `1500ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HumanDuration(pub(super) Duration);

impl<'de> Deserialize<'de> for HumanDuration {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = String::deserialize(from)?;
        humantime::parse_duration(&text)
            .map(Self)
            .map_err(serde::de::Error::custom)
    }
}
