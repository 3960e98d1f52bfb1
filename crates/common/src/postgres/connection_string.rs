//! Parses PostgreSQL connection strings in libpq's two forms: a URL, or `key=value` pairs.
//!
//! Errors never quote a value, because a malformed string can have its password anywhere.

mod parameter;

pub use parameter::{PARAMETERS, PASSWORD_FILE, Parameter};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use std::collections::BTreeMap;
use std::ops::Range;

const SCHEMES: [&str; 2] = ["postgres://", "postgresql://"];
const EXPECTED: &str = "expected postgres://user@host/database or key=value pairs, with values that contain spaces in single quotes";

/// The parameters of a connection string. It has no `Debug` because it contains the password.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ConnectionString {
    /// Bytes, because a percent-encoded password need not be UTF-8.
    values: BTreeMap<&'static str, Vec<u8>>,
    /// The positions of secrets in the parsed text.
    secrets: Vec<Range<usize>>,
}

impl ConnectionString {
    /// Checks the syntax and the parameter names. `check` checks the values.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut parsed = Self::default();
        match SCHEMES.iter().find_map(|scheme| text.strip_prefix(scheme)) {
            Some(rest) => parsed.parse_url(text, rest)?,
            None => parsed.parse_pairs(text)?,
        }
        Ok(parsed)
    }

    /// Fails if a parameter cannot be honoured.
    pub(crate) fn check(&self) -> Result<(), String> {
        PARAMETERS.iter().try_for_each(|parameter| {
            let value = self.values.get(parameter.name);
            value.map_or(Ok(()), |value| {
                parameter.check(&String::from_utf8_lossy(value))
            })
        })
    }

    /// A value, unless it is unset or empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.get_bytes(name)?).ok()
    }

    pub fn get_bytes(&self, name: &str) -> Option<&[u8]> {
        let value = self.values.get(name).map(Vec::as_slice);
        value.filter(|value| !value.is_empty())
    }

    /// Whether a parameter has the given keyword as its value.
    pub fn is(&self, name: &str, keyword: &str) -> bool {
        self.get(name)
            .is_some_and(|value| value.eq_ignore_ascii_case(keyword))
    }

    /// Whether a parameter is set. An empty value counts, so it can override a variable, and
    /// `ssl=true` counts as an `sslmode`.
    pub fn contains(&self, name: &str) -> bool {
        self.values.contains_key(name) || (name == "sslmode" && self.values.contains_key("ssl"))
    }

    pub fn set(&mut self, name: &'static str, value: impl Into<Vec<u8>>) {
        self.values.insert(name, value.into());
    }

    /// An equivalent URL, including the password.
    pub(crate) fn to_url(&self) -> String {
        let pairs: Vec<String> = (self.values.iter())
            .map(|(name, value)| format!("{name}={}", percent_encode(value, NON_ALPHANUMERIC)))
            .collect();
        format!("postgres://?{}", pairs.join("&"))
    }

    /// The `text` that was parsed, on one line, with each secret replaced by `placeholder`.
    pub(crate) fn redact(&self, text: &str, placeholder: &str) -> String {
        let mut redacted = String::new();
        let mut was_secret = false;
        for (at, c) in text.char_indices() {
            let is_secret = self.secrets.iter().any(|secret| secret.contains(&at));
            if !is_secret {
                redacted.push(if c.is_control() { ' ' } else { c });
            } else if !was_secret {
                redacted.push_str(placeholder);
            }
            was_secret = is_secret;
        }
        redacted
    }

    /// `rest` is the end of `text`, after the scheme.
    fn parse_url(&mut self, text: &str, mut rest: &str) -> Result<(), String> {
        if text.contains(|c: char| c.is_whitespace() || c.is_control()) {
            return Err("contains a space or a line break; encode it as %20 or %0A".into());
        }
        // A password with an unencoded @ extends to the last one.
        let mut password_end = 0;
        if let Some((user_info, after)) = split_user_info(rest) {
            let (user, password) = user_info.split_once(':').unwrap_or((user_info, ""));
            if user.len() < user_info.len() {
                password_end = text.rfind('@').unwrap_or_default();
                let start = text.len() - rest.len() + user.len() + 1;
                self.secrets.push(start..password_end);
            }
            self.set_url_part("user", user)?;
            self.set_url_part("password", password)?;
            rest = after;
        }
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, database) = location.split_once('/').unwrap_or((location, ""));
        let (hosts, ports) = split_hosts(authority)?;
        self.set_url_part("host", &hosts)?;
        self.set_url_part("port", &ports)?;
        self.set_url_part("dbname", database)?;

        let mut listed = Vec::new();
        if !hosts.is_empty() {
            listed.extend([("host", hosts.as_str()), ("port", ports.as_str())]);
        }
        let mut start = text.len() - query.len();
        let mut follows_secret = false;
        for pair in query.split('&') {
            let span = start..start + pair.len();
            start = span.end + 1;
            if pair.is_empty() {
                continue;
            }
            let Some((name, value)) = pair.split_once('=') else {
                return Err("a parameter has no value; in a password, encode & as %26".into());
            };
            let name = percent_decode_str(name).decode_utf8_lossy();
            if span.start < password_end && Parameter::named(&name).is_none() {
                return Err("unknown parameter; in a password, encode @ as %40".into());
            }
            let parameter = self.store(&name, decode(value), follows_secret)?;
            follows_secret = parameter.is_secret();
            if follows_secret {
                self.secrets.push(span.end - value.len()..span.end);
            }
            listed.push((parameter.name, value));
        }
        self.join_repeated_hosts(&listed);

        // After a mistyped separator, the password is part of another value.
        for (at, name) in text.match_indices("password=") {
            let start = at + name.len();
            let length = text[start..].find('&').unwrap_or(text.len() - start);
            self.secrets.push(start..start + length);
        }
        Ok(())
    }

    fn set_url_part(&mut self, name: &str, encoded: &str) -> Result<(), String> {
        if !encoded.is_empty() {
            self.store(name, decode(encoded), false)?;
        }
        Ok(())
    }

    /// In a URL, a repeated `host` adds a host, whereas libpq keeps only the last. Deployed URLs
    /// rely on this to select their server.
    fn join_repeated_hosts(&mut self, listed: &[(&str, &str)]) {
        let values = |name: &str| -> Vec<&str> {
            let named = listed.iter().filter(|(listed, _)| *listed == name);
            named.flat_map(|(_, list)| list.split(',')).collect()
        };
        let hosts = values("host").len().max(values("hostaddr").len());
        let ports = values("port").len();
        if ports <= 1 || ports == hosts {
            for name in ["host", "hostaddr", "port"] {
                let joined = values(name).join(",");
                if !joined.is_empty() {
                    self.set(name, decode(&joined));
                }
            }
        }
    }

    fn parse_pairs(&mut self, text: &str) -> Result<(), String> {
        let mut rest = text.trim_ascii_start();
        let mut follows_secret = false;
        loop {
            let (name, after) = rest.split_once('=').ok_or(EXPECTED)?;
            let name = name.trim_ascii_end();
            if !name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'_') {
                return Err(EXPECTED.into());
            }
            let raw = after.trim_ascii_start();
            let (value, after) = take_value(raw)?;
            let has_password = !raw.starts_with('\'') && value.contains("password=");
            let parameter = self.store(name, value.into_bytes(), follows_secret)?;
            follows_secret = parameter.is_secret();
            if follows_secret {
                let span = text.len() - raw.len()..text.len() - after.len();
                self.secrets.push(span);
            } else if has_password {
                // As in `user= password=x`. PostgreSQL would repeat it in its error.
                return Err(format!(
                    "the value of {name} includes the password; write an empty value as '' and \
                     separate parameters with spaces"
                ));
            }
            rest = after.trim_ascii_start();
            if rest.is_empty() {
                return Ok(());
            }
        }
    }

    /// Sets a parameter by its name or an alias.
    fn store(
        &mut self,
        name: &str,
        value: Vec<u8>,
        follows_secret: bool,
    ) -> Result<&'static Parameter, String> {
        let (name, value) = match (name, value.as_slice()) {
            ("ssl", b"true") | ("requiressl", [b'1', ..]) => {
                if ["disable", "allow", "prefer"]
                    .iter()
                    .any(|mode| self.is("sslmode", mode))
                {
                    self.values.remove("sslmode");
                }
                ("ssl", "true".into())
            }
            ("requiressl", _) => ("sslmode", "prefer".into()),
            ("keepalives_retries", _) => ("keepalives_count", value),
            _ => (name, value),
        };
        let parameter = Parameter::named(name).filter(|_| name != "ssl" || value == b"true");
        let Some(parameter) = parameter else {
            // Anything but a plain word may be the rest of an unescaped password.
            let is_word = name.len() > 2
                && name.chars().all(|c| {
                    c.is_ascii_lowercase()
                        || c == '_'
                        || (c.is_ascii_uppercase() && !follows_secret)
                });
            return Err(if is_word {
                format!("unknown parameter {name}")
            } else {
                "unknown parameter, not shown because it may be part of a password".into()
            });
        };
        if !parameter.is_secret() && str::from_utf8(&value).is_err() {
            return Err(format!("{name} is not valid UTF-8"));
        }
        self.set(parameter.name, value);
        Ok(parameter)
    }
}

