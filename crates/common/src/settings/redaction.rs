//! Keeps passwords out of messages.

/// The replacement for a password.
pub const HIDDEN: &str = "***";

/// Replaces the password of every URL in `text` with `***`.
///
/// An unencoded password can contain anything, so this redacts up to the last `@` of the line.
#[must_use]
pub fn hide_passwords(text: &str) -> String {
    text.split_inclusive('\n')
        .map(|line| hide_user_info(&hide_query(&hide_key_value_password(line))))
        .collect()
}

/// Redacts the rest of a line from the password of a `key=value` connection string. Quoting and
/// escaping make the end of the value unreliable in arbitrary text.
fn hide_key_value_password(line: &str) -> String {
    for (at, name) in line.match_indices("password") {
        let (before, after) = (&line[..at], &line[at + name.len()..]);
        let before = before.strip_suffix("ssl").unwrap_or(before);
        if (before.is_empty() || before.ends_with([' ', '\t', '\'', '"']))
            && after.trim_start().starts_with('=')
        {
            let end = &line[line.trim_end_matches('\n').len()..];
            return format!("{}{name}={HIDDEN}{end}", &line[..at]);
        }
    }
    line.to_owned()
}

fn hide_user_info(line: &str) -> String {
    let mut parts = line.split("://");
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        // In a PostgreSQL URL, a user without a password is normal.
        let names_a_user = out.ends_with("postgres") || out.ends_with("postgresql");
        out.push_str("://");
        match part.rfind('@') {
            None => out.push_str(part),
            Some(at) => {
                // Without a colon it may be a password whose colon was forgotten.
                if let Some(colon) = part[..at].find(':') {
                    out.push_str(&part[..=colon]);
                } else if names_a_user {
                    out.push_str(part);
                    continue;
                }
                out.push_str(HIDDEN);
                out.push_str(&part[at..]);
            }
        }
    }
    out
}

/// Redacts passwords in query parameters, as in `unix:///run/redis.sock?user=name&pass=secret`.
fn hide_query(line: &str) -> String {
    ["pass=", "password="]
        .iter()
        .fold(line.to_owned(), |line, name| {
            let mut parts = line.split(name);
            let mut out = parts.next().unwrap_or_default().to_owned();
            for part in parts {
                let end = part.find(['&', '\'', '"', '\n']).unwrap_or(part.len());
                out.push_str(name);
                out.push_str(HIDDEN);
                out.push_str(&part[end..]);
            }
            out
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_passwords_are_hidden() {
        for (text, shown) in [
            ("redis://host:6379/0", "redis://host:6379/0"),
            (
                "redis://user:secret@host:6379/0",
                "redis://user:***@host:6379/0",
            ),
            ("redis://:secret@host", "redis://:***@host"),
            ("redis://secret@host", "redis://***@host"),
            ("redis://u:se@cret@host", "redis://u:***@host"),
            ("redis://u:12/se?c#r@et@host", "redis://u:***@host"),
            (
                "unix:///s?user=u&pass=se@cret&db=1",
                "unix:///s?user=u&pass=***&db=1",
            ),
            ("unix:/s?pass=secret", "unix:/s?pass=***"),
            ("unix:/s?password=secret", "unix:/s?password=***"),
            (
                "invalid value 'redis://u:secret@h' for '--memory'\nsee a@b",
                "invalid value 'redis://u:***@h' for '--memory'\nsee a@b",
            ),
            (
                "redis://u:one@h rediss://u:two@h",
                "redis://u:***@h rediss://u:***@h",
            ),
        ] {
            assert_eq!(hide_passwords(text), shown);
        }
    }
}
