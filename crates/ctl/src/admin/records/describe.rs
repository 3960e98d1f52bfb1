//! Steps as text and JSON, for the CLI and the console. Callers escape the text.

use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::terminal::humanize::{short, text};
use crate::terminal::table::Table;
use claimlock_common::application::{Entry, Found, History, LastError, Resend, State};
use claimlock_domain::text::needs_escape;

pub(crate) const WHY_UNKNOWN: &str = "a finished function is found by one of its calls, \
    old records may have been swept, and a call outside call_once has none";

/// Resumers usually run every minute.
const LATE_SECONDS: i64 = 120;

pub fn seconds(seconds: impl Into<i64>) -> String {
    short(Duration::from_secs(seconds.into().unsigned_abs()))
}

pub(crate) fn timestamp(micros: i64) -> String {
    let time = SystemTime::UNIX_EPOCH + Duration::from_micros(micros.unsigned_abs());
    humantime::format_rfc3339_seconds(time).to_string()
}

/// The steps that have begun, such as `charge recorded, receipt pending`.
pub(crate) fn progress(history: &History) -> String {
    let describe = |step: &Entry| format!("{} {}", step.name, step.state.name());
    match Vec::from_iter(history.begun().map(describe)).join(", ") {
        steps if steps.is_empty() => "no step has begun".to_owned(),
        steps => steps,
    }
}

fn schedule(function: &Entry) -> String {
    match function.due_in {
        None => "resumers have given up".to_owned(),
        Some(left) if left < -LATE_SECONDS => {
            format!("due for {}: is a resumer running?", seconds(left))
        }
        Some(..=0) => "due now".to_owned(),
        Some(left) => format!("due in {}", seconds(left)),
    }
}

/// Whether a pending call will be sent again, as a suffix. It is empty for any other entry.
fn resending(call: &Entry, history: &History) -> String {
    let left = seconds(call.resend_for.unwrap_or_default());
    match history.resend(call) {
        None => String::new(),
        Some(Resend::Resumer) => format!("; a resumer may resend it for {left}"),
        Some(Resend::Retry) => format!("; only a retry may resend it, for {left}"),
        Some(Resend::Never) if call.resend_for.is_some() => "; will not be resent".to_owned(),
        // `rerun_after` is not stored, and may still repeat it.
        Some(Resend::Never) => "; no resend window".to_owned(),
    }
}

/// A function's latest error and its trace, as a suffix. It is empty for a step.
fn diagnosis(function: &Entry) -> String {
    let error = function
        .last_error
        .iter()
        .map(|LastError { at, step, kind }| match (step, kind) {
            (Some(step), Some(kind)) => format!("; {kind} in step {step} at {}", timestamp(*at)),
            (None, Some(kind)) => format!("; {kind} outside a step at {}", timestamp(*at)),
            (_, None) => format!("; failed at {}", timestamp(*at)),
        });
    let trace = function.trace_id.iter().map(|id| format!("; trace {id}"));
    error.chain(trace).collect()
}

/// The last column of a listing.
pub(crate) fn status(found: &Found) -> String {
    let entry = &found.entry;
    let status = match (entry.state, found.function()) {
        (State::Unfinished, _) => format!("{}; {}", progress(&found.history), schedule(entry)),
        (State::NotBegun | State::Ended, _) => progress(&found.history),
        (_, Some(function)) => format!("function {} {}", function.name, function.state_name()),
        (_, None) => "no function".to_owned(),
    };
    let latest_try = match entry.state {
        State::Pending if entry.tries > 1 => format!("; latest try {} ago", seconds(entry.try_age)),
        _ => String::new(),
    };
    status + &latest_try + &resending(entry, &found.history) + &diagnosis(entry)
}

/// A line of a claim's timeline.
pub(crate) struct Event<'a> {
    /// In microseconds since the Unix epoch.
    pub(crate) at: i64,
    pub(crate) title: String,
    pub(crate) reference: &'a str,
    pub(crate) detail: String,
}

