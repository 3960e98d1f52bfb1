//! Human-readable formatting of text, durations and timestamps.

use std::time::{Duration, SystemTime};

use super::output;

/// Placeholder for a missing value.
pub(crate) const NONE: &str = "-";

/// Formats user-supplied text.
pub(crate) fn text(text: &str) -> String {
    match text {
        "" => NONE.to_owned(),
        text => output::printable(text),
    }
}

/// Escapes control characters, and quotes text for a POSIX shell or fish if necessary.
pub fn shell_word(text: &str) -> String {
    let text = output::printable(text);
    let quoted = shlex::try_quote(&text).expect("NUL is escaped");
    quoted.into_owned()
}

static CONNECTION_FLAGS: std::sync::OnceLock<Vec<(&str, String)>> = std::sync::OnceLock::new();

/// Adds this process's connection flags to every [`command`], which could otherwise change a claim on another server.
pub(crate) fn repeat_in_commands<'a>(flags: impl Iterator<Item = (&'static str, &'a str)>) {
    CONNECTION_FLAGS.get_or_init(|| flags.map(|it| (it.0, flag(it))).collect());
}

fn flag((name, value): (&str, &str)) -> String {
    format!(" --{name}={}", shell_word(value))
}

/// Builds a command for the user to paste. Put it last in a message, so that no text runs into it.
pub(crate) fn command(subcommand: &str, name: Option<&str>, flags: &[(&str, &str)]) -> String {
    let connection = CONNECTION_FLAGS.get().into_iter().flatten();
    // A flag cannot be given twice.
    let connection = connection.filter(|(name, _)| flags.iter().all(|own| own.0 != *name));
    let connection = connection.map(|(_, flag)| flag.clone());
    let flags = String::from_iter(connection.chain(flags.iter().copied().map(flag)));
    match name {
        None => format!("claimlock {subcommand}{flags}"),
        Some(name) if name.starts_with('-') => {
            format!("claimlock {subcommand}{flags} -- {}", shell_word(name))
        }
        Some(name) => format!("claimlock {subcommand} {}{flags}", shell_word(name)),
    }
}

/// Formats a duration in a single unit, rounded down: `12s`, `3h`.
pub fn short(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0 if duration.is_zero() => "0s".to_owned(),
        0 => "<1s".to_owned(),
        1..120 => format!("{seconds}s"),
        120..7200 => format!("{}m", seconds / 60),
        7200..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Formats an optional protobuf duration.
pub(crate) fn duration(duration: Option<impl TryInto<Duration>>) -> String {
    duration
        .and_then(|duration| duration.try_into().ok())
        .map_or_else(|| NONE.to_owned(), short)
}

/// Formats the time elapsed on the local clock.
pub(crate) fn age(time: Option<impl TryInto<SystemTime>>) -> String {
    elapsed(time).map_or_else(|| NONE.to_owned(), short)
}

/// The time elapsed on the local clock. Timestamps come from the store's clock, so the
/// result includes any skew. A future timestamp has age zero.
#[expect(
    clippy::disallowed_methods,
    reason = "display and filters only; the API returns timestamps, not ages"
)]
pub(crate) fn elapsed(time: Option<impl TryInto<SystemTime>>) -> Option<Duration> {
    let time = time?.try_into().ok()?;
    Some(SystemTime::now().duration_since(time).unwrap_or_default())
}

/// Formats a timestamp and its age.
pub(crate) fn timestamp(time: Option<impl TryInto<SystemTime> + ToString + Copy>) -> String {
    match time {
        Some(time) => format!("{} ({} ago)", time.to_string(), age(Some(time))),
        None => NONE.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_uses_largest_unit() {
        for (millis, text) in [
            (0, "0s"),
            (1, "<1s"),
            (999, "<1s"),
            (12_999, "12s"),
            (119_000, "119s"),
            (120_000, "2m"),
            (7_199_000, "119m"),
            (7_200_000, "2h"),
            (172_799_000, "47h"),
            (172_800_000, "2d"),
        ] {
            assert_eq!(short(Duration::from_millis(millis)), text);
        }
    }

    #[test]
    fn command_is_quoted() {
        for (name, scope, expected) in [
            ("k", "", "k --scope=''"),
            ("a; echo b", "$x y", "'a; echo b' --scope='$x y'"),
            ("-k", "-s", "--scope=-s -- -k"),
        ] {
            let printed = command("claims get", Some(name), &[("scope", scope)]);
            assert_eq!(printed, format!("claimlock claims get {expected}"));
        }
    }

    #[test]
    fn a_time_to_come_is_no_age() {
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1 << 40);
        assert_eq!(age(Some(time)), "0s");
    }
}
