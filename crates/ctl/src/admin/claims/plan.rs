//! `claimlock claims match`.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use claimlock_client::proto::ClaimInfo;
use clap::Args;
use serde_json::Value;

use super::super::records::claim::Claim;
use super::super::records::database::DatabaseArgs;
use super::super::records::{advice, lookup};
use super::conditions::{self, Condition, Conditions, MISSING, PAID_WITH_OTHERS, REVERSED};
use super::export::{Export, Row, is_rounded};
use super::filter::{Selection, note_near_misses};
use super::ids::CallArg;
use super::join::Join;
use super::steps_plan::StepsPlan;
use super::summary::Summary;
use super::template::Template;
use crate::connection::ConnectionArgs;
use crate::terminal::humanize::text;
use crate::terminal::input::{Input, MAX_LIST, usage};
use crate::terminal::output;
use crate::terminal::output::note;
use crate::{Error, exit};

const HELP: &str = concat!(
    "\
Examples:
  Plan to complete the claims that the provider has charged, then do it:
    claimlock claims match charges.csv --call charge --column 'Request ID' \\
      --paid Status=succeeded > plan.jsonl
    claimlock claims resolve --from plan.jsonl --complete --status 201 \\
      --reason 'outage 7: charged'

  Plan to record the results of pending calls, then preview that:
    claimlock claims match charges.csv --call charge --column 'Request ID' \\
      --paid Type=charge --reversed Type=refund --steps-plan calls.jsonl \\
      --result '{\"id\": \"{{Charge ID}}\", \"paid\": true}' > plan.jsonl
    claimlock steps record --from calls.jsonl --reason 'outage 7' --dry-run

Changes nothing. Prints a plan on standard output, and each claim's result on standard error. The \
plan has the claims with exactly one paid row that fits no other claim, and can only complete them. \
Completing a claim skips its handler's remaining work, but does not stop a resumable function.

",
    exit::codes!(
        "
   0  the plan was written, even if it is empty
"
    )
);

/// A step has no operation, and the other filters would hide unfinished payments.
const CLAIM_FILTERS: [&str; 7] = [
    "prefix",
    "operation",
    "route",
    "scope",
    "user",
    "key",
    "max_age",
];

