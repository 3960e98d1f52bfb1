//! The file of credentials, which people write and review: a table each.

mod certificate;
mod jwt;

use super::credentials::{Credential, Proof};
use super::token::Digest;
use crate::domain::permit::{Permit, Role, TenantPattern};
use serde::Deserialize;
use std::collections::HashSet;
use std::fmt;
use std::hash::Hash;
use std::time::SystemTime;
use toml::Spanned;

/// What is wrong with a file, and where. It repeats nothing of the file: a token may stand in any place.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct Wrong {
    line: usize,
    problem: String,
}

impl Wrong {
    /// What is wrong, without where.
    pub fn problem(&self) -> &str {
        &self.problem
    }
}

/// A new `[[credential]]` as it is to stand in the file.
#[derive(Debug)]
pub struct Table<'a> {
    /// What it is called.
    pub name: &'a str,
    /// That of its token.
    pub digest: Digest,
    /// Names, or prefixes with `*` behind them.
    pub tenants: &'a [String],
    /// Words of [`Role`].
    pub roles: &'a [String],
    /// From when on it is good no longer.
    pub expires: Option<toml::value::Datetime>,
}

impl fmt::Display for Table<'_> {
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

/// Whether a service would take this file.
///
/// # Errors
///
/// Says what is wrong with it.
pub fn check(text: &str) -> Result<(), Wrong> {
    read(text.as_bytes()).map(|_| ())
}

/// What is wrong at a byte of the file.
struct Problem {
    at: usize,
    what: String,
}

impl Problem {
    fn with<T>(part: &Spanned<T>, what: impl Into<String>) -> Self {
        Self {
            at: part.span().start,
            what: what.into(),
        }
    }
}

/// The tables that there are.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    credential: Vec<GivenToken>,
    #[serde(default)]
    jwt: Vec<jwt::Given>,
    #[serde(default)]
    certificate: Vec<certificate::Given>,
}

/// `[[credential]]`: a bearer token.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct GivenToken {
    name: Spanned<String>,
    sha256: Spanned<String>,
    tenants: Spanned<Vec<Spanned<String>>>,
    roles: Spanned<Vec<Spanned<String>>>,
    expires: Option<Spanned<toml::value::Datetime>>,
}

impl GivenToken {
    fn read(self) -> Result<Credential, Problem> {
        let digest = Digest::parse(self.sha256.get_ref()).ok_or_else(|| {
            let what = "sha256 must be the 64 hexadecimal digits that claimlock credential new prints, and never the token";
            Problem::with(&self.sha256, what)
        })?;
        Ok(Credential {
            proof: Proof::Token(digest),
            permit: permit(&self.name, &self.tenants, &self.roles)?,
            expires: self.expires.as_ref().map(moment).transpose()?,
        })
    }
}

/// Reads all credentials of a file.
pub(super) fn read(text: &[u8]) -> Result<Vec<Credential>, Wrong> {
    let text = std::str::from_utf8(text).map_err(|error| Wrong {
        line: line_at(text, error.valid_up_to()),
        problem: "is not UTF-8".to_owned(),
    })?;
    parse(text).map_err(|problem| Wrong {
        line: line_at(text.as_bytes(), problem.at),
        problem: problem.what,
    })
}

fn line_at(text: &[u8], at: usize) -> usize {
    1 + text.iter().take(at).filter(|byte| **byte == b'\n').count()
}

fn parse(text: &str) -> Result<Vec<Credential>, Problem> {
    // Such as a full disk leaves behind. Nobody is to be locked out by that.
    if text.trim().is_empty() {
        return Err(Problem {
            at: 0,
            what: "the file is empty; where nobody is to get in, say so in a # comment".to_owned(),
        });
    }
    let file: File = toml::from_str(text).map_err(|error| Problem {
        at: error.span().map_or(0, |span| span.start),
        what: without_secrets(error.message()),
    })?;
    let mut names = HashSet::new();
    let mut digests = HashSet::new();
    let mut credentials = Vec::new();
    for given in file.credential {
        is_new(&mut names, &given.name, "name")?;
        let at = given.sha256.span();
        let credential = given.read()?;
        if let Proof::Token(digest) = credential.proof {
            is_new(&mut digests, &Spanned::new(at, digest), "sha256")?;
        }
        credentials.push(credential);
    }
    for given in file.jwt {
        is_new(&mut names, &given.name, "name")?;
        credentials.push(given.read()?);
    }
    for given in file.certificate {
        is_new(&mut names, &given.name, "name")?;
        credentials.push(given.read()?);
    }
    Ok(credentials)
}

