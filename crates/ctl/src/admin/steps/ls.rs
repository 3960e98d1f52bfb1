//! `claimlock steps ls`.

use std::process::ExitCode;
use std::time::Duration;

use claimlock_client::proto::ClaimInfo;
use clap::{Args, ValueEnum};

use super::super::data_loss::warn_of_lost_claims;
use super::super::records::claim::state;
use super::super::records::database::DatabaseArgs;
use super::super::records::describe::{Line, json_line, progress, seconds, status};
use super::super::records::ids::is_in_tenant;
use super::super::records::{lookup, search};
use super::claims::{INTERRUPTED_LIMITS, is_interrupted, with_steps};
use super::get::claim_line;
use crate::connection::ConnectionArgs;
use crate::terminal::humanize::text;
use crate::terminal::output;
use crate::terminal::output::{Format, TableOutput, note};
use crate::terminal::progress::Progress;
use crate::terminal::table::Table;
use crate::{Error, exit};
use claimlock_common::application::{Database, Entry, Found, State};
use claimlock_common::settings::any_duration;

const HELP: &str = concat!(
    "\
Examples:
  List what the alerts are about:
    claimlock steps ls --min-age 15m

  For handlers without a resumable function, list those that await a retry:
    claimlock steps ls --kind interrupted

The oldest come first, and a recent entry may still be running. The listing covers every tenant \
in the database, unless --tenant is given as a flag.

",
    exit::codes!(
        "
   0  success, even if nothing is listed
"
    )
);

const PAGE_SIZE: usize = 250;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// Calls that may have been sent and have no result
    #[value(alias = "calls")]
    Call,
    /// Resumable functions that have begun and have no result
    #[value(alias = "functions")]
    Function,
    /// Take-over claims that stopped after beginning a step; reads all of the server's claims
    Interrupted,
}

/// List pending calls and unfinished functions
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Ls {
    /// What to list [default: calls and functions]
    #[arg(long, value_name = "KIND")]
    kind: Option<Kind>,

    /// Only steps or functions with this name
    #[arg(long, value_name = "NAME")]
    name: Option<String>,

    /// Only entries whose scope is this user ID or its hash; - for those without one
    #[arg(long, value_name = "ID")]
    user: Option<String>,

    /// Only entries of at least this age
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    min_age: Option<Duration>,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    database: DatabaseArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Ls {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        let database = self.database.required()?;
        database.check().await?;
        let states: &[State] = match self.kind {
            Some(Kind::Interrupted) => return self.list_interrupted(&database).await,
            Some(Kind::Call) => &[State::Pending],
            Some(Kind::Function) => &[State::Unfinished],
            None => &[State::Pending, State::Unfinished],
        };
        let header = "KIND REFERENCE NAME KEY SCOPE AGE TRIES DETAIL";
        let mut table = Table::new(header.split(' ').collect());
        let (min_age, mut counts) = (self.min_age.unwrap_or_default(), Vec::new());
        let mut left_out = 0;
        for &state in states {
            let mut count = 0;
            for references in database.list(state, min_age).await?.chunks(PAGE_SIZE) {
                let mut page = database.find(references).await?;
                page.retain(|found| found.entry.state == state);
                left_out += page.extract_if(.., |f| !self.selects(&f.entry)).count();
                count += page.len();
                let line = |found: &Found| json_line(&Line::new(&found.entry, &found.history));
                let lines = match self.output.format {
                    Format::Json => page.iter().map(line).collect(),
                    Format::Table => table.page(&Vec::from_iter(page.iter().map(row))),
                };
                if !output::write_if_open(lines.as_bytes())? {
                    return Ok(ExitCode::SUCCESS);
                }
            }
            counts.push(format!("{count} {} {}s", state.name(), state.kind()));
        }
        let (counts, name) = (counts.join(" and "), &database.name);
        note(format_args!("listed {counts} of database {name}"));
        if left_out > 0 {
            note(format_args!(
                "--name, --user or --tenant left out {left_out} more"
            ));
        }
        if self.kind.is_none() {
            note("for handlers without a resumable function, also run with --kind interrupted");
        }
        Ok(ExitCode::SUCCESS)
    }

    fn selects(&self, entry: &Entry) -> bool {
        self.name.iter().all(|name| *name == entry.name)
            && self.user.iter().all(|id| search::is_user(id, &entry.scope))
            && age(entry).unsigned_abs() >= self.min_age.unwrap_or_default().as_secs()
            && self
                .connection
                .explicit_tenant()
                .is_none_or(|tenant| is_in_tenant(entry, tenant))
    }

    async fn list_interrupted(&self, database: &Database) -> Result<ExitCode, Error> {
        let client = self.connection.client_without_tenant()?;
        let (spinner, mut claims, mut read) = (Progress::message_only(), Vec::new(), 0);
        let visit = |claim: ClaimInfo| {
            read += 1;
            spinner.update(format!("read {read} claims"));
            claims.extend(is_interrupted(&claim).then_some(claim));
        };
        lookup::scan(&client, "", None, visit).await?;
        drop(spinner);
        warn_of_lost_claims(&client).await;
        let mut rows = Vec::new();
        for (claim, history) in with_steps(database, claims).await? {
            let Some(step) = history.begun().find(|step| self.selects(step)) else {
                continue;
            };
            if self.output.format == Format::Json {
                output::write(claim_line(Some(&claim.tenant), state(&claim), &history).as_bytes())?;
            }
            let (age, steps) = (seconds(age(step)), progress(&history));
            let cells = [&*claim.key, &claim.scope, &claim.tenant, &age, &steps];
            rows.push(cells.map(text).into());
        }
        if self.output.format == Format::Table {
            let mut table = Table::new(vec!["KEY", "SCOPE", "TENANT", "AGE", "STEPS"]);
            output::write(table.page(&rows).as_bytes())?;
        }
        let count = rows.len();
        note(format_args!(
            "{count} of {read} claims were interrupted after a step; {INTERRUPTED_LIMITS}"
        ));
        Ok(ExitCode::SUCCESS)
    }
}

/// In seconds. Recording or replaying a step does not make it younger.
fn age(entry: &Entry) -> i64 {
    let since = if entry.result.is_some() {
        entry.created_at
    } else {
        entry.at
    };
    i64::from(entry.age) + (entry.at - since).max(0) / 1_000_000
}

fn row(found: &Found) -> Vec<String> {
    let entry = &found.entry;
    let cells = [
        entry.state.kind(),
        &entry.reference,
        &entry.name,
        &entry.key,
        &entry.scope,
        &seconds(entry.age),
        &entry.tries.to_string(),
        &status(found),
    ];
    cells.map(text).into()
}
