//! Checks the store or ledger clock for skew and jumps.

use super::Check;
use claimlock_domain::clock_skew::ClockSkew;

/// Smaller offsets are normal between hosts that use NTP.
const MAX_SKEW_MICROS: i64 = 1_000_000;

pub(in crate::doctor) fn check(check: &'static str, seen: &ClockSkew) -> Check {
    let seconds = |micros: i64| format!("{:.1} s", micros as f64 / 1e6);
    let off = |direction: &str, micros: i64| {
        Check::warn(
            check,
            format!("{} {direction} the local clock", seconds(micros)),
            "synchronize both hosts with NTP (timedatectl, chronyc tracking); the clock may jump, \
             so do this while no claims are in flight",
        )
    };
    match seen {
        ClockSkew {
            jumped: Some(micros),
            ..
        } => {
            let direction = if *micros > 0 { "forward" } else { "back" };
            Check::fail(
                check,
                format!(
                    "jumped {direction} by {} during the check: leases will expire too early or too \
                     late",
                    seconds(micros.abs())
                ),
                "configure the host to slew its clock instead of stepping it (chrony: makestep 1 \
                 3), and do not suspend it",
            )
        }
        ClockSkew { ahead, .. } if *ahead > MAX_SKEW_MICROS => off("ahead of", *ahead),
        ClockSkew { behind, .. } if *behind > MAX_SKEW_MICROS => off("behind", *behind),
        ClockSkew { .. } => Check::ok(check, "stable and in sync with the local clock"),
    }
}
