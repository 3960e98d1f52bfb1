//! Decides what the rows of an export prove about a claim.

use std::collections::{BTreeSet, HashMap};

use claimlock_client::proto::ClaimInfo;

use super::super::records::claim::full_name;
use super::super::records::ids::{clean, fold};
use super::export::Row;
use super::ids::CallArg;

/// The precision of a number in a spreadsheet.
const SPREADSHEET_DIGITS: usize = 15;

pub(super) struct Join<'a> {
    call: &'a CallArg,
    by_id: HashMap<String, Entry<'a>>,
}

/// What is known about one ID of the export.
#[derive(Default)]
struct Entry<'a> {
    rows: Vec<&'a Row>,
    /// The claims that the rows could belong to.
    owners: BTreeSet<[String; 3]>,
}

impl<'a> Join<'a> {
    pub(super) fn new(rows: &'a [Row], column: usize, call: &'a CallArg) -> Self {
        let mut by_id = HashMap::<_, Entry<'_>>::new();
        for row in rows.iter().filter(|row| !row.cell(column).is_empty()) {
            by_id
                .entry(fold(row.cell(column)))
                .or_default()
                .rows
                .push(row);
        }
        Self { call, by_id }
    }

    fn ids(&self, claim: &ClaimInfo) -> Vec<String> {
        [vec![fold(&claim.key)], self.call.ids(claim)].concat()
    }

    /// Must be called for every claim, in any state, before [`Self::rows`].
    pub(super) fn add_owner(&mut self, claim: &ClaimInfo) {
        for id in self.ids(claim).into_iter().chain(altered(&claim.key)) {
            if let Some(entry) = self.by_id.get_mut(&id) {
                entry.owners.insert(full_name(claim));
            }
        }
    }

    /// The claim's rows, or why they are ambiguous.
    pub(super) fn rows(&self, claim: &ClaimInfo) -> Result<Vec<&'a Row>, String> {
        let (name, mut rows) = (full_name(claim), Vec::<&Row>::new());
        for entry in self.ids(claim).iter().filter_map(|id| self.by_id.get(id)) {
            if let Some([tenant, scope, key]) = entry.owners.iter().find(|owner| **owner != name) {
                let line = entry.rows[0].line;
                return Err(format!(
                    "line {line} also fits key {key:?} in scope {scope:?} of tenant {tenant}"
                ));
            }
            rows.extend(&entry.rows);
        }
        require_whole(&rows)?;
        let mut others = altered(&claim.key);
        others.retain(|id| *id != fold(&claim.key));
        match others.iter().find_map(|id| self.by_id.get(id)) {
            Some(entry) => Err(format!(
                "line {} may be this key, altered by a spreadsheet",
                entry.rows[0].line
            )),
            None => Ok(rows),
        }
    }
}

pub(super) fn require_whole(rows: &[&Row]) -> Result<(), String> {
    match rows.iter().find(|row| row.may_be_merged) {
        Some(Row { line, .. }) => Err(format!(
            "a stray quote may have joined line {line} with the next"
        )),
        None => Ok(()),
    }
}

/// What a key can become in a spreadsheet: trimmed, or read as a number.
fn altered(key: &str) -> Vec<String> {
    let key = clean(key);
    let mut forms = vec![fold(key)];
    if key.bytes().all(|byte| byte.is_ascii_digit()) {
        let digits = key.trim_start_matches('0');
        let width = digits.len().max(1);
        forms.push(format!("{digits:0<width$.SPREADSHEET_DIGITS$}"));
    } else if let Ok(number) = key.parse::<f64>() {
        forms.push(number.to_string());
    }
    forms
}
