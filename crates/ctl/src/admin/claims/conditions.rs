//! Decides which rows of an export mean a payment or its reversal.

use std::collections::{BTreeMap, BTreeSet};

use super::export::{Export, Row, is_same_text};
use crate::terminal::output::note;

const MAX_VALUES_SHOWN: usize = 10;

pub(super) const PAID: &str = "paid";
pub(super) const PAID_WITH_OTHERS: &str = "paid-with-other-rows";
pub(super) const REVERSED: &str = "reversed";
pub(super) const MISSING: &str = "missing";

/// A column's name and a value.
pub(super) type Condition = (String, String);

pub(super) fn parse(text: &str) -> Result<Condition, &'static str> {
    let (column, value) = text
        .split_once('=')
        .ok_or("expected COLUMN=VALUE, such as Status=succeeded")?;
    Ok((column.to_owned(), value.to_owned()))
}

/// Values by column.
type Values<'a> = BTreeMap<usize, Vec<&'a str>>;

pub(super) struct Conditions<'a> {
    /// A row is paid if every column has one of its values.
    paid: Values<'a>,
    /// A row is a reversal if any column has.
    reversed: Values<'a>,
}

impl<'a> Conditions<'a> {
    /// Fails if no row is paid, because a misspelled value would report every claim as not paid.
    pub(super) fn new(
        paid: &'a [Condition],
        reversed: &'a [Condition],
        export: &Export,
    ) -> Result<Self, String> {
        let conditions = Self {
            paid: by_column(paid, export)?,
            reversed: by_column(reversed, export)?,
        };
        for condition in paid {
            warn_if_absent(condition, export)?;
        }
        // Most kinds of reversal are absent from any one export.
        if let Some(first) = reversed.first()
            && !export.rows.iter().any(|row| conditions.is_reversal(row))
        {
            warn_if_absent(first, export)?;
        }
        match export.rows.iter().any(|row| conditions.is_paid(row)) {
            true => Ok(conditions),
            false => Err(format!(
                "none of its {} rows is paid; check --paid",
                export.rows.len()
            )),
        }
    }

    pub(super) fn names_reversals(&self) -> bool {
        !self.reversed.is_empty()
    }

    pub(super) fn is_paid(&self, row: &Row) -> bool {
        self.paid.iter().all(|(n, values)| has(row, *n, values))
    }

    fn is_reversal(&self, row: &Row) -> bool {
        self.reversed.iter().any(|(n, values)| has(row, *n, values))
    }

    /// The result for the rows of one ID, and the paid row if that can be planned.
    pub(super) fn classify<'r>(&self, rows: &[&'r Row]) -> (&'static str, Option<&'r Row>) {
        let is_payment = |row: &&Row| self.is_paid(row) && !self.is_reversal(row);
        match Vec::from_iter(rows.iter().copied().filter(is_payment))[..] {
            [] if rows.is_empty() => (MISSING, None),
            [_, _, ..] => ("paid-twice", None),
            _ if rows.iter().any(|row| self.is_reversal(row)) => (REVERSED, None),
            [] => ("no-paid-row", None),
            [row] if rows.len() == 1 => (PAID, Some(row)),
            [row] => (PAID_WITH_OTHERS, Some(row)),
        }
    }

    /// Lists the rows with the values that decide about them.
    pub(super) fn describe(&self, rows: &[&Row]) -> String {
        let columns = BTreeSet::from_iter(self.paid.keys().chain(self.reversed.keys()));
        let rows = rows.iter().map(|row| {
            let values = columns.iter().map(|n| format!(" {:?}", row.cell(**n)));
            format!("line {}{}", row.line, String::from_iter(values))
        });
        Vec::from_iter(rows).join(", ")
    }
}

fn by_column<'a>(conditions: &'a [Condition], export: &Export) -> Result<Values<'a>, String> {
    let mut values = Values::new();
    for (name, value) in conditions {
        values.entry(export.column(name)?).or_default().push(value);
    }
    Ok(values)
}

fn has(row: &Row, column: usize, values: &[&str]) -> bool {
    (values.iter()).any(|value| is_same_text(row.cell(column), value))
}

fn warn_if_absent((name, value): &Condition, export: &Export) -> Result<(), String> {
    let column = export.column(name)?;
    let seen = BTreeSet::from_iter(export.rows.iter().map(|row| row.cell(column)));
    if !seen.iter().any(|cell| is_same_text(cell, value)) {
        let seen = Vec::from_iter(seen.iter().take(MAX_VALUES_SHOWN));
        note(format_args!(
            "warning: no row has {value:?} in column {name:?}; found {seen:?}"
        ));
    }
    Ok(())
}
