//! Redis URL validation, and password redaction for any text that contains a URL.

mod framework;

use crate::redis_endpoint;
use crate::redis_endpoint::{Endpoint, TCP_SCHEMES};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use std::fmt;

use claimlock_common::settings::{HIDDEN, hide_passwords};

/// A Redis URL: `redis://`, `rediss://` (TLS) or `unix:` with a socket path. The first two accept
/// a `+sentinel` or `+cluster` suffix.
///
/// `Debug` and `Display` hide the password; only [`RedisUrl::expose`] shows it.
#[derive(Clone, PartialEq, Eq)]
pub struct RedisUrl(String);

impl RedisUrl {
    /// Checks a URL, and drops the parameters that only configure an application's Redis client.
    ///
    /// # Errors
    ///
    /// If the URL is invalid. The error omits it, since its password cannot be redacted reliably.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.contains(|c: char| c.is_whitespace() || c.is_control()) {
            return Err("contains a space or a line break; encode it as %20 or %0A".into());
        }
        if !text.contains("://") && !text.to_ascii_lowercase().starts_with("unix:") {
            return Err(
                "has no scheme; use the form redis://host:6379, or rediss:// for TLS".into(),
            );
        }
        if text.contains('#') {
            return Err("contains a #; in a password, encode it as %23".into());
        }
        let text = &framework::translate(text, is_tls(text))?;
        let url = url::Url::parse(&Endpoint::parse(text)?.node_url).map_err(|error| {
            format!(
                "is not a URL ({error}); use the form redis://user:password@host:6379, \
                 with / ? # @ % in the password written as %2F %3F %23 %40 %25"
            )
        })?;
        // Redaction ends at a quote.
        if (text.split_once("sentinel_password="))
            .is_some_and(|(_, rest)| rest.contains(['\'', '"']))
        {
            return Err("has a quote in its parameters; encode ' as %27 and \" as %22".into());
        }
        let known: &[&str] = match url.scheme() {
            "unix" => check_socket(&url).map(|()| &["db", "user", "pass", "protocol"])?,
            scheme if TCP_SCHEMES.contains(&scheme) => {
                check_server(&url).map(|()| &["protocol"])?
            }
            scheme => {
                return Err(format!(
                    "has the unsupported scheme {scheme}; expected redis://, rediss://, valkey://, valkeys://, \
                     one of them with +sentinel or +cluster, or unix:"
                ));
            }
        };
        let query = text.split_once('?').map_or("", |(_, query)| query);
        let has_password = ["@", "pass=", "sentinel_password="]
            .iter()
            .any(|it| query.contains(it));
        check_parameters(&url, known, has_password)?;
        Ok(Self(text.to_owned()))
    }

    /// The URL with its password. Pass it only to the driver.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }

    pub(super) fn endpoint(&self) -> Endpoint {
        Endpoint::parse(&self.0).expect("validated by `parse`")
    }

    /// Appends a query parameter, which overrides an earlier one of the same name.
    pub(super) fn with_parameter(&self, name: &str, value: &str) -> Result<Self, String> {
        let separator = if self.0.contains('?') { '&' } else { '?' };
        let value = utf8_percent_encode(value, NON_ALPHANUMERIC);
        Self::parse(&format!("{}{separator}{name}={value}", self.0))
    }

    /// Whether the scheme selects TLS.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        is_tls(&self.0)
    }

    /// Whether the password is the `***` that `claimlock config` prints in place of one.
    #[must_use]
    pub fn is_redacted(&self) -> bool {
        let endpoint = self.endpoint();
        url::Url::parse(&endpoint.node_url).is_ok_and(|url| {
            url.password() == Some(HIDDEN)
                || endpoint.sentinel_password.as_deref() == Some(HIDDEN)
                || (url.username() == HIDDEN && url.password().is_none())
                || url
                    .query_pairs()
                    .any(|(name, value)| name == "pass" && value == HIDDEN)
        })
    }
}

fn is_tls(url: &str) -> bool {
    ["rediss", "valkeys"]
        .iter()
        .any(|scheme| url.to_ascii_lowercase().starts_with(scheme))
}

/// Rejects unknown parameters, such as a misspelt `pass`, which the driver would ignore.
/// `has_password` is whether the query may contain one.
fn check_parameters(url: &url::Url, known: &[&str], has_password: bool) -> Result<(), String> {
    let query = url.query().unwrap_or_default();
    let is_known =
        |pair: &&str| pair.is_empty() || known.contains(&pair.split('=').next().unwrap_or(pair));
    let Some(unknown) = query.split('&').find(|pair| !is_known(pair)) else {
        return Ok(());
    };
    // Anything else may be part of an unescaped password.
    let is_word = |name: &str| {
        name.chars()
            .all(|c| c.is_ascii_alphabetic() || "_[]".contains(c))
    };
    let name = match unknown.split_once('=') {
        Some((name, _)) if is_word(name) && !has_password => format!(" {name}"),
        _ => String::new(),
    };
    let known = known.join(", ");
    Err(format!(
        "has an unknown query parameter{name}; expected one of: {known}, {}",
        redis_endpoint::REPLICA_ACKS
    ))
}

