//! Valid and invalid values of every request field.

use crate::support::claims::{HOUR, MAX_RETENTION, MINUTE, SECOND};
use crate::support::reflection::Value;
use crate::support::requests::token;
use claimlock_client::proto::{Header, LockMode};
use prost::Message as _;
use std::time::Duration;

const NANOSECOND: Duration = Duration::from_nanos(1);
const MILLISECOND: Duration = Duration::from_millis(1);
const DAY: Duration = Duration::from_secs(24 * 3600);
const KIB: usize = 1024;
const MIN: i64 = i32::MIN as i64;
const MAX: i64 = i32::MAX as i64;

#[derive(Clone)]
pub struct Example {
    pub value: Value,
    /// The reason of the expected error, if any.
    pub error: Option<&'static str>,
    /// Another field to set.
    pub with: Option<(&'static str, Value)>,
    /// The field that the error names, if it is not this one.
    pub reported_as: Option<&'static str>,
}

type Examples = Vec<Example>;

/// Panics for a field that has no rule yet. A rule with `_` applies to every message with that field.
#[rustfmt::skip]
pub fn cases(message: &str, field: &str, receipt: &[u8]) -> Examples {
    match (message.trim_end_matches("Request"), field) {
        (_, "tenant") => tenants(),
        (_, "key" | "resource") => [printable(), bad([""])].concat(),
        (_, "scope" | "key_prefix" | "resource_prefix") => [printable(), good([""])].concat(),
        ("Claim" | "AcquireLock", "claim_token" | "lock_token") => [tokens(), good([""])].concat(),
        (_, "claim_token" | "lock_token") => [tokens(), bad([""])].concat(),
        // On the sample's resource, the new token already holds the lock.
        (_, "from_lock_token") => with("resource", "free", [tokens(), bad([""])].concat()),
        (_, "operation" | "holder") => [text(255), good([""])].concat(),
        ("Abandon", "reason") => [text(KIB), good([""])].concat(),
        (_, "reason") => [text(KIB), bad(["", "   ", "\n\t", "\u{a0}\u{2003}"])].concat(),

        (_, "fingerprint") => [bad([vec![], vec![0; 65]]), good([vec![0], vec![0; 64]])].concat(),
        // Any bytes, up to the size limit of a message. Invalid JSON is hashed as it is.
        ("Claim", "body" | "json_body") => good([vec![], vec![0xff, b'{']]),
        ("Claim" | "RenewClaim", "lease") => durations(MILLISECOND, HOUR),
        ("Claim" | "WatchLock", "wait") => durations(Duration::ZERO, MINUTE),
        (_, "retention") => durations(SECOND, MAX_RETENTION),
        (_, "response_retention") => durations(NANOSECOND, MAX_RETENTION),
        (_, "on_lease_over" | "effect" | "mode") => enumeration(2),
        (_, "checkpoint") => bytes(64 * KIB),
        (_, "checkpoint_sequence") => [bad([-1, i64::MIN, 1 << 53, i64::MAX]), good([0, 1, (1 << 53) - 1])].concat(),
        (_, "receipt") => receipts(receipt),

        // Only the fields of these messages have rules.
        (_, "response" | "complete") => vec![],
        ("StoredResponse", "status") => [bad([-1, 1000, MIN, MAX]), good([0, 100, 999])].concat(),
        ("StoredResponse", "headers") => headers(),
        ("StoredResponse", "body") => bytes(KIB * KIB),
        // Covered by `headers`.
        ("Header", "name" | "value") => vec![],

        ("AcquireLock" | "RenewLock" | "TransferLock", "lease") => durations(MILLISECOND, DAY),
        ("AcquireLock", "wait") => durations(Duration::ZERO, HOUR),
        (_, "hold_at_least") => durations(Duration::ZERO, DAY),
        (_, "lock_delay" | "default_lock_delay") => durations(Duration::ZERO, MINUTE),
        (_, "max_holders") => max_holders(),

        (_, "all_tenants") => [good([1]), reported_as("tenant", with("tenant", "acme", bad([1])))].concat(),
        (_, "page_size") => [bad([-1, 1001, MIN, MAX]), good([0, 1, 1000])].concat(),
        (_, "page_token") => bad(["x", "%%%", "AAAA", "zzzzzzzzzzzzzzzz", "é", "a\0b", "==", &"A".repeat(100_000)]),
        (_, "state") => enumeration(5),
        ("ResolveClaim" | "EndClaim", "fencing_token") => [bad([0, -1, i64::MIN]), good([1, i64::MAX])].concat(),
        ("ForceReleaseLock", "fencing_token") | (_, "known_fencing_token") => [bad([-1, i64::MIN]), good([0, 1, i64::MAX])].concat(),
        (_, "id") => [bad(["", "3f9a1c07be4", "3f9a1c07be42a", "3f9a1c07be4x"]), good(["3F9a1c07be42"])].concat(),
        (_, "etag") => bad(["", "a\0"]),
        (_, "extend") => bad([raw(-1, 0), raw(0, 0), raw(31 * 86_400, 0)]),
        (_, "forget" | "erase_response") => good([""]),
        (_, "keep_checkpoint" | "with_checkpoint" | "scan" | "has_default_lock_delay" | "monitor_wait" | "roll_back") => good([1]),
        _ => panic!("add valid and invalid values for {message}.{field} to {}", file!()),
    }
}

fn examples<V: Into<Value>>(values: Vec<V>, error: Option<&'static str>) -> Examples {
    let example = |value: V| Example {
        value: value.into(),
        error,
        with: None,
        reported_as: None,
    };
    values.into_iter().map(example).collect()
}

fn good(values: impl IntoIterator<Item: Into<Value>>) -> Examples {
    examples(values.into_iter().collect(), None)
}

fn bad(values: impl IntoIterator<Item: Into<Value>>) -> Examples {
    examples(values.into_iter().collect(), Some("INVALID_FIELD"))
}

fn too_large(value: impl Into<Value>) -> Examples {
    examples(vec![value], Some("TOO_LARGE"))
}

fn with(field: &'static str, value: impl Into<Value>, mut examples: Examples) -> Examples {
    let other = Some((field, value.into()));
    examples.iter_mut().for_each(|one| one.with = other.clone());
    examples
}

fn reported_as(field: &'static str, mut examples: Examples) -> Examples {
    examples[0].reported_as = Some(field);
    examples
}

fn tenants() -> Examples {
    [
        bad(["two words", "a/b", "a:b", "{a}", "a%b", "a,b", "*"]),
        bad(["a\nb", "a\0b", "a\u{7f}", "mün", &"t".repeat(65)]),
        good(["", "a", "0", ".", "-", "_", "AZaz09._-", &"t".repeat(64)]),
    ]
    .concat()
}

fn printable() -> Examples {
    let all: String = (' '..='~').collect();
    [
        bad(["é", "€uro", "😀", "a\u{80}b", "soft\u{ad}hyphen"]),
        bad(["a\tb", "a\nb", "a\rb", "a\0b", "\u{1f}", "a\u{7f}"]),
        bad(["n".repeat(256), "n".repeat(100_000)]),
        good([" ", "~", &all, &"n".repeat(255)]),
    ]
    .concat()
}

fn tokens() -> Examples {
    let forbidden = "! ./+=\n\0é~{\u{7f}".chars();
    [
        bad(forbidden.map(|one| format!("0123456789abcdef{one}"))),
        bad(["t".repeat(15), "t".repeat(65)]),
        good(["AZaz09_-AZaz09_-", &"-".repeat(16), &"t".repeat(64)]),
    ]
    .concat()
}

/// Any UTF-8, with a limit in bytes.
fn text(limit: usize) -> Examples {
    [
        bad(["n".repeat(limit + 1), "é".repeat(limit / 2 + 1)]),
        good(["n".repeat(limit), "é".repeat(limit / 2)]),
        good(["😀\u{200f}\n\0\u{7f}"]),
    ]
    .concat()
}

fn bytes(limit: usize) -> Examples {
    [
        too_large(vec![0; limit + 1]),
        good([vec![0xff; limit], vec![]]),
    ]
    .concat()
}

fn enumeration(last: i64) -> Examples {
    [bad([-1, last + 1, MIN, MAX]), good(0..=last)].concat()
}

fn raw(seconds: i64, nanos: i32) -> prost_types::Duration {
    prost_types::Duration { seconds, nanos }
}

fn durations(min: Duration, max: Duration) -> Examples {
    let proto = |duration| prost_types::Duration::try_from(duration).unwrap();
    let too_short = min
        .checked_sub(NANOSECOND)
        .map(|less| [less, Duration::ZERO]);
    [
        bad([raw(-1, 0), raw(0, -1), raw(-1, 1), raw(1, -1)]),
        bad([raw(0, 1_000_000_000), raw(1, i32::MAX), raw(1, i32::MIN)]),
        bad([raw(i64::MAX, 999_999_999), raw(i64::MIN, 0)]),
        bad([proto(max + NANOSECOND)]),
        bad(too_short.into_iter().flatten().map(proto)),
        good([proto(min), proto(max)]),
    ]
    .concat()
}

/// Names and values together are limited to 32 KiB.
fn headers() -> Examples {
    let of_sizes = |sizes: &[(usize, usize)]| {
        let header = |&(name, value): &(usize, usize)| {
            let (name, value) = ("n".repeat(name), vec![b'v'; value].into());
            Value::Bytes(Header { name, value }.encode_to_vec())
        };
        Value::Repeated(sizes.iter().map(header).collect())
    };
    [
        reported_as(
            "headers[1].name",
            bad([of_sizes(&[(1, 1), (0, 1), (0, 1)])]),
        ),
        too_large(of_sizes(&[(1, 16 * KIB - 1), (1, 16 * KIB)])),
        too_large(of_sizes(&[(32 * KIB + 1, 0)])),
        good([of_sizes(&[(1, 16 * KIB - 1), (16 * KIB, 0)])]),
        good([of_sizes(&vec![(1, 0); 32 * KIB])]),
    ]
    .concat()
}

/// A receipt is valid only for its own tenant, scope, key and token.
fn receipts(valid: &[u8]) -> Examples {
    let (last, start) = valid.split_last().unwrap();
    let foreign = |field| with(field, token("other"), bad([valid.to_vec()]));
    [
        bad([vec![1], vec![1; 100_000], start.to_vec()]),
        bad([[start, &[last ^ 1]].concat(), [valid, &[0]].concat()]),
        ["tenant", "scope", "key", "claim_token"]
            .map(foreign)
            .concat(),
        good([valid.to_vec()]),
    ]
    .concat()
}

fn max_holders() -> Examples {
    let out_of_range = bad([-1, 10_001, MIN, MAX]);
    [
        out_of_range.clone(),
        good([0]),
        bad([1]),
        with("mode", LockMode::Exclusive as i64, bad([1])),
        with("mode", LockMode::Shared as i64, out_of_range),
        with("mode", LockMode::Shared as i64, good([0, 1, 10_000])),
    ]
    .concat()
}
