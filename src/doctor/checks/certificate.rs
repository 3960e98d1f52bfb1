//! Checks the server's TLS certificate.

use std::time::Duration;

use super::Check;
use crate::config::Config;
use crate::rpc::inspect_certificate;
use claimlock_ctl::terminal::humanize;

const CHECK: &str = "certificate";
/// Warn in the last tenth of the validity period. Automatic renewal happens before that.
const WARNING_DIVISOR: u32 = 10;
const MAX_WARNING_PERIOD: Duration = Duration::from_secs(30 * 86_400);

pub(in crate::doctor) fn run(settings: &Config) -> Option<Check> {
    let files = settings.tls.as_ref()?;
    let shown = files.certificate.display();
    let validity = match inspect_certificate(files) {
        Ok(validity) => validity,
        Err(error) => {
            return Some(Check::fail(
                CHECK,
                error.to_string(),
                "fix the file; until then the server cannot start, and running instances keep \
                 their previous certificate",
            ));
        }
    };
    let Some(validity) = validity else {
        return Some(Check::ok(CHECK, format!("{shown} is usable")));
    };
    let end = validity.end();
    Some(match validity.left {
        None => Check::fail(
            CHECK,
            format!("{shown} expired on {end}: clients will reject it"),
            "renew the certificate; the server reloads it automatically",
        ),
        Some(left) if expires_soon(left, validity.in_all) => Check::warn(
            CHECK,
            format!("{shown} expires in {}, on {end}", humanize::short(left)),
            "check why it was not renewed; the server reloads a new certificate automatically",
        ),
        Some(left) => Check::ok(
            CHECK,
            format!(
                "{shown} is valid for {}, until {end}",
                humanize::short(left)
            ),
        ),
    })
}

/// Whether the certificate should have been renewed by now.
fn expires_soon(left: Duration, in_all: Duration) -> bool {
    left < MAX_WARNING_PERIOD.min(in_all / WARNING_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_before_expiry() {
        const HOURS: u64 = 3600;
        const DAYS: u64 = 24 * HOURS;
        for (left, in_all, soon) in [
            (8 * DAYS, 90 * DAYS, true),
            (10 * DAYS, 90 * DAYS, false),
            (2 * HOURS, DAYS, true),
            (3 * HOURS, DAYS, false),
            (29 * DAYS, 3650 * DAYS, true),
            (31 * DAYS, 3650 * DAYS, false),
        ] {
            let [left, in_all] = [left, in_all].map(Duration::from_secs);
            assert_eq!(expires_soon(left, in_all), soon, "{left:?} of {in_all:?}");
        }
    }
}
