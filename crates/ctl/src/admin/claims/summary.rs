//! The report of `claims match` on standard error.

use std::collections::BTreeMap;
use std::io::{self, Write as _};

use crate::terminal::output::note;
use crate::terminal::table::Table;

/// Table rows by result.
#[derive(Default)]
pub(super) struct Summary(BTreeMap<&'static str, Vec<Vec<String>>>);

impl Summary {
    pub(super) fn add(&mut self, result: &'static str, row: Vec<String>) {
        self.0.entry(result).or_default().push(row);
    }

    pub(super) fn count(&self, result: &str) -> usize {
        self.0.get(result).map_or(0, Vec::len)
    }

    /// Prints the rows, and returns their counts as text.
    pub(super) fn print(&self, header: Vec<&'static str>) -> String {
        let rows = Vec::from_iter(self.0.values().flatten().cloned());
        // A failed write to standard error cannot be reported.
        let _ = io::stderr().write_all(Table::new(header).page(&rows).as_bytes());
        let counts = (self.0.iter()).map(|(name, rows)| format!("{} {name}", rows.len()));
        match rows.is_empty() {
            true => "none".to_owned(),
            false => Vec::from_iter(counts).join(", "),
        }
    }

    /// Prints the explanation if any row has that result.
    pub(super) fn explain(&self, result: &str, explanation: &str) {
        if self.count(result) > 0 {
            note(explanation);
        }
    }
}
