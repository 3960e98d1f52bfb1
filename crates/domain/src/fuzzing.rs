//! Invariants checked by the fuzz targets in `fuzz/`. A unit test also runs their corpus.

use super::duration::{Millis, Retention};
use super::encryption::{Encryptor, Part};
use super::fingerprint::canonical::{Canonical, LongNumbers};
use super::fingerprint::reference;
use super::name::{ClaimId, IdempotencyKey, Scope, Tenant};
use super::page::Position;
use super::receipt::{self, Receipt};
use super::token::ClaimToken;
use serde_json::Value;
use std::fmt::Write as _;

/// A fixed claim ID for fuzz inputs.
pub fn claim_id() -> ClaimId {
    ClaimId {
        tenant: Tenant::parse("t".to_owned()).expect("a tenant"),
        scope: Scope::parse("s".to_owned()).expect("a scope"),
        key: IdempotencyKey::parse("k".to_owned()).expect("a key"),
    }
}

/// The canonical form, if any, and whether the text has a long number.
pub(super) fn canonical(text: &[u8], long_numbers: LongNumbers) -> (Option<Vec<u8>>, bool) {
    let (canonical, has_long_number) = Canonical::parse(text, long_numbers);
    let form = canonical.map(|canonical| {
        let (len, mut form) = (canonical.len(), Vec::new());
        canonical.write(|bytes| form.extend_from_slice(bytes));
        assert_eq!(form.len() as u64, len);
        form
    });
    (form, has_long_number)
}

/// Checks that the canonical form differs from that of version 0.1.0 only for long numbers, and
/// that equivalent JSON has one canonical form.
pub fn fingerprint(data: &[u8]) {
    let released = reference::canonical(data);
    assert_eq!(canonical(data, LongNumbers::Legacy).0, released);
    let (form, false) = canonical(data, LongNumbers::Exact) else {
        return;
    };
    assert_eq!(form, released);
    if let Some(form) = form {
        let value = serde_json::from_slice(&form).expect("the canonical form is JSON");
        let reformatted = reformat(&value);
        let again = canonical(reformatted.as_bytes(), LongNumbers::Exact);
        assert_eq!(again, (Some(form), false), "{reformatted}");
    }
}

/// Serializes a value with different whitespace, escapes, number format and member order.
fn reformat(value: &Value) -> String {
    let text = |text: &str| {
        let mut written = "\"".to_owned();
        for unit in text.encode_utf16() {
            write!(written, "\\u{unit:04X}").expect("writing to a String cannot fail");
        }
        written + "\""
    };
    match value {
        Value::Null | Value::Bool(_) => format!("\t{value}\r"),
        Value::Number(number) => format!("{:e}", number.as_f64().expect("a double")),
        Value::String(string) => text(string),
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(reformat).collect();
            format!("[ {} ]", items.join("\n, "))
        }
        Value::Object(members) => {
            let member =
                |(name, value): (&String, &Value)| format!("{} :{}", text(name), reformat(value));
            let members: Vec<_> = members.iter().rev().map(member).collect();
            format!(" {{{}\n}}", members.join(" ,"))
        }
    }
}

/// Checks that arbitrary page tokens, receipts and envelopes are rejected or round-trip.
pub fn stored(data: &[u8]) {
    let id = claim_id();
    position(data);
    receipt_with(data, &id);
    let key = format!("one {}=", "A".repeat(43));
    let keyed = Encryptor::with_keys(&key).expect("a key");
    for encryptor in [&Encryptor::off(), &keyed] {
        for part in [Part::Response, Part::Checkpoint] {
            // Must not panic.
            let _ = encryptor.open(&id, part, data);
            let envelope = encryptor.seal(&id, part, data);
            let opened = encryptor.open(&id, part, &envelope);
            assert_eq!(opened.expect("envelope round-trips"), data);
        }
        if let Ok(response) = encryptor.open_response(&id, data) {
            let again = encryptor
                .seal_response(&id, &response)
                .expect("response serializes");
            let again = encryptor.open_response(&id, &again);
            assert_eq!(again.expect("envelope round-trips"), response);
        }
    }
    let mut envelope = keyed.seal(&id, Part::Response, data);
    if let Some(last) = envelope.last_mut() {
        *last ^= 1;
        let opened = keyed.open(&id, Part::Response, &envelope);
        assert!(opened.is_err(), "tampered envelope was accepted");
    }
}

fn position(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    if let Ok(position) = Position::parse(text) {
        assert_eq!(Position::parse(&position.token()), Ok(position));
    }
}

/// Parses arbitrary receipt fields under a forged but valid digest.
fn receipt_with(fields: &[u8], id: &ClaimId) {
    const LARGEST: Retention = Retention::largest(Millis::new(1000));
    let token = ClaimToken::parse("x".repeat(16)).expect("a token");
    let digest = receipt::digest(id, &token, fields);
    let forged = [&[receipt::VERSION], &digest[..], fields].concat();
    if let Ok(receipt) = Receipt::parse(&forged, id, &token, LARGEST) {
        assert!(receipt.retention.millis() <= LARGEST.millis());
        let issued = receipt.issue(id, &token);
        assert_eq!(Receipt::parse(&issued, id, &token, LARGEST), Ok(receipt));
    }
}

/// Runs the invariants on the corpus, as unit tests.
pub mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    /// Mutations per corpus file.
    const MUTATIONS: usize = 500;

    /// Checks every corpus file and random mutations of it.
    pub fn run(target: &str, check: fn(&[u8])) {
        let directory = format!("{}/../../fuzz/corpus/{target}", env!("CARGO_MANIFEST_DIR"));
        let entries = std::fs::read_dir(&directory).expect("corpus exists");
        let mut seen = 0;
        for entry in entries {
            let path = entry.expect("corpus is readable").path();
            let data = std::fs::read(path).expect("a file");
            check(&data);
            let mut random = StdRng::seed_from_u64(seen);
            for _ in 0..MUTATIONS {
                let mutated = mutated(&data, &mut random);
                let result = std::panic::catch_unwind(|| check(&mutated));
                assert!(result.is_ok(), "{target}: {}", mutated.escape_ascii());
            }
            seen += 1;
        }
        assert!(seen > 3, "{seen} files in {directory}");
    }

    fn mutated(data: &[u8], random: &mut StdRng) -> Vec<u8> {
        let mut data = data.to_vec();
        for _ in 0..random.random_range(1..5) {
            let at = random.random_range(0..=data.len());
            let end = random.random_range(at..=data.len().min(at + 8));
            match random.random_range(0..4) {
                0 => drop(data.drain(at..end)),
                1 => data.insert(at, random.random()),
                2 => {
                    let again = data[at..end].to_vec();
                    data.splice(at..at, again);
                }
                _ => data[at..end]
                    .iter_mut()
                    .for_each(|byte| *byte ^= 1 << random.random_range(0..8)),
            }
        }
        data
    }

    #[test]
    fn corpus_satisfies_invariants() {
        run("fingerprint", super::fingerprint);
        run("stored", super::stored);
    }
}
