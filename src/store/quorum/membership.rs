//! Health checks of the members, and their admission after a quarantine.

use super::Quorum;
use super::member::{Action, Marker, Member, MemberState};
use crate::metrics::{Metrics, TenantLimit};
use crate::store::{BadUrl, ConnectOptions, StoreSettings, WATCH_LOG_TARGET};
use claimlock_common::log_throttle::health::HealthLog;
use claimlock_domain::duration::{Millis, Retention};
use futures_util::future::join_all;
use std::time::{Duration, Instant};
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// One member must not delay the checks of the others until they accept other settings.
const MAX_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

impl Quorum {
    /// Runs health checks until all receivers are dropped. The value is whether a majority votes.
    pub(crate) fn watch(&self) -> watch::Receiver<bool> {
        let (up, receiver) = watch::channel(false);
        let quorum = self.clone();
        tokio::spawn(async move {
            let mut logs = Vec::from_iter(quorum.members.iter().map(|_| HealthLog::default()));
            while !up.is_closed() {
                let markers = quorum.check_and_admit().await;
                for ((member, marker), log) in quorum.members.iter().zip(markers).zip(&mut logs) {
                    quorum.record(member, marker.state, log);
                }
                let is_up = quorum.has_majority();
                up.send_if_modified(|up| std::mem::replace(up, is_up) != is_up);
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        });
        receiver
    }

    /// Reads the state of each member, by name, without changing it.
    pub(crate) async fn inspect(
        members: Vec<ConnectOptions>,
        max_lease: Duration,
        timeout: Duration,
    ) -> Result<Vec<(String, MemberState)>, BadUrl> {
        let settings = StoreSettings {
            connections: 1,
            batch_size: 1,
            timeout,
            memory: Millis::default(),
            max_retention: Retention::largest(Millis::default()).into(),
        };
        let metrics = Metrics::new("", TenantLimit::none());
        let members = Member::open_all(members, max_lease, &settings, &metrics)?;
        let markers = read_markers(&members, || Action::Read, timeout).await;
        let states = markers.into_iter().map(|marker| marker.state);
        Ok(members.into_iter().map(|m| m.name).zip(states).collect())
    }

    /// Whether a majority voted at the last health check.
    pub(super) fn has_majority(&self) -> bool {
        self.members.iter().filter(|m| m.is_voting()).count() >= self.majority()
    }

    /// Which members vote. Asks them if the last health check found too few.
    pub(super) async fn voters(&self, deadline: Instant) -> Vec<bool> {
        if self.has_majority() {
            return self.members.iter().map(Member::is_voting).collect();
        }
        let timeout = deadline.saturating_duration_since(Instant::now()) / 2;
        let markers = read_markers(&self.members, || Action::Read, timeout).await;
        Vec::from_iter(markers.iter().map(|m| m.state == MemberState::Voting))
    }

    async fn check_and_admit(&self) -> Vec<Marker> {
        let timeout = self.timeout().min(MAX_CHECK_TIMEOUT);
        let before = read_markers(&self.members, || Action::Check, timeout).await;
        if !before.iter().any(awaits_admission) {
            return before;
        }
        // Marks read before a quarantine ended could lack a grant that was still being committed.
        let after = read_markers(&self.members, || Action::Check, timeout).await;
        let Some(mark) = mark_for_admission(&before, &after, self.majority()) else {
            return after;
        };
        let deadline = Instant::now() + timeout;
        let admit = async |((member, before), after): ((&Member, Marker), Marker)| {
            if !awaits_admission(&before) || !awaits_admission(&after) {
                return after;
            }
            let action = Action::Admit(before.quarantine_end, mark);
            member.marker(action, deadline).await
        };
        join_all(self.members.iter().zip(before).zip(after).map(admit)).await
    }

    fn record(&self, member: &Member, state: MemberState, log: &mut HealthLog) {
        let (health, quarantine) = match &state {
            MemberState::Voting => (Ok(()), Duration::ZERO),
            MemberState::Unavailable(cause) => (Err(cause.clone()), Duration::ZERO),
            MemberState::Quarantined(left) if !left.is_zero() => {
                (Err("in quarantine".to_owned()), *left)
            }
            MemberState::Quarantined(_) | MemberState::Unused => {
                let cause = "waiting for the high-water mark of the other members";
                (Err(cause.to_owned()), Duration::ZERO)
            }
        };
        *member.state.lock().expect("mutex poisoned") = state;
        let (member, metrics) = (&member.name, self.main.metrics.quorum());
        metrics.set_member(member, health.is_ok(), quarantine);
        if !log.admit(&health, Instant::now()) {
            return;
        }
        let seconds_left = (!quarantine.is_zero()).then(|| quarantine.as_secs_f64().ceil());
        match health {
            Ok(()) => {
                tracing::info!(target: WATCH_LOG_TARGET, member, "lock quorum member is voting");
            }
            Err(cause) => {
                tracing::warn!(target: WATCH_LOG_TARGET, member, cause, seconds_left, "lock quorum member is not voting");
            }
        }
    }
}

async fn read_markers(
    members: &[Member],
    action: impl Fn() -> Action,
    timeout: Duration,
) -> Vec<Marker> {
    let deadline = Instant::now() + timeout;
    let mut markers = join_all(members.iter().map(|m| m.marker(action(), deadline))).await;
    for index in 0..markers.len() {
        let run_id = &markers[index].run_id;
        let is_same = |other: &Marker| !run_id.is_empty() && other.run_id == *run_id;
        if let Some(first) = markers[..index].iter().position(is_same) {
            let cause = format!("is the same server as {}", members[first].name);
            markers[index] = Marker::unavailable(cause);
        }
    }
    markers
}

fn awaits_admission(marker: &Marker) -> bool {
    marker.state == MemberState::Quarantined(Duration::ZERO)
}

/// The high-water mark that a member must adopt to vote, if enough members report theirs: a voting
/// majority, which intersects every majority that committed a grant, or else all of them. In that
/// case every quarantine must have ended, because new members could outvote the old ones' leases.
fn mark_for_admission(before: &[Marker], after: &[Marker], majority: usize) -> Option<i64> {
    let is_voting = |marker: &Marker| marker.state == MemberState::Voting;
    let is_settled = |marker: &Marker| is_voting(marker) || awaits_admission(marker);
    let is_enough = after.iter().filter(|marker| is_voting(marker)).count() >= majority
        || before.iter().chain(after).all(is_settled);
    let highest = after.iter().map(|marker| marker.mark).max();
    highest.filter(|_| is_enough)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admission_needs_a_voting_majority_or_all_members() {
        // Voting, quarantine Ended, in Quarantine, Unavailable.
        for (states, is_admitted) in [
            ("EVV", true),
            ("EEE", true),
            ("EEV", true),
            ("EVU", false),
            ("EEU", false),
            ("EVQ", false),
            ("EVVVU", true),
            ("EVVUU", false),
            ("EEEEQQQ", false),
        ] {
            let marker = |(letter, mark)| Marker {
                mark,
                state: match letter {
                    'V' => MemberState::Voting,
                    'E' => MemberState::Quarantined(Duration::ZERO),
                    'Q' => MemberState::Quarantined(Duration::from_secs(1)),
                    _ => MemberState::Unavailable(String::new()),
                },
                ..Marker::unavailable(String::new())
            };
            let marks = [1, 9, 2, 3, 4, 5, 6];
            let markers = Vec::from_iter(states.chars().zip(marks).map(marker));
            let mark = mark_for_admission(&markers, &markers, markers.len() / 2 + 1);
            assert_eq!(mark, is_admitted.then_some(9), "{states}");
        }
    }
}