fn decode(encoded: &str) -> Vec<u8> {
    percent_decode_str(encoded).collect()
}

/// Splits off `user:password@`. libpq stops looking for the @ at the first slash, but passwords
/// with an unencoded slash are in use, so only an @ in a parameter or database name is skipped.
fn split_user_info(url: &str) -> Option<(&str, &str)> {
    let (before, after) = url.split_once('@')?;
    let in_parameter = before.split_once('?').is_some_and(|(location, query)| {
        let pair = query.rsplit('&').next().unwrap_or_default();
        (location.contains('/') || !location.contains(':'))
            && pair.split_once('=').is_some_and(|(name, _)| {
                Parameter::named(&percent_decode_str(name).decode_utf8_lossy()).is_some()
            })
    });
    let has_path_after = after.split('?').next().is_some_and(|it| it.contains('/'));
    let in_database = before.contains('/') && !before.contains(':') && !has_path_after;
    (!in_parameter && !in_database).then_some((before, after))
}

/// Splits `a:1,[::1]:2` into `a,::1` and `1,2`.
fn split_hosts(authority: &str) -> Result<(String, String), String> {
    let (mut hosts, mut ports) = (Vec::new(), Vec::new());
    for entry in authority.split(',') {
        let (host, port) = match entry.strip_prefix('[') {
            None => entry.split_once(':').unwrap_or((entry, "")),
            Some(bracketed) => (bracketed.split_once("]:"))
                .or_else(|| Some((bracketed.strip_suffix(']')?, "")))
                .ok_or("malformed IPv6 address; expected [address]:port")?,
        };
        // Without its @host, `user:password` would be displayed as a host and port.
        if !decode(port).iter().all(u8::is_ascii_digit) {
            return Err("invalid port; in a password, encode @ as %40".into());
        }
        hosts.push(host);
        ports.push(port);
    }
    Ok((hosts.join(","), ports.join(",")))
}