pub(crate) fn events(history: &History) -> Vec<Event<'_>> {
    let entries = history.entries.iter().map(|entry| {
        let (state, age) = (entry.state, seconds(entry.try_age));
        Event {
            at: entry.created_at,
            title: format!("{} {}: {}", state.kind(), entry.name, entry.state_name()),
            reference: &entry.reference,
            detail: match (&entry.result, &entry.input) {
                (Some(result), _) => format!("result {result}"),
                (_, Some(input)) if state == State::NotBegun => format!("input {input}"),
                (_, Some(input)) => format!("input {input}; {}", schedule(entry)),
                _ => format!("try {}, for {age}", entry.tries) + &resending(entry, history),
            } + &diagnosis(entry),
        }
    });
    let changes = history.audit.iter().map(|record| Event {
        at: record.at,
        title: format!("operator: {}", record.action),
        reference: &record.reference,
        detail: format!("{} as {}: {}", record.operator, record.role, record.reason),
    });
    let mut events = Vec::from_iter(entries.chain(changes));
    events.sort_by_key(|event| event.at);
    events
}

/// The events as a table, which is safe to print.
pub(crate) fn timeline(history: &History) -> String {
    let row = |e: Event<'_>| {
        [&timestamp(e.at), &e.title, e.reference, &e.detail]
            .map(text)
            .into()
    };
    let rows = Vec::from_iter(events(history).into_iter().map(row));
    Table::new(vec!["TIME", "EVENT", "REFERENCE", "DETAIL"]).page(&rows)
}

/// An entry in JSON output. Results are not parsed, which could round their numbers.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Line<'a> {
    kind: &'a str,
    reference: &'a str,
    etag: String,
    name: &'a str,
    state: &'a str,
    scope: &'a str,
    key: &'a str,
    tries: u32,
    created_at: String,
    age_seconds: u32,
    /// For a pending call: the age of its latest try.
    #[serde(skip_serializing_if = "Option::is_none")]
    try_age_seconds: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    due_in_seconds: Option<i64>,
    /// For a pending call that will be sent again: `resumer` or `retry`.
    #[serde(skip_serializing_if = "Option::is_none")]
    resend_by: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    resend_for_seconds: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    trace_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    function: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    input: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) result: Option<&'a RawValue>,
    /// In a plan: the export's rows that were neither paid nor reversals.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) other_rows: String,
}

impl<'a> Line<'a> {
    pub(crate) fn new(entry: &'a Entry, history: &History) -> Self {
        let raw = |json: &'a Option<String>| serde_json::from_str(json.as_deref()?).ok();
        let resend_by = match history.resend(entry) {
            Some(Resend::Resumer) => Some("resumer"),
            Some(Resend::Retry) => Some("retry"),
            Some(Resend::Never) | None => None,
        };
        Self {
            kind: entry.state.kind(),
            reference: &entry.reference,
            etag: history.etag(entry),
            name: &entry.name,
            state: entry.state_name(),
            scope: &entry.scope,
            key: &entry.key,
            tries: entry.tries,
            created_at: timestamp(entry.created_at),
            age_seconds: entry.age,
            try_age_seconds: (entry.state == State::Pending).then_some(entry.try_age),
            due_in_seconds: entry.due_in,
            resend_by,
            resend_for_seconds: resend_by.and(entry.resend_for),
            trace_id: entry.trace_id.as_deref(),
            last_error: (entry.last_error.as_ref())
                .map(|it| json!({"at": timestamp(it.at), "step": it.step, "type": it.kind})),
            function: entry.function.as_deref(),
            input: raw(&entry.input),
            result: raw(&entry.result),
            other_rows: String::new(),
        }
    }

    pub(crate) fn all(history: &'a History) -> Vec<Self> {
        Vec::from_iter(history.entries.iter().map(|e| Self::new(e, history)))
    }
}

/// One line of JSON, without characters that a terminal would interpret.
pub(crate) fn json_line(value: &impl Serialize) -> String {
    let json = serde_json::to_string(value).expect("all keys are strings");
    let mut line = String::new();
    for c in json.chars() {
        match c {
            // Inside a string, these are already escaped.
            '\n' | '\r' | '\t' => line.push(' '),
            c if needs_escape(c) => {
                let escape = |unit: &u16| format!("\\u{unit:04x}");
                line.extend(c.encode_utf16(&mut [0; 2]).iter().map(escape));
            }
            c => line.push(c),
        }
    }
    line + "\n"
}
