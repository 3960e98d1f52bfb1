//! What a measurement came to, for people and for programs.

use std::process::ExitCode;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};

use super::run::Measured;
use super::stats::Seen;
use crate::cli::output::{self, Format};
use crate::cli::table::{self, Table};
use crate::cli::{Error, exit};

/// A measurement, to be printed.
pub(super) struct Report<'a> {
    /// What was counted, such as pairs.
    pub(super) what: &'static str,
    /// The calls of each, in turn.
    pub(super) calls: &'a [&'static str],
    /// What else there is to say.
    pub(super) more: Vec<(&'static str, Value)>,
    pub(super) measured: &'a Measured,
}

/// Of all times the one that so many in a hundred were not above.
const QUANTILES: [(&str, &str, f64); 3] = [
    ("p50Us", "P50", 0.5),
    ("p99Us", "P99", 0.99),
    ("p999Us", "P99.9", 0.999),
];

impl Report<'_> {
    /// Prints it, and tells the exit code.
    pub(super) fn print(&self, format: Format) -> Result<ExitCode, Error> {
        match format {
            Format::Json => output::line(&self.json().to_string())?,
            Format::Table => output::write(self.text().as_bytes())?,
        }
        Ok(match self.measured.signal {
            Some(signal) => signal.exit_code(),
            None if self.measured.tally.failed > 0 => ExitCode::from(exit::FAULTY),
            None => ExitCode::SUCCESS,
        })
    }

    fn per_second(&self) -> f64 {
        let seconds = self.measured.lasted.as_secs_f64();
        if seconds > 0.0 {
            self.measured.tally.done as f64 / seconds
        } else {
            0.0
        }
    }

    fn json(&self) -> Value {
        let tally = &self.measured.tally;
        let calls = self.calls.iter().zip(&tally.times);
        let calls: Map<_, _> = calls
            .map(|(call, times)| ((*call).to_owned(), times_json(times)))
            .collect();
        let errors = tally.problems.iter().map(|(code, seen)| {
            let Seen { count, first } = seen;
            json!({"code": code, "count": count, "first": first})
        });
        let mut answer = json!({
            "counted": self.what,
            "done": tally.done,
            "failed": tally.failed,
            "seconds": to_digits(self.measured.lasted.as_secs_f64(), 3),
            "perSecond": to_digits(self.per_second(), 1),
            "calls": calls,
            "errors": errors.collect::<Vec<_>>(),
        });
        for (name, value) in &self.more {
            answer[*name] = value.clone();
        }
        answer
    }

    fn text(&self) -> String {
        let tally = &self.measured.tally;
        let seconds = self.measured.lasted.as_secs_f64();
        let done = format!("{} in {seconds:.1} s", tally.done);
        let mut figures = vec![
            (self.what, done),
            ("per second", format!("{:.1}", self.per_second())),
            ("failed", tally.failed.to_string()),
        ];
        let more = self.more.iter();
        figures.extend(more.map(|(name, value)| (*name, output::text(value))));
        let mut text = table::pairs(&figures);
        let rows: Vec<_> = self
            .calls
            .iter()
            .zip(&tally.times)
            .filter(|(_, times)| !times.is_empty())
            .map(|(call, times)| {
                let quantiles = QUANTILES.iter();
                let quantiles = quantiles.map(|(_, _, part)| shown(times.value_at_quantile(*part)));
                [(*call).to_owned(), shown(times.mean() as u64)]
                    .into_iter()
                    .chain(quantiles)
                    .chain([shown(times.max()), times.len().to_string()])
                    .collect()
            })
            .collect();
        if !rows.is_empty() {
            let quantiles = QUANTILES.iter().map(|(_, name, _)| *name);
            let header = ["CALL", "MEAN"].into_iter().chain(quantiles);
            text.push('\n');
            text.push_str(&Table::new(header.chain(["MAX", "ANSWERS"]).collect()).page(&rows));
        }
        let rows: Vec<_> = tally
            .problems
            .iter()
            .map(|(code, seen)| {
                let first = output::printable(&seen.first);
                vec![seen.count.to_string(), code.clone(), first]
            })
            .collect();
        if !rows.is_empty() {
            text.push('\n');
            text.push_str(&Table::new(vec!["FAILED", "CODE", "THE FIRST OF THEM"]).page(&rows));
        }
        text
    }
}

fn times_json(times: &Histogram<u64>) -> Value {
    let mut fields = Map::new();
    fields.insert("answers".to_owned(), times.len().into());
    // Of no answer there is no time.
    if !times.is_empty() {
        fields.insert("meanUs".to_owned(), to_digits(times.mean(), 1));
        for (name, _, part) in QUANTILES {
            fields.insert(name.to_owned(), times.value_at_quantile(part).into());
        }
        fields.insert("maxUs".to_owned(), times.max().into());
    }
    fields.into()
}

/// How much longer than the mean the longest took, but for one in a thousand.
pub(super) fn spread(times: &Histogram<u64>) -> Value {
    to_digits(times.value_at_quantile(0.999) as f64 / times.mean(), 2)
}

fn to_digits(value: f64, digits: i32) -> Value {
    let unit = 10_f64.powi(digits);
    json!((value * unit).round() / unit)
}

/// Microseconds for people, to three digits.
fn shown(micros: u64) -> String {
    let time = Duration::from_micros(micros);
    let (value, unit) = match micros {
        0..1000 => return format!("{micros} µs"),
        1000..1_000_000 => (time.as_secs_f64() * 1e3, "ms"),
        _ => (time.as_secs_f64(), "s"),
    };
    let digits = match value {
        ..10.0 => 2,
        ..100.0 => 1,
        _ => 0,
    };
    format!("{value:.digits$} {unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_shown_in_the_unit_that_fits() {
        let shown = [7, 999, 1000, 12_345, 123_456, 1_234_567].map(shown);
        assert_eq!(
            shown,
            ["7 µs", "999 µs", "1.00 ms", "12.3 ms", "123 ms", "1.23 s"]
        );
    }
}
