//! Decides which Sentinels to believe. No decision depends on their order in the URL.

use super::report::{Report, Role};
use crate::store::topology::REPLACEMENT_DELAY;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

/// How long a majority must contradict the known primary before a lower epoch is accepted, as after
/// the Sentinels were rebuilt. They exchange their configurations every two seconds.
const EPOCH_RESET_DELAY: Duration = Duration::from_secs(5);
/// How long a majority can overturn a first choice that was made without one.
const PROVISIONAL_PERIOD: Duration = Duration::from_secs(60);

/// The choice of a starting instance: the newest primary of the deployment with the most Sentinels.
/// `None` if there is a tie.
pub(crate) fn first_choice<'a>(reports: &[&'a Report]) -> Option<&'a Report> {
    let deployment = |report: &Report| {
        let related = reports.iter().filter(|r| r.is_same_deployment(report));
        Vec::from_iter(related.copied())
    };
    let rank = |report: &Report| {
        let related = deployment(report);
        (related.len(), related.iter().map(|r| r.role).max())
    };
    let largest = best(reports, rank, Report::is_same_deployment)?;
    newest(&deployment(largest))
}

fn newest<'a>(reports: &[&'a Report]) -> Option<&'a Report> {
    let rank = |report: &Report| (report.epoch, votes(reports, report), report.role);
    best(reports, rank, |a, b| a.primary == b.primary)
}

/// The report with the highest rank, if all of that rank agree.
fn best<'a, R: Ord>(
    reports: &[&'a Report],
    rank: impl Fn(&Report) -> R,
    agree: impl Fn(&Report, &Report) -> bool,
) -> Option<&'a Report> {
    let best = *reports.iter().max_by_key(|report| rank(report))?;
    let is_rival = |other: &&Report| !agree(best, other) && rank(other) == rank(best);
    (!reports.iter().any(is_rival)).then_some(best)
}

fn votes(reports: &[&Report], report: &Report) -> usize {
    let agreeing = reports.iter().filter(|r| r.primary == report.primary);
    agreeing.count()
}

/// The choice of a running instance.
#[derive(Default)]
pub(super) struct Choice {
    /// The Sentinels in the URL.
    pub(super) listed: HashSet<String>,
    pub(super) current: Option<Report>,
    /// The data loss marker that the health check last read.
    pub(super) marker: Option<String>,
    /// The marker of the previous deployment, which `marker` keeps until the next health check.
    former_marker: Option<String>,
    /// Those of the first primary, which also cover the time before it has a marker.
    data_ids: HashSet<String>,
    /// The connection on which each address last proved to be of this deployment.
    connections: HashMap<String, u64>,
    /// Primaries that an unknown Sentinel has named. It can pass them on to the known ones.
    foreign: HashSet<String>,
    provisional_until: Option<Instant>,
    contradicted_since: Option<Instant>,
}

impl Choice {
    /// Whether the report is from a Sentinel of the chosen deployment.
    pub(super) fn knows(&self, report: &Report) -> bool {
        let marker = (self.marker.iter()).filter(|_| self.marker != self.former_marker);
        let mut ids = self.data_ids.iter().chain(marker);
        (self.current.as_ref()).is_some_and(|current| current.primary == report.primary)
            || ids.any(|id| report.data_ids.contains(id))
            || (self.connections.get(&report.sentinel) == Some(&report.connection_id)
                && !self.foreign.contains(&report.primary.to_string()))
    }

    /// Takes the latest report of each responsive Sentinel, and whether the primary is unreachable.
    pub(super) fn update(&mut self, reports: &[&Report], is_down: bool, now: Instant) {
        if self.current.is_none() {
            let Some(first) = first_choice(reports) else {
                return;
            };
            self.adopt(first);
            self.provisional_until = Some(now + PROVISIONAL_PERIOD);
        }
        let (known, mut unknown): (Vec<&Report>, Vec<_>) =
            reports.iter().partition(|r| self.knows(r));
        self.foreign
            .extend(unknown.iter().map(|r| r.primary.to_string()));
        for report in &known {
            self.foreign.remove(&report.primary.to_string());
            self.connections
                .insert(report.sentinel.clone(), report.connection_id);
        }
        unknown.retain(|report| self.listed.contains(&report.sentinel));
        let listed = known.iter().filter(|r| self.listed.contains(&r.sentinel));
        let has_majority = listed.count() > self.listed.len() / 2;
        self.provisional_until
            .take_if(|until| has_majority || now >= *until);

        let since = self.contradicted_since.take().unwrap_or(now);
        let known = distinct(&known);
        let change = (self.successor(&known)).or(self.replacement(&known, &unknown, is_down));
        match change {
            Some((_, delay)) if now < since + delay => self.contradicted_since = Some(since),
            Some((next, _)) if self.knows(next) => self.current = Some(next.clone()),
            Some((next, _)) => self.adopt(next),
            None => {}
        }
    }

