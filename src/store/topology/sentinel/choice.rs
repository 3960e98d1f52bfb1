//! Decides which Sentinels to believe. No decision depends on their order in the URL.

use super::report::Report;
use crate::store::topology::REPLACEMENT_DELAY;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

/// How long a majority must contradict the known primary before a lower epoch is accepted, as after
/// the Sentinels were rebuilt. They exchange their configurations every two seconds.
const EPOCH_RESET_DELAY: Duration = Duration::from_secs(5);

/// The choice of a starting instance: the newest primary of the deployment with the most Sentinels.
/// `None` if there is a tie.
pub(in crate::store) fn first_choice<'a>(reports: &[&'a Report]) -> Option<&'a Report> {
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
    /// The IDs in the last report from each address that was of this deployment.
    ids: HashMap<String, HashSet<String>>,
    /// Whether a majority of the listed Sentinels has ever been of this deployment.
    is_confirmed: bool,
    contradicted_since: Option<Instant>,
}

impl Choice {
    /// Whether the report is from a Sentinel of the chosen deployment.
    pub(super) fn knows(&self, report: &Report) -> bool {
        let marker = (self.marker.iter()).filter(|_| self.marker != self.former_marker);
        let mut ids = self.ids.values().flatten().chain(marker);
        (self.current.as_ref()).is_some_and(|current| current.primary == report.primary)
            || ids.any(|id| report.ids.contains(id))
    }

    /// Takes the latest report of each responsive Sentinel, and whether the primary is unreachable.
    pub(super) fn update(&mut self, reports: &[&Report], is_down: bool, now: Instant) {
        if self.current.is_none() {
            self.adopt(first_choice(reports));
        }
        let (mut known, mut unknown) = (Vec::<&Report>::new(), Vec::new());
        let mut listed_and_known = 0;
        for &report in reports {
            let is_listed = self.listed.contains(&report.sentinel);
            if self.knows(report) {
                listed_and_known += usize::from(is_listed);
                known.push(report);
            } else if is_listed {
                unknown.push(report);
            }
        }
        let ids = known.iter().map(|r| (r.sentinel.clone(), r.ids.clone()));
        self.ids.extend(ids);
        self.is_confirmed |= listed_and_known > self.listed.len() / 2;

        let since = self.contradicted_since.take().unwrap_or(now);
        let known = distinct(&known);
        let change = (self.successor(&known)).or(self.replacement(&known, &unknown, is_down));
        match change {
            Some((_, delay)) if now < since + delay => self.contradicted_since = Some(since),
            Some((next, _)) if self.knows(next) => self.current = Some(next.clone()),
            Some((next, _)) => self.adopt(Some(next)),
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
        if !self.is_confirmed {
            return Some((next, Duration::ZERO));
        }
        let outvotes =
            votes(unknown, next) > known.len() && known.iter().all(|r| r.epoch == next.epoch);
        (is_down && outvotes).then_some((next, REPLACEMENT_DELAY))
    }

    fn adopt(&mut self, report: Option<&Report>) {
        self.ids = HashMap::from_iter(report.map(|r| (r.sentinel.clone(), r.ids.clone())));
        self.former_marker.clone_from(&self.marker);
        self.current = report.cloned();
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
    /// a primary and an epoch. The primaries a to c share an ID, and x is of another deployment.
    #[test]
    fn choice_among_three_sentinels() {
        for steps in [
            "0 a0 b1 a0 = b; 1 a0 = b; 60 a0 = b; 61 a0 a0 = b; 62 a0 a0 b1 = b; 69 a0 a0 b1 = b",
            "0 b1 b1 = b; 70 c0 c0 = b; 74 c0 c0 = b; 75 c0 c0 = c; 76 a1 = a",
            "0 b0 b0 a0 = b; 1 a0 = b; 60 a0 = b; 61 b0 a0 = b; 62 b0 a0 a0 = a",
            "0 a0 b0 = -; 1 a0 x9 = -; 2 a0 a0 x9 = a; 3 x9 down = a; 60 x9 down = a; 61 b1 x9 = b",
            "0 a0 a0 = a; 1 x9 x9 x9 = a; 60 x9 x9 x9 = a",
            "0 a0 a0 = a; 1 a0 x9 x9 down = a; 60 a0 x9 x9 down = a",
            "0 a5 a5 = a; 1 x0 x0 down = a; 10 x0 x0 down = a; 11 x0 x0 down = x; 12 x0 x0 a5 = x",
            "0 a0 a0 = a; 1 a0 x0 x0 down = a; 11 a0 x0 x0 down = x",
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
            epoch: word[1..].parse().unwrap(),
            peers: None,
            ids: [word.starts_with('x').to_string()].into(),
            role: None,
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
