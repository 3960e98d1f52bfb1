//! `claimlock steps get`.

use std::process::ExitCode;
use std::sync::Arc;

use claimlock_client::proto::ClaimInfo;
use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};

use super::super::records::claim::state;
use super::super::records::database::DatabaseArgs;
use super::super::records::describe::{Line, json_line, timeline, timestamp};
use super::super::records::ids::{identity, parse_reference};
use super::super::records::search::key_forms;
use super::claims::Finder;
use super::find_one;
use crate::connection::ConnectionArgs;
use crate::terminal::humanize::text;
use crate::terminal::output::{Format, TableOutput};
use crate::terminal::{output, table};
use crate::{Error, exit};
use claimlock_common::application::{Database, History};

const HELP: &str = concat!(
    "\
Examples:
  Find a claim by the reference on the customer's charge:
    claimlock steps get 227b902609ace252eb611271eaecfd21

  Find it by its key:
    claimlock steps get --key order-1001 --scope user-7

Shows the claim's steps and functions with their inputs and results, and what operators have \
changed. It also works after the claim has expired, and while the server is unavailable.

",
    exit::codes!(
        "
   0  success
  66  no steps found
"
    )
);

/// Show a claim's steps
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Get {
    /// The reference of one of its calls or unfinished functions
    #[arg(required_unless_present = "key", conflicts_with_all = ["key", "scope"], value_parser = parse_reference)]
    reference: Option<String>,

    /// The idempotency key, instead of a reference
    #[arg(long, value_name = "KEY")]
    key: Option<String>,

    /// Namespace of the key
    #[arg(long, value_name = "NAME", default_value = "")]
    scope: String,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    database: DatabaseArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ClaimLine<'a> {
    tenant: Option<&'a str>,
    scope: &'a str,
    key: &'a str,
    claim_state: &'a str,
    steps: Vec<Line<'a>>,
    audit: Vec<Value>,
}

pub(super) fn claim_line(tenant: Option<&str>, claim_state: &str, history: &History) -> String {
    let audit = history.audit.iter().map(|record| {
        json!({
            "at": timestamp(record.at), "reference": record.reference, "action": record.action,
            "operator": record.operator, "role": record.role, "reason": record.reason,
        })
    });
    json_line(&ClaimLine {
        tenant,
        scope: &history.entries[0].scope,
        key: &history.entries[0].key,
        claim_state,
        steps: Line::all(history),
        audit: audit.collect(),
    })
}

impl Get {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        let (database, tenant) = (self.database.required()?, self.connection.tenant()?);
        let history = match &self.reference {
            Some(reference) => find_one(&database, reference).await?.history,
            None => self.find_by_key(&database, &tenant).await?,
        };
        let entry = &history.entries[0];
        let mut finder = Finder::new(&self.connection.client_without_tenant()?, &tenant);
        let (state, remark) = match finder.find(entry).await {
            Ok(Some(claim)) => (state(&claim.info), String::new()),
            Ok(None) => ("absent", ": expired, forgotten or lost".to_owned()),
            Err(why) => ("unknown", format!(": {why}")),
        };
        let tenant = finder.tenant(entry);
        let shown = match self.output.format {
            Format::Json => claim_line(tenant.as_deref(), state, &history),
            Format::Table => {
                let fields = [
                    ("tenant", text(&tenant.unwrap_or_default())),
                    ("scope", text(&entry.scope)),
                    ("key", text(&entry.key)),
                    ("claim", text(&format!("{state}{remark}"))),
                ];
                format!("{}\n{}", table::pairs(&fields), timeline(&history))
            }
        };
        output::write(shown.as_bytes())?;
        Ok(ExitCode::SUCCESS)
    }

    async fn find_by_key(&self, database: &Database, tenant: &str) -> Result<Arc<History>, Error> {
        let tenant = if tenant.is_empty() { "default" } else { tenant };
        let (scope, typed) = (&self.scope, self.key.as_deref().unwrap_or_default());
        for key in key_forms(typed) {
            let claim = ClaimInfo {
                tenant: tenant.to_owned(),
                scope: scope.clone(),
                key,
                ..Default::default()
            };
            if let Some(history) = database.history(identity(&claim)).await? {
                return Ok(history);
            }
        }
        Err(Error::Outcome {
            code: exit::NO_RECORD,
            text: format!(
                "key {typed:?} in scope {scope:?} of tenant {tenant} has no steps in database {}; \
                 check --scope and --tenant",
                database.name
            ),
        })
    }
}
