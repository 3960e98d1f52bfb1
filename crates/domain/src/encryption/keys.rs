//! Key file parsing and key derivation. Each secret yields a separate subkey per purpose.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use std::fmt;

const SECRET_BYTES: usize = 32;
const MAX_ID_LEN: usize = 64;
/// As the first line of a key file, disables encryption of new data.
const PLAIN_DIRECTIVE: &str = "plain";

/// Identifies the key that produced stored data. Derived from the secret, not the id, so a new
/// secret under an old id is a different key.
pub(super) type KeyTag = [u8; 8];

pub(super) struct Key {
    /// Human-readable name.
    pub(super) id: String,
    pub(super) tag: KeyTag,
    /// Derives one AES key per claim and part.
    pub(super) encryption: hmac::Key,
    /// For fingerprints and digests.
    pub(super) hashing: hmac::Key,
    /// For log hashes.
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
                .expect("output length matches SHA-256");
            bytes
        };
        let key = |purpose: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, &derived(purpose));
        let mut tag = KeyTag::default();
        tag.copy_from_slice(&derived(b"mark")[..size_of::<KeyTag>()]);
        Self {
            id: id.to_owned(),
            tag,
            encryption: key(b"sealing"),
            hashing: key(b"hashing"),
            logging: key(b"logging"),
        }
    }
}

/// Returns the keys and whether the first one encrypts new data. Errors never quote the file.
pub(super) fn parse(text: &str) -> Result<(Vec<Key>, bool), String> {
    let mut keys: Vec<Key> = Vec::new();
    let mut lines = Vec::new();
    let mut enabled = true;
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if line == PLAIN_DIRECTIVE {
            if !enabled || !keys.is_empty() {
                return Err(format!(
                    "line {number}: {PLAIN_DIRECTIVE} must appear only once, before any key"
                ));
            }
            enabled = false;
            continue;
        }
        let key = parse_line(line).map_err(|problem| format!("line {number}: {problem}"))?;
        for (other, other_number) in keys.iter().zip(&lines) {
            if other.id == key.id {
                return Err(format!(
                    "line {number}: duplicate id, already used on line {other_number}"
                ));
            }
            if other.tag == key.tag {
                return Err(format!(
                    "line {number}: duplicate key, already used on line {other_number}"
                ));
            }
        }
        keys.push(key);
        lines.push(number);
    }
    if keys.is_empty() {
        return Err("no keys found".to_owned());
    }
    Ok((keys, enabled))
}

fn parse_line(line: &str) -> Result<Key, String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [id, secret] = words[..] else {
        return Err("expected an id and a key, separated by a space".to_owned());
    };
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    if id.len() > MAX_ID_LEN || !id.bytes().all(allowed) {
        return Err(format!(
            "the id (first field) must be 1 to {MAX_ID_LEN} characters from [A-Za-z0-9._-]"
        ));
    }
    let secret = STANDARD.decode(secret).ok();
    match secret.and_then(|secret| secret.try_into().ok()) {
        Some(secret) => Ok(Key::of(id, &secret)),
        None => Err(format!(
            "the key must be {SECRET_BYTES} bytes in base64; generate one with: openssl rand -base64 {SECRET_BYTES}"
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
        let (keys, enabled) = parse(&text).expect("valid key file");
        let ids: Vec<_> = keys.iter().map(|key| key.id.as_str()).collect();
        assert_eq!((ids, enabled), (vec!["2026-06", "2026-01"], true));
        let (keys, enabled) = parse(&format!("plain\na {ONE}")).expect("valid key file");
        assert_eq!((keys.len(), enabled), (1, false));
    }

    #[test]
    fn errors_name_the_line_but_no_secret() {
        for (text, expected) in [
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
            assert!(expected.iter().all(|part| error.contains(part)), "{error}");
            assert!(!error.contains(&ONE[..8]), "{error}");
        }
    }

    /// A change would make data encrypted by earlier versions unreadable.
    #[test]
    fn derived_keys_are_stable() {
        let (keys, _) = parse(&format!("a {OTHER}")).expect("valid key file");
        // Computed independently with Python's hmac.
        assert_eq!(
            keys[0].tag,
            [0xaf, 0x40, 0x6b, 0xe6, 0xda, 0xa2, 0xee, 0xc5]
        );
        let hash = hmac::sign(&keys[0].hashing, b"x");
        assert_eq!(
            hash.as_ref()[..8],
            [0x49, 0x97, 0x39, 0x80, 0x27, 0xd7, 0x1f, 0x9a]
        );
    }
}