fn check_socket(url: &url::Url) -> Result<(), String> {
    let has_host = url.host_str().is_some_and(|host| !host.is_empty());
    if has_host || url.path().len() < 2 || !url.path().starts_with('/') {
        return Err("has no absolute path; use the form unix:///run/redis/redis.sock".into());
    }
    Ok(())
}

fn check_server(url: &url::Url) -> Result<(), String> {
    if url.host_str().is_none_or(str::is_empty) {
        return Err("has no host; use the form redis://host:6379".into());
    }
    let database = url.path().trim_matches('/');
    if !database.is_empty() && database.parse::<u32>().is_err() {
        return Err(
            "has a path that is not a database number; use the form redis://host:6379/0, \
             and a / in a password as %2F"
                .into(),
        );
    }
    Ok(())
}

impl fmt::Display for RedisUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hide_passwords(&self.0))
    }
}

impl fmt::Debug for RedisUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RedisUrl({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_url_is_taken() {
        for text in [
            "redis://localhost",
            "redis://localhost:6379/3",
            "redis://[::1]:6379",
            "redis://:secret@localhost/",
            "rediss://user:secret@redis.example.com:6380/?protocol=resp3",
            "valkey://localhost",
            "redis+sentinel://u:secret@a,b:26380/mymaster/1?sentinel_password=x&replica_acks=1",
            "rediss+cluster://a:7000,[::1]:7001",
            "unix:/run/redis.sock",
            "unix:///run/redis.sock?db=1&user=u&pass=secret",
        ] {
            let url = RedisUrl::parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert_eq!(url.expose(), text);
        }
    }

    #[test]
    fn errors_omit_the_url() {
        for (text, said) in [
            ("localhost:6379", "no scheme"),
            ("127.0.0.1:6379", "no scheme"),
            ("user:secret@localhost", "rediss://"),
            ("secret", "no scheme"),
            ("redis://", "redis://host"),
            ("redis:secret@localhost", "redis://host"),
            ("redis://:sec/ret@localhost", "%40"),
            ("redis://user:12/secret@localhost", "%2F"),
            ("redis://user:12#secret@localhost", "%23"),
            ("redis://user:sec ret@localhost", "%20"),
            ("redis://localhost:6379/secret", "database"),
            ("http://user:secret@localhost", "http"),
            ("unix:secret.sock", "unix:///"),
            ("unix://secret/redis.sock", "unix:///"),
            ("unix:", "unix:///"),
            ("redis://:secret@a:1,b:2", "redis+cluster://"),
            ("redis+ring://:secret@a", "+sentinel"),
            ("redis+sentinel://:secret@a,b", "primary name"),
            ("redis+sentinel://a/name/secret", "database"),
            ("redis+sentinel://u:12/secret@a", "%2F"),
            ("redis+cluster://:secret@a,,b", "invalid host"),
            ("redis+cluster://a,b:secret", "invalid host"),
            ("redis+cluster://a,b#secret", "%23"),
            ("redis+sentinel://a/n?sentinel_password='secret", "%27"),
            ("redis+cluster://a/1", "database 0"),
            ("redis://a?replica_acks=secret", "replica_acks"),
            ("redis://a?sentinel_password=secret", "redis+sentinel://"),
            ("unix:/s?password=secret", "user, pass"),
            ("unix:/s?p%61ss=secret", "user, pass"),
            ("redis://localhost?secret", "parameter"),
        ] {
            let error = RedisUrl::parse(text).expect_err(text);
            assert!(error.contains(said), "{text}: {error}");
            assert!(!error.contains("secret"), "{text}: {error}");
        }
    }

    #[test]
    fn debug_and_display_hide_the_password() {
        let url = RedisUrl::parse("redis://user:secret@host").expect("it is a valid URL");
        assert_eq!(
            format!("{url} {url:?}"),
            "redis://user:***@host RedisUrl(redis://user:***@host)"
        );
    }

    #[test]
    fn a_password_that_was_hidden_before_is_recognized() {
        for text in [
            "redis://u:secret@host",
            "redis://secret@host",
            "unix:/s?pass=secret",
            "redis+cluster://u:secret@a:1,b:2",
            "redis+sentinel://a:1,b:2/name?sentinel_password=secret",
        ] {
            let url = RedisUrl::parse(text).expect("it is a valid URL");
            assert!(!url.is_redacted(), "{text}");
            let printed = RedisUrl::parse(&url.to_string()).expect("what is printed is a URL");
            assert!(printed.is_redacted(), "{printed}");
        }
    }
}
