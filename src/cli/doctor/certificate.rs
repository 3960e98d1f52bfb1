//! What is told of the certificate that callers are shown.

use std::time::Duration;

use super::super::humanize;
use super::Check;
use crate::config::Settings;
use crate::rpc::look_at_certificate;

const CHECK: &str = "certificate";
/// Of the time that a certificate is good for; whatever renews it does so earlier.
const LAST_PART: u32 = 10;
const AT_MOST: Duration = Duration::from_secs(30 * 86_400);

pub(super) fn look(settings: &Settings) -> Option<Check> {
    let files = settings.tls.as_ref()?;
    let shown = files.certificate.display();
    let times = match look_at_certificate(files) {
        Ok(times) => times,
        Err(error) => {
            return Some(Check::fail(
                CHECK,
                error.to_string(),
                "mend the file: with these no service starts, and one that runs keeps what it had",
            ));
        }
    };
    let Some(times) = times else {
        return Some(Check::ok(CHECK, format!("{shown} can be used")));
    };
    let end = times.end();
    Some(match times.left {
        None => Check::fail(
            CHECK,
            format!("{shown} has expired on {end}: callers refuse it"),
            "renew it; a service that runs takes the new one by itself",
        ),
        Some(left) if is_soon(left, times.in_all) => Check::warn(
            CHECK,
            format!("{shown} expires in {}, on {end}", humanize::short(left)),
            "see why it was not renewed; a service that runs takes the new one by itself",
        ),
        Some(left) => Check::ok(
            CHECK,
            format!("{shown} is good for {}, until {end}", humanize::short(left)),
        ),
    })
}

/// Whether so little is left of a certificate's time that it should have been renewed.
fn is_soon(left: Duration, in_all: Duration) -> bool {
    left < AT_MOST.min(in_all / LAST_PART)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_warned_of_in_its_last_tenth_or_month() {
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
            assert_eq!(is_soon(left, in_all), soon, "{left:?} of {in_all:?}");
        }
    }
}
