//! Formats benchmark results as a table or JSON.

use std::process::ExitCode;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};

use super::runner::Measurement;
use super::stats::ErrorCount;
use crate::terminal::output::Format;
use crate::terminal::table::Table;
use crate::terminal::{output, table};
use crate::{Error, exit};

pub(super) struct Report<'a> {
    /// The plural name of a round, such as "pairs".
    pub(super) unit: &'static str,
    /// The RPCs of one round, in order.
    pub(super) calls: &'a [&'static str],
    /// Benchmark-specific fields.
    pub(super) extra: Vec<(&'static str, Value)>,
    pub(super) measured: &'a Measurement,
}

/// JSON key, column heading and quantile.
const QUANTILES: [(&str, &str, f64); 3] = [
    ("p50Us", "P50", 0.5),
    ("p99Us", "P99", 0.99),
    ("p999Us", "P99.9", 0.999),
];

impl Report<'_> {
    /// Prints the report and returns the exit code.
    pub(super) fn print(&self, format: Format) -> Result<ExitCode, Error> {
        match format {
            Format::Json => output::line(&self.json().to_string())?,
            Format::Table => output::write(self.text().as_bytes())?,
        }
        Ok(match self.measured.signal {
            Some(signal) => signal.exit_code(),
            None if self.measured.stats.failed > 0 => ExitCode::from(exit::CHECK_FAILED),
            None => ExitCode::SUCCESS,
        })
    }

    fn per_second(&self) -> f64 {
        let seconds = self.measured.elapsed.as_secs_f64();
        if seconds > 0.0 {
            self.measured.stats.done as f64 / seconds
        } else {
            0.0
        }
    }

    fn json(&self) -> Value {
        let stats = &self.measured.stats;
        let calls = self.calls.iter().zip(&stats.latencies);
        let calls: Map<_, _> = calls
            .map(|(call, latencies)| ((*call).to_owned(), latencies_json(latencies)))
            .collect();
        let errors = stats.errors.iter().map(|(code, seen)| {
            let ErrorCount { count, first } = seen;
            json!({"code": code, "count": count, "first": first})
        });
        let mut response = json!({
            "counted": self.unit,
            "done": stats.done,
            "failed": stats.failed,
            "seconds": to_digits(self.measured.elapsed.as_secs_f64(), 3),
            "perSecond": to_digits(self.per_second(), 1),
            "calls": calls,
            "errors": errors.collect::<Vec<_>>(),
        });
        for (name, value) in &self.extra {
            response[*name] = value.clone();
        }
        response
    }

    fn text(&self) -> String {
        let stats = &self.measured.stats;
        let seconds = self.measured.elapsed.as_secs_f64();
        let done = format!("{} in {seconds:.1} s", stats.done);
        let mut figures = vec![
            (self.unit, done),
            ("per second", format!("{:.1}", self.per_second())),
            ("failed", stats.failed.to_string()),
        ];
        let extra = self.extra.iter();
        figures.extend(extra.map(|(name, value)| (*name, output::text(value))));
        let mut text = table::pairs(&figures);
        let rows: Vec<_> = self
            .calls
            .iter()
            .zip(&stats.latencies)
            .filter(|(_, latencies)| !latencies.is_empty())
            .map(|(call, latencies)| {
                let quantiles = QUANTILES.iter();
                let quantiles = quantiles
                    .map(|(_, _, part)| format_latency(latencies.value_at_quantile(*part)));
                [(*call).to_owned(), format_latency(latencies.mean() as u64)]
                    .into_iter()
                    .chain(quantiles)
                    .chain([format_latency(latencies.max()), latencies.len().to_string()])
                    .collect()
            })
            .collect();
        if !rows.is_empty() {
            let quantiles = QUANTILES.iter().map(|(_, name, _)| *name);
            let header = ["CALL", "MEAN"].into_iter().chain(quantiles);
            text.push('\n');
            text.push_str(&Table::new(header.chain(["MAX", "COUNT"]).collect()).page(&rows));
        }
        let rows: Vec<_> = stats
            .errors
            .iter()
            .map(|(code, seen)| {
                let first = output::printable(&seen.first);
                vec![seen.count.to_string(), code.clone(), first]
            })
            .collect();
        if !rows.is_empty() {
            text.push('\n');
            text.push_str(&Table::new(vec!["FAILED", "CODE", "FIRST ERROR"]).page(&rows));
        }
        text
    }
}

fn latencies_json(latencies: &Histogram<u64>) -> Value {
    let mut fields = Map::new();
    fields.insert("answers".to_owned(), latencies.len().into());
    if !latencies.is_empty() {
        fields.insert("meanUs".to_owned(), to_digits(latencies.mean(), 1));
        for (name, _, part) in QUANTILES {
            fields.insert(name.to_owned(), latencies.value_at_quantile(part).into());
        }
        fields.insert("maxUs".to_owned(), latencies.max().into());
    }
    fields.into()
}

/// The ratio of p99.9 to mean latency.
pub(super) fn spread(latencies: &Histogram<u64>) -> Value {
    to_digits(
        latencies.value_at_quantile(0.999) as f64 / latencies.mean(),
        2,
    )
}

fn to_digits(value: f64, digits: i32) -> Value {
    let unit = 10_f64.powi(digits);
    json!((value * unit).round() / unit)
}

/// Formats microseconds with three significant digits.
fn format_latency(micros: u64) -> String {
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
        let format_latency = [7, 999, 1000, 12_345, 123_456, 1_234_567].map(format_latency);
        assert_eq!(
            format_latency,
            ["7 µs", "999 µs", "1.00 ms", "12.3 ms", "123 ms", "1.23 s"]
        );
    }
}
