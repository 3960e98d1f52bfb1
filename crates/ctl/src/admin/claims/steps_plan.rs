//! `claimlock claims match --steps-plan`: joins an export with the calls that have no result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::super::records::describe::{Line, json_line};
use super::super::records::ids::{is_in_tenant, parse_reference};
use super::conditions::{Conditions, MISSING, PAID, PAID_WITH_OTHERS, REVERSED};
use super::export::Row;
use super::join::require_whole;
use super::summary::Summary;
use super::template::Template;
use crate::Error;
use crate::terminal::humanize::text;
use crate::terminal::output::note;
use claimlock_common::application::{Database, Found, State};

const OTHER_ROWS: &str = "other-rows";

pub(super) struct StepsPlan<'a> {
    pub(super) database: &'a Database,
    pub(super) conditions: &'a Conditions<'a>,
    pub(super) template: Template<'a>,
    /// The template fits the calls of only this name.
    pub(super) name: &'a str,
    pub(super) only_tenant: Option<&'a str>,
}

impl StepsPlan<'_> {
    /// Reports each call's result, and returns the plan. `column` has the references.
    pub(super) async fn build(&self, rows: &[Row], column: usize) -> Result<String, Error> {
        let mut by_reference = BTreeMap::<String, Vec<&Row>>::new();
        for row in rows {
            if let Ok(reference) = parse_reference(row.cell(column)) {
                by_reference.entry(reference).or_default().push(row);
            }
        }
        let exported = Vec::from_iter(by_reference.keys().cloned());
        let (mut plan, mut summary, mut left_out) = (String::new(), Summary::default(), 0);
        for found in self.candidates(&exported).await? {
            let call = &found.entry;
            if call.name != self.name || self.only_tenant.is_some_and(|t| !is_in_tenant(call, t)) {
                left_out += usize::from(call.state == State::Pending);
                continue;
            }
            let rows = by_reference.remove(&call.reference).unwrap_or_default();
            let (result, paid) = self.conditions.classify(&rows);
            let is_expected = match call.state {
                State::Recorded if found.history.first(State::Unfinished).is_none() => {
                    result != "paid-twice"
                }
                State::Recorded => ![REVERSED, "paid-twice"].contains(&result),
                State::Unsent => !rows.iter().any(|row| self.conditions.is_paid(row)),
                _ => false,
            };
            if is_expected {
                continue;
            }
            let detail = self.conditions.describe(&rows);
            let (result, detail) = match (require_whole(&rows), paid) {
                (Err(why), _) => ("ambiguous", why),
                (_, None) => (result, detail),
                _ if result != PAID && !self.conditions.names_reversals() => (OTHER_ROWS, detail),
                (_, Some(paid)) => match self.line(&found, paid, rows) {
                    Ok(line) => {
                        plan += &line;
                        (result, detail)
                    }
                    Err(why) => ("unusable-row", why),
                },
            };
            let cells = [&*call.reference, &call.key, &call.scope, result, &detail];
            summary.add(result, cells.map(text).into());
        }
        self.report(&summary, left_out);
        Ok(plan)
    }

    /// The pending calls; those with a ruled-out try, which the provider may now report; and
    /// those of unfinished functions, which would create an order despite a refund.
    async fn candidates(&self, exported: &[String]) -> Result<Vec<Found>, Error> {
        let database = self.database;
        let mut references = BTreeSet::from_iter(database.ruled_out(exported).await?);
        references.extend(database.list(State::Pending, Duration::ZERO).await?);
        let functions = database.list(State::Unfinished, Duration::ZERO).await?;
        for Found { history, .. } in database.find(&functions).await? {
            let calls = history.begun().filter(|step| step.state == State::Recorded);
            references.extend(calls.map(|call| call.reference.clone()));
        }
        Ok(database.find(&Vec::from_iter(references)).await?)
    }

    fn line(&self, found: &Found, paid: &Row, mut rows: Vec<&Row>) -> Result<String, String> {
        let result = self.template.fill(paid)?;
        rows.retain(|row| row.line != paid.line);
        let mut line = Line::new(&found.entry, &found.history);
        line.result = Some(&result);
        line.other_rows = self.conditions.describe(&rows);
        Ok(json_line(&line))
    }

    fn report(&self, summary: &Summary, left_out: usize) {
        let (name, database) = (self.name, &self.database.name);
        let counts = summary.print(vec!["REFERENCE", "KEY", "SCOPE", "RESULT", "DETAIL"]);
        let planned = summary.count(PAID) + summary.count(PAID_WITH_OTHERS);
        note(format_args!(
            "calls named {name:?} in database {database}: {counts}; {planned} are in the steps plan"
        ));
        if left_out > 0 {
            note(format_args!(
                "{left_out} other pending calls were not checked, because of --call or --tenant"
            ));
        }
        if self.template.is_constant() {
            note("warning: --result has no {{COLUMN}}, so every call gets the same result");
        }
        summary.explain(
            MISSING,
            "a missing call may still be paid, so it stays pending; match a later export",
        );
        summary.explain(
            OTHER_ROWS,
            "other rows may be refunds; to plan those calls, name the reversals with --reversed",
        );
        summary.explain(
            PAID_WITH_OTHERS,
            "warning: the steps plan has calls with other rows; check that --reversed names every \
             reversal among them, or a refunded customer gets an order",
        );
        summary.explain(
            REVERSED,
            "warning: the function of a reversed call can still create its order; stop it with \
             claimlock steps end REFERENCE. Then record a result that your code treats as declined",
        );
    }
}