/// Match uncertain claims and pending calls with a provider's CSV export
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Match {
    /// The export; - for standard input
    #[arg(value_name = "PATH")]
    file: Input,

    /// The column with the key or, with --call, the reference or downstream key
    #[arg(long, value_name = "NAME")]
    column: String,

    /// The rows that mean paid; if repeated, each column must have one of its values
    #[arg(long, value_name = "COLUMN=VALUE", value_parser = conditions::parse, required_unless_present = "all_paid")]
    paid: Vec<Condition>,

    /// Every row means paid: the export has no failed or pending charges
    #[arg(long, conflicts_with = "paid")]
    all_paid: bool,

    /// The rows that mean a refund or cancellation, which keeps a payment out of both plans; if
    /// repeated, one condition is enough
    #[arg(long, value_name = "COLUMN=VALUE", value_parser = conditions::parse)]
    reversed: Vec<Condition>,

    /// Also match the pending calls named by --call, and write a plan for steps record to this file
    #[arg(long, value_name = "PATH", requires_all = ["call", "result"], conflicts_with_all = CLAIM_FILTERS)]
    steps_plan: Option<PathBuf>,

    /// With --steps-plan: the result of a paid call, as JSON in which {{COLUMN}} is a cell of its row
    #[arg(long, value_name = "TEMPLATE", requires = "steps_plan")]
    result: Option<String>,

    #[command(flatten)]
    call: CallArg,

    #[command(flatten)]
    selection: Selection,

    #[command(flatten)]
    database: DatabaseArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Match {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        if let Some(path) = &self.steps_plan {
            // Reading a pipe, such as /dev/stdout, would block.
            let mut first = [0];
            let start = || fs::File::open(path)?.read_exact(&mut first);
            if path.is_file().then(start).is_some_and(|read| read.is_ok()) && first != *b"{" {
                return Err(usage(
                    "--steps-plan would overwrite a file that is not a plan",
                ));
            }
            // If this run fails, the earlier plan may have payments that were refunded since.
            write(path, "")?;
        }
        let invalid = |why| usage(format!("cannot use the export: {why}"));
        let mut columns = vec![&*self.column];
        let conditions = self.paid.iter().chain(&self.reversed);
        columns.extend(conditions.map(|(column, _)| &**column));
        let export =
            Export::parse(&self.file.read_at_most(MAX_LIST)?, &columns).map_err(invalid)?;
        let column = export.column(&self.column).map_err(invalid)?;
        let conditions = Conditions::new(&self.paid, &self.reversed, &export).map_err(invalid)?;
        warn_of_rounded_ids(&export, column);

        let database = match self.steps_plan {
            Some(_) => self.database.optional()?,
            None => self.database.if_usable(),
        };
        if let Some((path, template)) = self.steps_plan.as_ref().zip(self.result.as_ref()) {
            let template = Template::parse(template, &export);
            let plan = StepsPlan {
                database: database.as_ref().ok_or_else(DatabaseArgs::missing)?,
                conditions: &conditions,
                template: template.map_err(|why| usage(format!("--result: {why}")))?,
                name: self.call.call.as_deref().unwrap_or_default(),
                only_tenant: self
                    .connection
                    .explicit_tenant()
                    .filter(|_| !self.selection.all_tenants),
            };
            write(path, &plan.build(&export.rows, column).await?)?;
        } else {
            note("steps were not checked: for the pending calls of call_once, add --steps-plan");
        }
        let planned = self.plan_claims(&export, column, &conditions).await?;
        advice::warn(database.as_ref(), &planned, true).await;
        Ok(ExitCode::SUCCESS)
    }

    /// Prints the plan, and returns its claims.
    async fn plan_claims(
        &self,
        export: &Export,
        column: usize,
        conditions: &Conditions<'_>,
    ) -> Result<Vec<ClaimInfo>, Error> {
        let client = self.selection.client(&self.connection)?;
        let (claims, near_misses) = self.selection.list(&client).await?;
        note_near_misses(near_misses);
        if claims.is_empty() {
            note("no uncertain claims; check --tenant and the filters");
            return Ok(Vec::new());
        }
        // A row can belong to a claim that the filters exclude.
        let mut join = Join::new(&export.rows, column, &self.call);
        claims.iter().for_each(|claim| join.add_owner(&claim.info));
        let client = self.connection.client_without_tenant()?;
        lookup::scan(&client, "", None, |claim| join.add_owner(&claim)).await?;

        let (mut summary, mut planned) = (Summary::default(), Vec::new());
        let mut relies_on_scoped_key = false;
        for claim in &claims {
            let info = &claim.info;
            let (result, detail) = match join.rows(info) {
                Err(why) => ("ambiguous", why),
                Ok(rows) => {
                    let (result, paid) = conditions.classify(&rows);
                    if let Some(row) = paid {
                        relies_on_scoped_key |=
                            !info.scope.is_empty() && row.cell(column) == info.key;
                        output::line(&self.plan_line(claim, export, row).to_string())?;
                        planned.push(info.clone());
                    }
                    (result, conditions.describe(&rows))
                }
            };
            let cells = [&*info.key, &info.scope, &info.tenant, result, &detail];
            summary.add(result, cells.map(text).into());
        }
        report(&summary);
        if relies_on_scoped_key {
            note(
                "warning: a row that matches by key could be that of another user's expired, forgotten or lost claim, unless keys are unique",
            );
        }
        Ok(planned)
    }

    /// `resolution` makes `resolve --from` refuse any other action.
    fn plan_line(&self, claim: &Claim, export: &Export, row: &Row) -> Value {
        let mut line = self.call.to_json(claim);
        line["resolution"] = "complete".into();
        let cells = export.header.cells.iter().zip(&row.cells);
        line["row"] = cells
            .filter(|(name, _)| export.column(name).is_ok())
            .collect();
        line
    }
}

fn write(path: &Path, plan: &str) -> Result<(), Error> {
    let file = path.to_owned();
    fs::write(path, plan).map_err(|source| Error::File { file, source })
}

fn warn_of_rounded_ids(export: &Export, column: usize) {
    if let Some(row) = export.rows.iter().find(|row| is_rounded(row.cell(column))) {
        note(format_args!(
            "warning: a spreadsheet has rounded IDs, such as {} on line {}, so their claims will \
             be missing; use the provider's original file",
            row.cell(column),
            row.line
        ));
    }
}

fn report(summary: &Summary) {
    let counts = summary.print(vec!["KEY", "SCOPE", "TENANT", "RESULT", "DETAIL"]);
    note(match summary.count(PAID_WITH_OTHERS) {
        0 => format!("{counts}; only the result \"paid\" is in the plan"),
        _ => format!("{counts}; only \"paid\" and {PAID_WITH_OTHERS:?} are in the plan"),
    });
    summary.explain(
        MISSING,
        "a missing claim may still be paid; check --call, --column and the export's period",
    );
    summary.explain(
        PAID_WITH_OTHERS,
        "warning: a claim with other rows may have been refunded or cancelled; check them before \
         anyone creates its order, and name the reversals with --reversed",
    );
    summary.explain(
        REVERSED,
        "a reversed claim stays uncertain; forgetting it would let a retry charge again",
    );
}
