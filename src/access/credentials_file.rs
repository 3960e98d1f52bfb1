//! Parses the credentials file, which has one TOML table per credential.

mod certificate;
mod jwt;

use super::credentials::{Credential, Proof};
use super::token::Digest;
use claimlock_common::text_file;
use claimlock_domain::permit::{Permit, Role, TenantPattern};
use serde::Deserialize;
use std::collections::HashSet;
use std::fmt;
use std::hash::Hash;
use std::time::SystemTime;
use toml::Spanned;

/// An error in the credentials file, with its line number. It avoids quoting values, because a
/// token could have been pasted anywhere.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct ParseError {
    line: usize,
    problem: String,
}

impl ParseError {
    /// The message without the line number.
    pub fn problem(&self) -> &str {
        &self.problem
    }
}

/// A new `[[credential]]` entry. `Display` formats it as TOML.
#[derive(Debug)]
pub struct CredentialEntry<'a> {
    /// The credential's name.
    pub name: &'a str,
    /// The token's digest.
    pub digest: Digest,
    /// Tenant names, or prefixes followed by `*`.
    pub tenants: &'a [String],
    /// [`Role`] names.
    pub roles: &'a [String],
    /// The expiry time.
    pub expires: Option<toml::value::Datetime>,
}

impl fmt::Display for CredentialEntry<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |words: &[String]| toml::Value::from(words.to_vec());
        writeln!(f, "[[credential]]")?;
        writeln!(f, "name = {}", toml::Value::from(self.name))?;
        writeln!(f, "sha256 = \"{}\"", self.digest)?;
        writeln!(f, "tenants = {}", list(self.tenants))?;
        writeln!(f, "roles = {}", list(self.roles))?;
        match self.expires {
            Some(expires) => writeln!(f, "expires = {expires}"),
            None => Ok(()),
        }
    }
}

/// Validates the contents of a credentials file.
///
/// # Errors
///
/// Returns the first error found.
pub(crate) fn check(text: &str) -> Result<(), ParseError> {
    read(text.as_bytes()).map(|_| ())
}

/// An error at a byte offset in the file.
struct SpannedError {
    at: usize,
    message: String,
}