    /// Another primary or epoch of this deployment, and for how long it must be reported.
    fn successor<'a>(&self, known: &[&'a Report]) -> Option<(&'a Report, Duration)> {
        let (current, next) = (self.current.as_ref()?, newest(known)?);
        // One Sentinel that has peers is no majority, even if it is the only one listed.
        let sentinels = (self.listed.len().max(known.len())).max(2 * usize::from(next.has_peers()));
        let has_majority = votes(known, next) > sentinels / 2;
        if next.epoch < current.epoch {
            return has_majority.then_some((next, EPOCH_RESET_DELAY));
        }
        let wins = next.epoch > current.epoch || (has_majority && next.primary != current.primary);
        wins.then_some((next, Duration::ZERO))
    }

    /// Like `successor`, for a deployment that has replaced this one.
    fn replacement<'a>(
        &self,
        known: &[&Report],
        unknown: &[&'a Report],
        is_down: bool,
    ) -> Option<(&'a Report, Duration)> {
        let next = first_choice(unknown).filter(|r| votes(unknown, r) > self.listed.len() / 2)?;
        if next.role != Some(Role::Primary) {
            return None;
        }
        if self.provisional_until.is_some() {
            return Some((next, Duration::ZERO));
        }
        // A known Sentinel must first have its chance to fail over.
        let is_outvoted = |report: &&Report| report.is_stuck && report.epoch == next.epoch;
        let wins = votes(unknown, next) > known.len() && known.iter().all(is_outvoted);
        (is_down && wins).then_some((next, REPLACEMENT_DELAY))
    }

    fn adopt(&mut self, report: &Report) {
        self.connections.clear();
        self.data_ids.clone_from(&report.data_ids);
        self.former_marker.clone_from(&self.marker);
        self.current = Some(report.clone());
    }
}

/// One report per Sentinel.
fn distinct<'a>(reports: &[&'a Report]) -> Vec<&'a Report> {
    let mut distinct: Vec<&Report> = Vec::new();
    for report in reports {
        if !distinct.iter().any(|other| other.is_same_sentinel(report)) {
            distinct.push(report);
        }
    }
    distinct
}

#[cfg(test)]
mod tests {
    use super::*;
    use redis::ConnectionAddr;

    /// A step is `second reports = choice`, with `down` if the primary is unreachable. A report is
    /// a primary and an epoch. The primaries a to c share their data. Only a Sentinel that names x has
    /// a new connection, unless it is marked `+`. One that is marked `!` cannot fail over.
    #[test]
    fn choice_among_three_sentinels() {
        for steps in [
            "0 a0 b1 a0 = b; 1 a0 = b; 60 a0 = b; 61 a0 a0 = b; 62 a0 a0 b1 = b; 69 a0 a0 b1 = b",
            "0 b1 b1 = b; 70 c0 c0 = b; 74 c0 c0 = b; 75 c0 c0 = c; 76 a1 = a",
            "0 b0 b0 a0 = b; 1 a0 = b; 60 a0 = b; 61 b0 a0 = b; 62 b0 a0 a0 = a",
            "0 a0 b0 = -; 1 a0 x9 = -; 2 a0 a0 x9 = a; 3 x9 down = a; 60 x9 down = a; 61 b1 x9 = b",
            "0 a0 a0 = a; 1 x9 x9 x9 = a; 60 x9 x9 x9 = a",
            "0 a0 a0 = a; 1 a0! x9 x9 down = a; 60 a0! x9 x9 down = a",
            "0 a5 a5 = a; 1 x0 x0 down = a; 10 x0 x0 down = a; 11 x0 x0 down = x; 12 x0 x0 a5 = x",
            "0 a0 a0 = a; 1 a0 x0 x0 down = a; 30 a0! x0 x0 down = a; 40 a0! x0 x0 down = x",
            "0 a0 a0 a0 = a; 1 a0 a0 x9 = a; 2 x9+ x9+ x9 = a; 60 x9+ x9+ x9 = a",
            "0 a0 a0 a0 = a; 1 x1+ a0 a0 = x",
            "0 a0 = a; 60 a0 x0 x0 = a",
            "0 x9 = x; 1 x9 a0 a0 = a; 2 x9 a0 a0 = a",
        ] {
            for is_reversed in [false, true] {
                run(steps, is_reversed);
            }
        }
    }

    fn run(steps: &str, is_reversed: bool) {
        let address = |host: &str| ConnectionAddr::Tcp(host.to_owned(), 1);
        let (mut choice, start) = (Choice::default(), Instant::now());
        choice.listed = (0..3).map(|port| port.to_string()).collect();
        let report = |(word, port): (&str, u16)| Report {
            sentinel: port.to_string(),
            primary: address(&word[..1]),
            epoch: word[1..2].parse().unwrap(),
            peers: None,
            is_failing_over: false,
            silence: Duration::ZERO,
            is_stuck: word.ends_with('!'),
            connection_id: (word.starts_with('x') && !word.ends_with('+')).into(),
            run_ids: ["a shared peer".to_owned()].into(),
            data_ids: [word.starts_with('x').to_string()].into(),
            role: Some(Role::Primary),
        };
        for step in steps.split("; ") {
            let (input, expected) = step.split_once(" = ").unwrap();
            let mut words = input.trim_end_matches(" down").split(' ');
            let now = start + Duration::from_secs(words.next().unwrap().parse().unwrap());
            let mut reports = Vec::from_iter(words.zip(0..).map(report));
            if is_reversed {
                reports.reverse();
            }
            choice.update(&Vec::from_iter(&reports), input.ends_with("down"), now);
            let chosen = (choice.current.clone()).map_or(address("-"), |r| r.primary);
            assert_eq!(chosen, address(expected), "{step} in {steps}");
        }
    }
}
