//! The keys to seal with. An operator makes one secret for each; what it is used for has keys of its own, derived from it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use std::fmt;

const SECRET_BYTES: usize = 32;
const LONGEST_ID: usize = 64;
/// The line that stands first where nothing is to be sealed.
const NONE_SEALS: &str = "plain";

/// Tells stored bytes by the key that they were made with. It comes from the secret and not from the id, so that a secret that
/// was exchanged under its old id is another key.
pub(super) type Mark = [u8; 8];

pub(super) struct Key {
    /// For people.
    pub(super) id: String,
    pub(super) mark: Mark,
    /// Makes the keys that seal: one for each claim and part.
    pub(super) sealing: hmac::Key,
    /// For fingerprints and digests.
    pub(super) hashing: hmac::Key,
    /// For what stands for names in the log.
    pub(super) logging: hmac::Key,
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.id)
    }
}

impl Key {
    fn of(id: &str, secret: &[u8; SECRET_BYTES]) -> Self {
        let secret = Salt::new(HKDF_SHA256, b"claimlock-sealing-1").extract(secret);
        let derived = |purpose: &[u8]| {
            let mut bytes = [0; 32];
            secret
                .expand(&[purpose], HKDF_SHA256)
                .and_then(|derived| derived.fill(&mut bytes))
                .expect("it is as long as the hash");
            bytes
        };
        let key = |purpose: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, &derived(purpose));
        let mut mark = Mark::default();
        mark.copy_from_slice(&derived(b"mark")[..size_of::<Mark>()]);
        Self {
            id: id.to_owned(),
            mark,
            sealing: key(b"sealing"),
            hashing: key(b"hashing"),
            logging: key(b"logging"),
        }
    }
}

/// The keys of a file, and whether the first of them seals. What is wrong is said without any of the text.
pub(super) fn parse(text: &str) -> Result<(Vec<Key>, bool), String> {
    let mut keys: Vec<Key> = Vec::new();
    let mut lines = Vec::new();
    let mut seals = true;
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if line == NONE_SEALS {
            if !seals || !keys.is_empty() {
                return Err(format!(
                    "line {number}: {NONE_SEALS} can only stand first, and once"
                ));
            }
            seals = false;
            continue;
        }
        let key = parse_line(line).map_err(|problem| format!("line {number}: {problem}"))?;
        for (other, other_number) in keys.iter().zip(&lines) {
            if other.id == key.id {
                return Err(format!("line {number} has the id of line {other_number}"));
            }
            if other.mark == key.mark {
                return Err(format!("line {number} has the key of line {other_number}"));
            }
        }
        keys.push(key);
        lines.push(number);
    }
    if keys.is_empty() {
        return Err("there is no key in it".to_owned());
    }
    Ok((keys, seals))
}

fn parse_line(line: &str) -> Result<Key, String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [id, secret] = words[..] else {
        return Err("write an id, a space and the key".to_owned());
    };
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    if id.len() > LONGEST_ID || !id.bytes().all(allowed) {
        return Err(format!(
            "the id, which comes first, must be 1 to {LONGEST_ID} of [A-Za-z0-9._-]"
        ));
    }
    let secret = STANDARD.decode(secret).ok();
    match secret.and_then(|secret| secret.try_into().ok()) {
        Some(secret) => Ok(Key::of(id, &secret)),
        None => Err(format!(
            "the key must be {SECRET_BYTES} bytes in base64, as openssl rand -base64 {SECRET_BYTES} makes them"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = "q83vASNFZ4mrze8BI0VniavN7wEjRWeJq83vASNFZ4k=";
    const OTHER: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    #[test]
    fn a_file_has_a_key_a_line_and_comments() {
        let text = format!("# made in June\n\n 2026-06\t{ONE} \r\n2026-01 {OTHER}\n");
        let (keys, seals) = parse(&text).expect("it is one");
        let ids: Vec<_> = keys.iter().map(|key| key.id.as_str()).collect();
        assert_eq!((ids, seals), (vec!["2026-06", "2026-01"], true));
        let (keys, seals) = parse(&format!("plain\na {ONE}")).expect("it is one");
        assert_eq!((keys.len(), seals), (1, false));
    }

    #[test]
    fn what_is_wrong_with_a_file_is_said_by_its_line_and_without_its_text() {
        for (text, said) in [
            (String::new(), &["key"][..]),
            ("# a\nplain\n".to_owned(), &["key"]),
            (ONE.to_owned(), &["line 1"]),
            (format!("\na {ONE} b"), &["line 2"]),
            (format!("{ONE} a"), &["line 1", "id"]),
            (format!("a {}", &ONE[..42]), &["line 1", "32"]),
            (format!("a {ONE}{OTHER}"), &["line 1", "32"]),
            (format!("a {ONE}\na {OTHER}"), &["line 2", "id", "line 1"]),
            (format!("a {ONE}\n#\nb {ONE}"), &["line 3", "key", "line 1"]),
            (format!("a {ONE}\nplain"), &["line 2", "plain"]),
            (format!("plain\nplain\na {ONE}"), &["line 2", "plain"]),
        ] {
            let error = parse(&text).expect_err(&text);
            assert!(said.iter().all(|part| error.contains(part)), "{error}");
            assert!(!error.contains(&ONE[..8]), "{error}");
        }
    }

    /// Or all that was sealed by an earlier version is lost.
    #[test]
    fn what_is_derived_from_a_secret_never_changes() {
        let (keys, _) = parse(&format!("a {OTHER}")).expect("it is one");
        // Computed apart from this code, with Python's hmac.
        assert_eq!(
            keys[0].mark,
            [0xaf, 0x40, 0x6b, 0xe6, 0xda, 0xa2, 0xee, 0xc5]
        );
        let hash = hmac::sign(&keys[0].hashing, b"x");
        assert_eq!(
            hash.as_ref()[..8],
            [0x49, 0x97, 0x39, 0x80, 0x27, 0xd7, 0x1f, 0x9a]
        );
    }
}
