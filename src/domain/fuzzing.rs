//! What holds of names, fingerprints and stored bytes whatever they are made of, for the fuzzers in `fuzz/`. Their corpus is also
//! run through it by a test.

use super::duration::{Millis, Retention};
use super::encryption::{Encryptor, Part};
use super::fingerprint::{canonical, has_inexact_integer};
use super::name::{ClaimId, IdempotencyKey, Scope, Tenant};
use super::page::Position;
use super::receipt::{self, Receipt};
use super::token::ClaimToken;
use serde_json::Value;
use std::fmt::Write as _;

/// A claim that bytes can be held against.
pub fn claim_id() -> ClaimId {
    ClaimId {
        tenant: Tenant::parse("t".to_owned()).expect("a tenant"),
        scope: Scope::parse("s".to_owned()).expect("a scope"),
        key: IdempotencyKey::parse("k".to_owned()).expect("a key"),
    }
}

/// The same JSON has one canonical form however it was written, and that form is its own.
pub fn fingerprint(data: &[u8]) {
    let Some(form) = canonical(data) else {
        return;
    };
    let text = std::str::from_utf8(&form).expect("the canonical form is text");
    let value: Value = serde_json::from_str(text).expect("the canonical form is JSON");
    let otherwise = written_otherwise(&value);
    assert_eq!(
        canonical(otherwise.as_bytes()).as_deref(),
        Some(&form[..]),
        "{otherwise} is {text}"
    );
    // A float of sixteen digits or more without a fraction is written as an integer, which as such is not I-JSON.
    if !has_inexact_integer(text) {
        assert_eq!(canonical(&form).as_deref(), Some(&form[..]), "{text}");
    }
}

/// The same value with other white space, escapes and numbers, its members in the reverse order.
fn written_otherwise(value: &Value) -> String {
    let text = |text: &str| {
        let mut written = "\"".to_owned();
        for unit in text.encode_utf16() {
            write!(written, "\\u{unit:04X}").expect("a string takes everything");
        }
        written + "\""
    };
    match value {
        Value::Null | Value::Bool(_) => format!("\t{value}\r"),
        Value::Number(number) => format!("{:e}", number.as_f64().expect("a double")),
        Value::String(string) => text(string),
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(written_otherwise).collect();
            format!("[ {} ]", items.join("\n, "))
        }
        Value::Object(members) => {
            let member = |(name, value): (&String, &Value)| {
                format!("{} :{}", text(name), written_otherwise(value))
            };
            let members: Vec<_> = members.iter().rev().map(member).collect();
            format!(" {{{}\n}}", members.join(" ,"))
        }
    }
}

/// What was stored or handed out by a service, and comes back as anything at all, is refused, or means one thing only.
pub fn stored(data: &[u8]) {
    let id = claim_id();
    position(data);
    receipt_with(data, &id);
    let key = format!("one {}=", "A".repeat(43));
    let sealed = Encryptor::with_keys(&key).expect("a key");
    for sealer in [&Encryptor::off(), &sealed] {
        for part in [Part::Response, Part::Checkpoint] {
            // Whatever it is, it opens or it does not.
            let _ = sealer.open(&id, part, data);
            let envelope = sealer.seal(&id, part, data);
            let opened = sealer.open(&id, part, &envelope);
            assert_eq!(opened.expect("it is ours"), data);
        }
        if let Ok(response) = sealer.open_response(&id, data) {
            let again = sealer.seal_response(&id, &response).expect("it was stored");
            let again = sealer.open_response(&id, &again);
            assert_eq!(again.expect("it is ours"), response);
        }
    }
    let mut envelope = sealed.seal(&id, Part::Response, data);
    if let Some(last) = envelope.last_mut() {
        *last ^= 1;
        let opened = sealed.open(&id, Part::Response, &envelope);
        assert!(opened.is_err(), "it was touched");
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

/// With the digest that no caller has a reason to make.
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

#[cfg(test)]
pub(crate) mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    /// How often each file is changed in some places.
    const CHANGES: usize = 500;

    /// Runs a fuzzer's corpus through what it asserts, and each file with bytes changed, left out and repeated.
    pub(crate) fn run(target: &str, holds: fn(&[u8])) {
        let folder = format!("{}/fuzz/corpus/{target}", env!("CARGO_MANIFEST_DIR"));
        let entries = std::fs::read_dir(&folder).expect("there is a corpus");
        let mut seen = 0;
        for entry in entries {
            let path = entry.expect("the folder can be read").path();
            let data = std::fs::read(path).expect("a file");
            holds(&data);
            let mut random = StdRng::seed_from_u64(seen);
            for _ in 0..CHANGES {
                let changed = changed(&data, &mut random);
                let result = std::panic::catch_unwind(|| holds(&changed));
                assert!(result.is_ok(), "{target}: {}", changed.escape_ascii());
            }
            seen += 1;
        }
        assert!(seen > 3, "{seen} files in {folder}");
    }

    fn changed(data: &[u8], random: &mut StdRng) -> Vec<u8> {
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
    fn what_the_fuzzers_assert_holds_of_their_corpus() {
        run("fingerprint", super::fingerprint);
        run("stored", super::stored);
    }
}
