//! `claimlock steps record`, `allow-retry`, `resume` and `end`.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;

use clap::Args;
use serde_json::json;

use super::super::records::database::DatabaseArgs;
use super::super::records::describe::{json_line, progress, timeline};
use super::super::records::ids::parse_reference;
use super::bulk::{self, Planned};
use super::claims::Finder;
use super::find_one;
use super::operation::{self, Operation, Report};
use crate::connection::ConnectionArgs;
use crate::terminal::confirm::{Confirm, not_applied};
use crate::terminal::humanize::text;
use crate::terminal::input::{Input, usage};
use crate::terminal::output;
use crate::terminal::output::{Format, TableOutput, note};
use crate::{Error, exit};
use claimlock_common::application::{Action, Change, Database, Request, State};

macro_rules! help {
    ($text:literal) => {
        concat!(
            $text,
            "\n\n",
            exit::codes!(
                "
   0  every change was applied
  66  reference not found
  82  a row has changed, a change was refused, or confirmation was declined
"
            )
        )
    };
}

pub(super) const RECORD_HELP: &str = help!(
    r#"Examples:
  The provider shows the charge:
    claimlock steps record 227b902609ace252eb611271eaecfd21 \
      --result '{"id": "ch_1", "paid": true}' --reason 'outage 7: charged'

  Preview a plan from claims match --steps-plan:
    claimlock steps record --from calls.jsonl --reason 'outage 7' --dry-run

The call's function becomes due, so a resumer acts on the result within a minute. Without a function, the caller must still retry."#
);

pub(super) const ALLOW_RETRY_HELP: &str = help!(
    r"Examples:
  Save the pending calls, and then ask the provider about them:
    claimlock steps ls --kind call -o json > pending.jsonl

  Close those that the provider confirms it did not receive:
    claimlock steps allow-retry --from pending.jsonl --only uncharged.txt \
      --reason 'outage 7: not charged, ticket 88'

A mistake can charge twice. The command refuses a try that is less than 15 minutes old, or whose claim is in flight or cannot be read."
);

pub(super) const RESUME_HELP: &str = help!(
    r"Examples:
  After fixing a bug, resume every unfinished function:
    claimlock steps ls --kind function -o json > unfinished.jsonl
    claimlock steps resume --from unfinished.jsonl --reason 'bug 12 is fixed'

The application's resumer runs the function; this command does not."
);

pub(super) const END_HELP: &str = help!(
    r#"Examples:
  End a checkout by the reference of its charge, before refunding it:
    claimlock steps end 227b902609ace252eb611271eaecfd21 \
      --result '{"declined": true}' --reason 'refund, ticket 88'"#
);

#[derive(Args)]
pub(super) struct ChangeArgs {
    /// The reference of a call or function; resume and end also accept one of the function's calls
    #[arg(required_unless_present = "from", value_parser = parse_reference)]
    reference: Option<String>,

    /// Change the entries in this output of steps ls -o json, or in this plan; - for standard input
    #[arg(long, value_name = "PATH", conflicts_with_all = ["reference", "etag"])]
    from: Option<Input>,

    /// With --from: change only the references in this file, which has one on each line
    #[arg(long, value_name = "PATH", conflicts_with = "reference")]
    only: Option<Input>,

    /// Change it without a prompt, if it still has this etag from steps ls or get with -o json
    #[arg(long, value_name = "TEXT")]
    etag: Option<String>,

    /// Reason, which is kept in the database; at most 1 KiB
    #[arg(long, value_name = "TEXT")]
    reason: String,

    /// Report what would happen, and change nothing
    #[arg(long)]
    dry_run: bool,

    /// Skip the confirmation prompt
    #[arg(short, long)]
    yes: bool,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    database: DatabaseArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl ChangeArgs {
    pub(super) fn request(&self, action: Action) -> Result<Request, Error> {
        operation::request(action, &self.reason).map_err(usage)
    }

    pub(super) async fn run(
        self,
        request: Request,
        result: Option<String>,
    ) -> Result<ExitCode, Error> {
        let asks = !self.yes && !self.dry_run && self.etag.is_none();
        if asks && !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
            return Err(usage(
                "confirmation requires a terminal: pass --yes, --etag or --dry-run",
            ));
        }
        let (database, action) = (self.database.required()?, request.action);
        database.check().await?;
        let mut preview = String::new();
        let mut plan = match &self.from {
            Some(input) => bulk::read(input, self.only.as_ref(), action, result.as_deref())?,
            None => vec![
                self.plan_one(&database, action, result, &mut preview)
                    .await?,
            ],
        };
        let total = plan.len();
        let client = self.connection.client_without_tenant()?;
        let finder = Finder::new(&client, &self.connection.tenant()?);
        let mut operation = Operation::new(&database, finder, request);
        operation.only_tenant = self.connection.explicit_tenant();
        operation.follows_list = self.only.is_some();
        if asks && total > 0 {
            plan = confirm(&mut operation, action, plan, preview).await?;
        }

        let (mut counts, mut applied, mut warned) = (BTreeMap::<_, usize>::new(), 0, 0);
        for planned in &plan {
            let report = apply(&mut operation, planned, self.dry_run).await;
            let report = report.inspect_err(|_| {
                let reference = &planned.change.reference;
                note(format_args!("stopped at {reference}, after {applied} of {total}; the same file can be applied again"));
            })?;
            applied += usize::from(report.applies);
            warned += usize::from(!report.warnings.is_empty());
            *counts.entry(report.outcome).or_default() += 1;
            output::write(format(planned, report, self.output.format).as_bytes())?;
        }
        let counts = Vec::from_iter(counts.iter().map(|(name, count)| format!("{count} {name}")));
        match total {
            0 => note("nothing to change"),
            _ => note(counts.join(", ") + &with_warnings(warned)),
        }
        match total - applied {
            0 => Ok(ExitCode::SUCCESS),
            left => Err(not_applied(format!(
                "{left} of {total} {}s were left as they are",
                action.kind()
            ))),
        }
    }