/// Refuses what another table has already.
fn is_new<T: Clone + Eq + Hash>(
    seen: &mut HashSet<T>,
    part: &Spanned<T>,
    what: &str,
) -> Result<(), Problem> {
    match seen.insert(part.get_ref().clone()) {
        true => Ok(()),
        false => Err(Problem::with(
            part,
            format!("another credential has this {what} already"),
        )),
    }
}

/// Whether it can be the name of a credential: it stands in logs, where no token may.
pub(super) fn is_name(text: &str) -> bool {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    (1..=LONGEST_WORD).contains(&text.len()) && text.bytes().all(allowed)
}

/// What every kind of credential allows.
fn permit(
    name: &Spanned<String>,
    tenants: &Spanned<Vec<Spanned<String>>>,
    roles: &Spanned<Vec<Spanned<String>>>,
) -> Result<Permit, Problem> {
    if !is_name(name.get_ref()) {
        let what = format!("name must be 1 to {LONGEST_WORD} of [A-Za-z0-9._-]");
        return Err(Problem::with(name, what));
    }
    Ok(Permit::new(
        name.get_ref().clone(),
        some(tenants, "tenants must name at least one", |tenant| {
            TenantPattern::parse(tenant).map_err(|refused| {
                format!("{}, with * behind it for all that begin so", refused.why)
            })
        })?,
        some(roles, "roles must name at least one", |role| {
            let known = || Role::ALL.map(Role::word).join(", ");
            Role::parse(role).ok_or_else(|| format!("a role must be one of {}", known()))
        })?,
    ))
}

/// Reads each part of a list that has some.
fn some<T>(
    list: &Spanned<Vec<Spanned<String>>>,
    if_none: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, Problem> {
    if list.get_ref().is_empty() {
        return Err(Problem::with(list, if_none));
    }
    let parts = list.get_ref().iter();
    parts
        .map(|part| parse(part.get_ref()).map_err(|what| Problem::with(part, what)))
        .collect()
}

/// A point in time: a date alone is its first moment in UTC.
fn moment(given: &Spanned<toml::value::Datetime>) -> Result<SystemTime, Problem> {
    let text = match given.get_ref() {
        toml::value::Datetime { time: None, .. } => format!("{}T00:00:00Z", given.get_ref()),
        datetime => datetime.to_string(),
    };
    humantime::parse_rfc3339(&text).map_err(|_| {
        let what =
            "expires must be a date, like 2030-01-31, or a time in UTC, like 2030-01-31T12:00:00Z";
        Problem::with(given, what)
    })
}

/// No secret is as short as this, and no word that the parser says is longer.
const LONGEST_WORD: usize = 32;

/// The parser quotes what it did not expect.
fn without_secrets(message: &str) -> String {
    let is_word = |char: char| char.is_ascii_alphanumeric() || matches!(char, '_' | '-' | '.');
    let mut text = String::new();
    let mut rest = message;
    while !rest.is_empty() {
        let word = rest.find(|char| !is_word(char)).unwrap_or(rest.len());
        text.push_str(if word > LONGEST_WORD {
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
    fn a_new_table_is_read_as_it_was_meant() {
        let new = Table {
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
    fn what_is_wrong_is_said_with_its_line_and_without_anything_secret() {
        let good =
            format!("name = 'a'\nsha256 = '{DIGEST}'\ntenants = ['shop']\nroles = ['claim']\n");
        read(table(&good).as_bytes()).expect("a good file");
        let with = |from: &str, to: &str| table(&good.replace(from, to));
        let twice = |other: &str| format!("{}\n{}", table(&good), table(other));
        let renamed = good.replace("'a'", "'b'");
        for (text, line, said) in [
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
            let wrong = read(text.as_bytes()).expect_err(&text);
            assert_eq!(wrong.line, line, "{wrong}: {text}");
            assert!(wrong.problem.contains(said), "{wrong}: {text}");
            let shown = format!("{wrong} {wrong:?}");
            for secret in [DIGEST, TOKEN] {
                assert!(!shown.contains(&secret[4..24]), "{shown}");
            }
        }
    }

    #[test]
    fn a_file_can_say_that_nobody_gets_in() {
        assert_eq!(read(b"# Nobody for now.\n").map(|all| all.len()), Ok(0));
    }
}
