//! Checks the members of the lock quorum.

use std::time::Duration;

use futures_util::future::join_all;

use super::{Check, Level, store};
use crate::app::quorum_options;
use crate::config::Config;
use crate::doctor::redis::examine;
use crate::store::{ConnectOptions, MemberState, Quorum, member_name};

const CHECK: &str = "lock quorum";
const MEMBER: &str = "quorum member";

pub(in crate::doctor) async fn run(settings: &Config, min_timeout: Duration) -> Vec<Check> {
    let Some(quorum) = &settings.lock_quorum else {
        return Vec::new();
    };
    let timeout = settings.store_timeout.max(min_timeout);
    let members = quorum_options(settings);
    let states = match Quorum::inspect(members.clone(), quorum.max_lease, timeout).await {
        Ok(states) => states,
        Err(bad) => return vec![Check::fail(CHECK, bad.to_string(), "fix --lock-quorum-url")],
    };
    let check = async |(name, state): &(String, MemberState)| {
        let is_named = |member: &&ConnectOptions| member_name(member).is_ok_and(|n| n == *name);
        let options = members.iter().find(is_named).expect("opened from these");
        check_member(options, name, state, timeout).await
    };
    let mut checks = Vec::from_iter(
        join_all(states.iter().map(check))
            .await
            .into_iter()
            .flatten(),
    );
    checks.push(check_majority(&states));
    checks
}

/// Reports only warnings, because the quorum tolerates the failure of a member.
async fn check_member(
    options: &ConnectOptions,
    name: &str,
    state: &MemberState,
    timeout: Duration,
) -> Vec<Check> {
    let mut checks = match examine(options.clone(), timeout).await {
        Ok(found) => {
            let mut checks = store::node_checks(&found, false);
            // A member needs no persistence: it is quarantined after every restart.
            checks.retain(|check| check.level != Level::Ok && check.check != "persistence");
            for check in &mut checks {
                check.finding = format!("{name}: {}", check.finding);
            }
            checks.insert(0, check_state(name, state));
            checks
        }
        Err(why) => vec![store::unreachable(&why, name, timeout)],
    };
    for check in &mut checks {
        (check.check, check.level) = (MEMBER, check.level.min(Level::Warn));
        if let Some(advice) = &mut check.advice {
            let own_flags = "set --redis-password-file and --redis-user, or ";
            *advice = (advice.replace(own_flags, "")).replace("--redis-url", "--lock-quorum-url");
        }
    }
    checks
}

fn check_state(name: &str, state: &MemberState) -> Check {
    match state {
        MemberState::Voting => Check::ok(MEMBER, format!("{name} is voting")),
        MemberState::Unused => Check::ok(
            MEMBER,
            format!("{name} is ready; its quarantine starts when a server first connects"),
        ),
        MemberState::Quarantined(Duration::ZERO) => Check::warn(
            MEMBER,
            format!("{name} is waiting for the high-water mark of the other members"),
            "start the other members, even if empty, and a server",
        ),
        MemberState::Quarantined(left) => Check::warn(
            MEMBER,
            format!(
                "{name} is in quarantine for another {} s",
                left.as_millis().div_ceil(1000)
            ),
            "do not restart another member until this one votes",
        ),
        MemberState::Unavailable(cause) => Check::warn(
            MEMBER,
            format!("{name} cannot vote: {cause}"),
            "use separate standalone primaries with maxmemory-policy noeviction, and the same \
             --lock-quorum-url and --lock-quorum-max-lease on every server",
        ),
    }
}

fn check_majority(states: &[(String, MemberState)]) -> Check {
    let count = |wanted: MemberState| states.iter().filter(|(_, s)| *s == wanted).count();
    let (voting, all) = (count(MemberState::Voting), states.len());
    let finding = format!("{voting} of {all} members are voting");
    if voting > all / 2 {
        Check::ok(CHECK, finding)
    } else if count(MemberState::Unused) == all {
        Check::ok(CHECK, format!("all {all} members are ready for first use"))
    } else {
        Check::fail(
            CHECK,
            format!("{finding}, so lock requests fail"),
            "restore the members listed above, and wait for their quarantine to end",
        )
    }
}