    /// Also writes the claim's timeline to `preview`.
    async fn plan_one(
        &self,
        database: &Database,
        action: Action,
        result: Option<String>,
        preview: &mut String,
    ) -> Result<Planned, Error> {
        let found = find_one(database, self.reference.as_deref().unwrap_or_default()).await?;
        let function = found.function().filter(|f| f.state.kind() == action.kind());
        let entry = function.unwrap_or(&found.entry);
        if entry.state == State::Ended {
            let (state, steps) = (entry.state_name(), text(&progress(&found.history)));
            return Err(not_applied(format!(
                "the function has already {state}: {steps}"
            )));
        }
        if function.is_some() && self.etag == Some(found.etag()) {
            return Err(usage("--etag is the call's; pass that of its function"));
        }
        // A repeated command must not rule out a newer try, which may have paid.
        if action == Action::AllowRetry && self.yes && self.etag.is_none() && entry.tries > 1 {
            return Err(not_applied(format!(
                "the call is at try {}, and --yes does not say which try you have checked; use \
                 the prompt or --etag",
                entry.tries
            )));
        }
        *preview = timeline(&found.history);
        let change = Change {
            reference: entry.reference.clone(),
            etag: (self.etag.clone()).unwrap_or_else(|| found.history.etag(entry)),
            result: result.unwrap_or_default(),
        };
        Ok(Planned {
            change,
            other_rows: None,
        })
    }
}

/// Shows a dry run, and returns the changes that the operator has then confirmed.
async fn confirm(
    operation: &mut Operation<'_>,
    action: Action,
    plan: Vec<Planned>,
    mut preview: String,
) -> Result<Vec<Planned>, Error> {
    let (mut ready, mut warned) = (Vec::new(), 0);
    for planned in plan {
        let report = apply(operation, &planned, true).await?;
        let applies = report.applies;
        warned += usize::from(!report.warnings.is_empty());
        preview += &format(&planned, report, Format::Table);
        ready.extend(applies.then_some(planned));
    }
    if ready.is_empty() {
        let preview = preview.trim_end();
        return Err(not_applied(format!("nothing was changed\n{preview}")));
    }
    let (caution, count) = (operation::caution(action), ready.len());
    let (name, kind) = (action.name(), action.kind());
    let plural = if count == 1 { "" } else { "s" };
    let warned = with_warnings(warned);
    let question = format!("{caution}\nApply {name} to {count} {kind}{plural}{warned}?");
    Confirm { yes: false }.prompt(&preview, &question)?;
    Ok(ready)
}

fn with_warnings(count: usize) -> String {
    match count {
        0 => String::new(),
        _ => format!(" ({count} with a warning above)"),
    }
}

async fn apply(
    operation: &mut Operation<'_>,
    planned: &Planned,
    is_dry_run: bool,
) -> Result<Report, Error> {
    let mut report = operation.apply(&planned.change, is_dry_run).await?;
    if let Some(rows) = planned.other_rows.as_ref().filter(|_| report.applies) {
        let warning = format!("these rows of the export were not taken as reversals: {rows}");
        report.warnings.push(warning);
    }
    Ok(report)
}

fn format(planned: &Planned, report: Report, format: Format) -> String {
    let (reference, result) = (&planned.change.reference, &planned.change.result);
    if format == Format::Json {
        return json_line(&json!({
            "reference": reference, "outcome": report.outcome, "detail": report.detail,
            "resultText": result, "exampleText": report.example, "warnings": report.warnings,
        }));
    }
    let (outcome, key, detail) = (report.outcome, text(&report.key), text(&report.detail));
    let mut lines = format!("{reference}  {outcome}  {key}  {detail}\n");
    let mut add = |label: &str, value: &str| lines += &format!("  {label:<18}{}\n", text(value));
    if report.applies && !result.is_empty() {
        add("your result:", result);
    }
    if let Some(example) = &report.example {
        add("another claim's:", example);
    }
    for warning in &report.warnings {
        add("warning:", warning);
    }
    lines
}