impl SpannedError {
    fn with<T>(part: &Spanned<T>, message: impl Into<String>) -> Self {
        Self {
            at: part.span().start,
            message: message.into(),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    credential: Vec<TokenEntry>,
    #[serde(default)]
    jwt: Vec<jwt::Entry>,
    #[serde(default)]
    certificate: Vec<certificate::Entry>,
}

/// `[[credential]]`: a bearer token.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct TokenEntry {
    name: Spanned<String>,
    sha256: Spanned<String>,
    tenants: Spanned<Vec<Spanned<String>>>,
    roles: Spanned<Vec<Spanned<String>>>,
    expires: Option<Spanned<toml::value::Datetime>>,
}

impl TokenEntry {
    fn read(self) -> Result<Credential, SpannedError> {
        let digest = Digest::parse(self.sha256.get_ref()).ok_or_else(|| {
            let message = "sha256 must be the 64 hexadecimal digits printed by claimlock credential new, not the token itself";
            SpannedError::with(&self.sha256, message)
        })?;
        Ok(Credential {
            proof: Proof::Token(digest),
            permit: permit(&self.name, &self.tenants, &self.roles)?,
            expires: self.expires.as_ref().map(parse_expiry).transpose()?,
        })
    }
}

/// Parses all credentials in a file.
pub(super) fn read(text: &[u8]) -> Result<Vec<Credential>, ParseError> {
    let text = text_file::decode(text).map_err(|error| ParseError {
        line: error.line,
        problem: error.problem.to_owned(),
    })?;
    parse(&text).map_err(|problem| ParseError {
        line: line_at(text.as_bytes(), problem.at),
        problem: problem.message,
    })
}

fn line_at(text: &[u8], at: usize) -> usize {
    1 + text.iter().take(at).filter(|byte| **byte == b'\n').count()
}

fn parse(text: &str) -> Result<Vec<Credential>, SpannedError> {
    // A full disk can leave an empty file, which must not lock everyone out.
    if text.trim().is_empty() {
        return Err(SpannedError {
            at: 0,
            message: "the file is empty; to deny all access, add a # comment line".to_owned(),
        });
    }
    let file: File = toml::from_str(text).map_err(|error| SpannedError {
        at: error.span().map_or(0, |span| span.start),
        message: redact(error.message()),
    })?;
    let mut names = HashSet::new();
    let mut digests = HashSet::new();
    let mut credentials = Vec::new();
    for raw in file.credential {
        ensure_unique(&mut names, &raw.name, "name")?;
        let at = raw.sha256.span();
        let credential = raw.read()?;
        if let Proof::Token(digest) = credential.proof {
            ensure_unique(&mut digests, &Spanned::new(at, digest), "sha256")?;
        }
        credentials.push(credential);
    }
    for raw in file.jwt {
        ensure_unique(&mut names, &raw.name, "name")?;
        credentials.push(raw.read()?);
    }
    for raw in file.certificate {
        ensure_unique(&mut names, &raw.name, "name")?;
        credentials.push(raw.read()?);
    }
    Ok(credentials)
}

/// Rejects a value that another table already uses.
fn ensure_unique<T: Clone + Eq + Hash>(
    seen: &mut HashSet<T>,
    part: &Spanned<T>,
    message: &str,
) -> Result<(), SpannedError> {
    match seen.insert(part.get_ref().clone()) {
        true => Ok(()),
        false => Err(SpannedError::with(
            part,
            format!("duplicate credential {message}"),
        )),
    }
}

/// Whether `text` is a valid credential name. Names are logged, so a token must never qualify.
pub(super) fn is_name(text: &str) -> bool {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    (1..=MAX_WORD_LEN).contains(&text.len()) && text.bytes().all(allowed)
}

/// Parses the fields common to all kinds of credential.
fn permit(
    name: &Spanned<String>,
    tenants: &Spanned<Vec<Spanned<String>>>,
    roles: &Spanned<Vec<Spanned<String>>>,
) -> Result<Permit, SpannedError> {
    if !is_name(name.get_ref()) {
        let message = format!("name must be 1 to {MAX_WORD_LEN} characters from [A-Za-z0-9._-]");
        return Err(SpannedError::with(name, message));
    }
    Ok(Permit::new(
        name.get_ref().clone(),
        parse_list(tenants, "tenants must not be empty", |tenant| {
            TenantPattern::parse(tenant).map_err(|refused| {
                format!(
                    "{}, optionally followed by * to match a prefix",
                    refused.why
                )
            })
        })?,
        parse_list(roles, "roles must not be empty", |role| {
            let known = || Role::ALL.map(Role::word).join(", ");
            Role::parse(role).ok_or_else(|| format!("unknown role; expected one of: {}", known()))
        })?,
    ))
}

/// Parses each item of a list that must not be empty.
fn parse_list<T>(
    list: &Spanned<Vec<Spanned<String>>>,
    if_empty: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, SpannedError> {
    if list.get_ref().is_empty() {
        return Err(SpannedError::with(list, if_empty));
    }
    let parts = list.get_ref().iter();
    parts
        .map(|part| parse(part.get_ref()).map_err(|message| SpannedError::with(part, message)))
        .collect()
}

/// A date without a time means midnight UTC.
fn parse_expiry(raw: &Spanned<toml::value::Datetime>) -> Result<SystemTime, SpannedError> {
    let text = match raw.get_ref() {
        toml::value::Datetime { time: None, .. } => format!("{}T00:00:00Z", raw.get_ref()),
        datetime => datetime.to_string(),
    };
    humantime::parse_rfc3339(&text).map_err(|_| {
        let message =
            "expires must be a date, like 2030-01-31, or a time in UTC, like 2030-01-31T12:00:00Z";
        SpannedError::with(raw, message)
    })
}

/// Shorter than any secret, and at least as long as any word in the TOML parser's own messages.
const MAX_WORD_LEN: usize = 32;

/// Redacts long words, because the parser quotes unexpected input.
fn redact(message: &str) -> String {
    let is_word = |char: char| char.is_ascii_alphanumeric() || matches!(char, '_' | '-' | '.');
    let mut text = String::new();
    let mut rest = message;
    while !rest.is_empty() {
        let word = rest.find(|char| !is_word(char)).unwrap_or(rest.len());
        text.push_str(if word > MAX_WORD_LEN {
            "***"
        } else {
            &rest[..word]
        });
        let next = rest[word..]
            .find(is_word)
            .map_or(rest.len(), |gap| word + gap);
        text.push_str(&rest[word..next]);
        rest = &rest[next..];
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGEST: &str = "c1176ed96558e41d0d529ca15efb41beeadcca9e9217f0d4d4b61c6f687b4294";
    const TOKEN: &str = "clk_3q2-7wAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

    fn table(lines: &str) -> String {
        format!("# Reviewed by two.\n\n[[credential]]\n{lines}")
    }

    #[test]
    fn generated_table_round_trips() {
        let new = CredentialEntry {
            name: "billing-2027",
            digest: Digest::of(b"a token"),
            tenants: &["billing".to_owned(), "team-*".to_owned()],
            roles: &["claim".to_owned(), "read".to_owned()],
            expires: Some("2028-01-01".parse().expect("a date")),
        };
        let read = read(new.to_string().as_bytes()).expect("a good file");
        let [credential] = read.as_slice() else {
            panic!("{read:?}");
        };
        assert_eq!(credential.proof, Proof::Token(Digest::of(b"a token")));
        let pattern = |text: &str| TenantPattern::parse(text).expect("a pattern");
        let permit = Permit::new(
            "billing-2027".to_owned(),
            vec![pattern("billing"), pattern("team-*")],
            vec![Role::Claim, Role::Read],
        );
        assert_eq!(credential.permit, permit);
        let new_year = humantime::parse_rfc3339("2028-01-01T00:00:00Z").expect("a time");
        assert_eq!(credential.expires, Some(new_year));
    }

    #[test]
    fn errors_name_the_line_but_no_secret() {
        let good =
            format!("name = 'a'\nsha256 = '{DIGEST}'\ntenants = ['shop']\nroles = ['claim']\n");
        read(table(&good).as_bytes()).expect("a good file");
        let with = |from: &str, to: &str| table(&good.replace(from, to));
        let twice = |other: &str| format!("{}\n{}", table(&good), table(other));
        let renamed = good.replace("'a'", "'b'");
        for (text, line, expected) in [
            (with("'a'", "''"), 4, "32"),
            (with("'a'", "'a b'"), 4, "name"),
            (with("'a'", &format!("'{TOKEN}'")), 4, "name"),
            (with(DIGEST, TOKEN), 5, "sha256"),
            (with(DIGEST, &DIGEST[1..]), 5, "64"),
            (with("'shop'", "'shop', 'b/c'"), 6, "tenant"),
            (with("'shop'", "'*-shop'"), 6, "*"),
            (with("'shop'", ""), 6, "tenant"),
            (
                with("['shop']", &format!("'{TOKEN}'")),
                6,
                "expected a sequence",
            ),
            (
                with("'claim'", "'clam'"),
                7,
                "claim, lock, read, resolve, admin",
            ),
            (with("'claim'", ""), 7, "role"),
            (with("roles", "role"), 7, "unknown field `role`"),
            (with("roles", TOKEN), 7, "unknown field"),
            (with("name = 'a'", "# no name"), 3, "missing field `name`"),
            (with("'a'", &format!("'{TOKEN}")), 4, ""),
            (table(&format!("{good}expires = 'soon'")), 8, ""),
            (table(&format!("{good}expires = 12:00:00")), 8, "expires"),
            (
                table(&format!("{good}expires = 2030-01-01T00:00:00+02:00")),
                8,
                "UTC",
            ),
            (twice(&good), 12, "name"),
            (twice(&renamed), 13, "sha256"),
            (
                twice(&renamed.replace(DIGEST, &DIGEST.to_uppercase())),
                13,
                "sha256",
            ),
            (TOKEN.to_owned(), 1, ""),
            (" \n".to_owned(), 1, "empty"),
        ] {
            let error = read(text.as_bytes()).expect_err(&text);
            assert_eq!(error.line, line, "{error}: {text}");
            assert!(error.problem.contains(expected), "{error}: {text}");
            let shown = format!("{error} {error:?}");
            for secret in [DIGEST, TOKEN] {
                assert!(!shown.contains(&secret[4..24]), "{shown}");
            }
        }
    }

    #[test]
    fn file_can_deny_all_callers() {
        assert_eq!(read(b"# Nobody for now.\n").map(|all| all.len()), Ok(0));
    }
}
