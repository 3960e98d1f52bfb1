//! Formats audit log values as `key=value` pairs. Operators search them, so keep the format stable.

use super::claim::{ClaimInfo, ClaimState};
use super::lock::{HolderInfo, LockMode};
use super::text::needs_escape;
use std::time::Duration;

/// The audit log target. No setting disables it, so that admin actions are always attributable.
pub const TARGET: &str = "claimlock::audit";

/// Maximum holders listed per line; the rest are only counted.
const MAX_LISTED_HOLDERS: usize = 100;

/// Formats a claim's state before or after an admin action.
pub fn claim(claim: Option<&ClaimInfo>) -> String {
    let Some(claim) = claim else {
        return "state=absent".to_owned();
    };
    let response = match (claim.response_status, claim.response_bytes) {
        (0, 0) => "response=none".to_owned(),
        (status, bytes) => format!("response_status={status} response_bytes={bytes}"),
    };
    let ended = match claim.ended_by_operator {
        true => " ended=yes",
        false => "",
    };
    format!(
        "state={} attempt={} fencing_token={} holder={} operation={} {response} taken_over={}{ended}",
        match claim.state {
            ClaimState::InFlight => "in_flight",
            ClaimState::LeaseOver => "lease_over",
            ClaimState::Uncertain => "uncertain",
            ClaimState::Completed => "completed",
            ClaimState::Abandoned => "abandoned",
        },
        claim.attempt,
        claim.fencing_token,
        quoted(&claim.holder),
        quoted(&claim.operation),
        if claim.taken_over { "yes" } else { "no" },
    )
}

/// Formats the holders removed by a force-release.
pub fn holders(ended: &[HolderInfo]) -> String {
    if ended.is_empty() {
        return "holders=none".to_owned();
    }
    let written = &ended[..ended.len().min(MAX_LISTED_HOLDERS)];
    let mut texts: Vec<String> = written.iter().map(holder).collect();
    if written.len() < ended.len() {
        texts.push(format!("others={}", ended.len() - written.len()));
    }
    texts.join("; ")
}

fn holder(holder: &HolderInfo) -> String {
    format!(
        "holder={} fencing_token={} mode={} held_for={} lease_left={}",
        quoted(&holder.holder),
        holder.fencing_token,
        match holder.mode {
            LockMode::Exclusive => "exclusive",
            LockMode::Shared => "shared",
        },
        seconds(holder.held_for),
        seconds(holder.lease_left),
    )
}

fn seconds(duration: Duration) -> String {
    format!("{:.3}s", duration.as_secs_f64())
}

/// Quotes a client-supplied value so that it cannot inject a pair. Uses single quotes because the
/// log wraps the whole text in double quotes.
fn quoted(value: &str) -> String {
    let mut text = String::with_capacity(value.len() + 2);
    text.push('\'');
    for char in value.chars() {
        match char {
            '\'' | '\\' => text.extend(['\\', char]),
            _ if needs_escape(char) => text.extend(char.escape_default()),
            _ => text.push(char),
        }
    }
    text.push('\'');
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_cannot_be_taken_for_a_pair_of_its_own() {
        assert_eq!(quoted("node a"), "'node a'");
        assert_eq!(quoted("a' state=completed"), "'a\\' state=completed'");
        assert_eq!(quoted("a\\\nb\u{9b}ü"), "'a\\\\\\nb\\u{9b}ü'");
    }

    #[test]
    fn long_holder_list_is_truncated() {
        let info = HolderInfo {
            holder: "node-a".to_owned(),
            fencing_token: 41,
            mode: LockMode::Shared,
            held_for: Duration::from_millis(1250),
            lease_left: Duration::ZERO,
        };
        let one = "holder='node-a' fencing_token=41 mode=shared held_for=1.250s lease_left=0.000s";
        assert_eq!(holders(std::slice::from_ref(&info)), one);
        let many = holders(&vec![info; MAX_LISTED_HOLDERS + 3]);
        assert!(many.starts_with(&format!("{one}; {one}; ")), "{many}");
        assert!(many.ends_with(&format!("{one}; others=3")), "{many}");
    }
}
