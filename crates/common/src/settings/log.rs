//! The log format and level.

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

/// The log format and level.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSettings {
    /// The line format.
    pub format: LogFormat,
    /// Which events are logged.
    pub level: LogLevel,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// These crates warn about every malformed frame, which would let a peer flood the log. They are
/// silenced unless the level is at least `debug` or a directive names them.
const QUIET: &str = "h2=error,hyper=error,";

/// Which events are logged: a level, or directives such as `info,claimlock=debug`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLevel(String);

impl LogLevel {
    /// Checks a level or a list of directives.
    ///
    /// # Errors
    ///
    /// If it is neither. A bare word must be a level: otherwise a misspelt level would parse as a
    /// target and silence nearly everything.
    pub fn parse(text: &str) -> Result<Self, String> {
        let misspelt = text.split(',').map(str::trim).find(|part| {
            !part.contains(['=', '[', ']', '{', '}'])
                && (part.is_empty() || part.parse::<LevelFilter>().is_err())
        });
        if let Some(word) = misspelt {
            return Err(format!(
                "{word:?} is not a log level; expected off, error, warn, info, debug or trace, \
                 and TARGET=LEVEL for a single target, such as info,claimlock=debug"
            ));
        }
        match EnvFilter::builder().parse(text) {
            Ok(_) => Ok(Self(text.to_owned())),
            Err(error) => Err(format!(
                "{text:?} is not a log filter ({error}); use the form info,claimlock=debug"
            )),
        }
    }

    /// Builds the log filter.
    #[must_use]
    pub fn filter(&self) -> EnvFilter {
        let is_verbose = self.0.split(',').any(|part| {
            let level = part.trim().parse::<LevelFilter>();
            part.contains('[') || level.is_ok_and(|level| level > LevelFilter::INFO)
        });
        let quiet = if is_verbose { "" } else { QUIET };
        EnvFilter::builder()
            .parse(format!("{quiet}{}", self.0))
            .expect("validated by `parse`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelt_level_is_not_taken_for_a_target() {
        for text in [
            "info",
            "WARN",
            "off",
            "info,claimlock=debug",
            "warn,claimlock::store[call{id=7}]=trace",
        ] {
            assert!(LogLevel::parse(text).is_ok(), "{text}");
        }
        for text in [
            "inf0",
            "info,claimlock",
            "claimlock=verbose",
            "",
            "info,,warn",
        ] {
            assert!(LogLevel::parse(text).is_err(), "{text}");
        }
    }
}