/// Reads a value that ends at whitespace or is in single quotes. A backslash escapes the next
/// character. Also returns the remaining text.
fn take_value(text: &str) -> Result<(String, &str), String> {
    let is_quoted = text.starts_with('\'');
    let mut chars = text[usize::from(is_quoted)..].chars();
    let mut value = String::new();
    loop {
        let rest = chars.as_str();
        match chars.next() {
            None if is_quoted => return Err("a quoted value has no closing quote".into()),
            None => return Ok((value, rest)),
            Some('\\') => value.extend(chars.next()),
            Some('\'') if is_quoted => return Ok((value, chars.as_str())),
            Some(c) if c.is_ascii_whitespace() && !is_quoted => return Ok((value, rest)),
            Some(c) => value.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[rustfmt::skip]
    fn both_forms_are_parsed() {
        for (text, expected) in [
            ("postgres://", ""),
            ("postgres://u:a?b@h/d?sslmode=require", "dbname=d host=h password=a?b sslmode=require user=u"),
            ("postgres://u:a?sslmode=disable@h", "host=h password=a?sslmode=disable user=u"),
            ("postgres://u:1/b#%zz@h/d", "dbname=d host=h password=1/b#%zz user=u"),
            ("postgres://a/b@h/d", "dbname=d host=h user=a/b"),
            ("postgres://h:1/d?user=a@b", "dbname=d host=h port=1 user=a@b"),
            ("postgres://h/a@b?sslkey=/k", "dbname=a@b host=h sslkey=/k"),
            ("postgresql://[::1]:1,%2Ftmp,[::2]", "host=::1,/tmp,::2 port=1,,"),
            ("postgres://h:1?port=2&", "host=h port=2"),
            ("postgres://:1?host=/tmp", "host=/tmp port=1"),
            ("postgres://a:1?host=b&port=2", "host=a,b port=1,2"),
            ("postgres://?host=a,b&port=1,2", "host=a,b port=1,2"),
            ("postgres://?ssl%6Dode=require&options=-ca=b", "options=-ca=b sslmode=require"),
            ("postgres://?ssl=true&keepalives_retries=2", "keepalives_count=2 ssl=true"),
            ("postgres://?sslmode=disable&ssl=true", "ssl=true"),
            ("postgres://?sslmode=verify-full&ssl=true", "ssl=true sslmode=verify-full"),
            (" host = a\nhost=b requiressl=1 ", "host=b ssl=true"),
            (r"password='a \'b\\'user=c\ d dbname=", r"dbname= password=a 'b\ user=c d"),
        ] {
            let parsed = ConnectionString::parse(text).expect(text);
            let pairs: Vec<String> = (parsed.values.iter())
                .map(|(name, value)| format!("{name}={}", String::from_utf8_lossy(value)))
                .collect();
            assert_eq!(pairs.join(" "), expected, "{text}");
            let again = ConnectionString::parse(&parsed.to_url()).expect(text);
            assert_eq!(again.values, parsed.values, "{text}");
        }
    }

    #[test]
    #[rustfmt::skip]
    fn errors_name_the_parameter_and_never_the_password() {
        for (text, expected) in [
            ("s3cret", "expected postgres://"),
            ("s3cret==", "unknown parameter"),
            ("mysql://u:s3cret@h/d?a=b", "expected postgres://"),
            ("postgres://u:s3cret @h", "contains a space"),
            ("postgres://u:s3cret", "invalid port"),
            ("postgres://u:a@b?secret=c@h", "encode @"),
            ("postgres://h?password=a&s3cret", "encode &"),
            ("postgres://h?password=a&Secret=b", "unknown parameter"),
            ("postgres://[::1", "IPv6"),
            ("postgres://%FF@h", "user is not valid UTF-8"),
            ("postgres://u:s3cret@h?currentSchema=a", "unknown parameter currentSchema"),
            ("password=a s3cret", "single quotes"),
            ("password='s3cret", "closing quote"),
            ("user= password=s3cret", "value of user"),
            ("password=s3cret sslmod=require", "unknown parameter sslmod"),
            ("sslmode=s3cret", "unsupported sslmode"),
            ("sslmode=''", "unsupported sslmode"),
            ("connect_timeout=s3cret", "connect_timeout must be an integer"),
            ("target_session_attrs=standby", "unsupported target_session_attrs"),
            ("gssencmode=require", "unsupported gssencmode"),
            ("oauth_client_secret=s3cret", "oauth_client_secret is not supported"),
        ] {
            let checked = ConnectionString::parse(text).and_then(|parsed| parsed.check());
            let error = checked.expect_err(text);
            assert!(error.contains(expected), "{text}: {error}");
            assert!(!error.contains("s3c") && !error.contains("ecret="), "{text}: {error}");
            assert!(!error.ends_with("ecret"), "{text}: {error}");
        }
    }
}
