//! `claimlock migrate`.

use std::process::ExitCode;

use clap::Args;

use crate::app;
use crate::cli::serve;
use crate::config::SettingsArgs;
use claimlock_common::settings::SettingsError;
use claimlock_common::telemetry;
use claimlock_ctl::Error;
use claimlock_ctl::terminal::output;

const HELP: &str = "\
Migrates the claimlock schema in the --ledger-url database. The user needs permission to create \
schemas, unless the schema is already up to date. Safe to run concurrently and while servers are \
running. Accepts all claimlock serve settings, so both commands can share a configuration file, \
but uses only those listed here.

Examples:
  Migrate before deploying servers that run with --no-migrate:
    claimlock migrate --ledger-url postgres://owner@db.example.com/claimlock

Exit codes:
   0  the schema is up to date
   1  migration failed
   2  invalid flag or setting";

/// Apply pending ledger schema migrations
#[derive(Args)]
#[command(after_help = HELP)]
pub(in crate::cli) struct Migrate {
    #[command(flatten)]
    settings: SettingsArgs,
}

/// Hides the server settings that this subcommand ignores.
pub(in crate::cli) fn hide_unused_settings(command: clap::Command) -> clap::Command {
    command.mut_args(|arg| {
        let heading = arg.get_help_heading();
        let is_used = matches!(heading, None | Some("File" | "Ledger" | "Logs"))
            && !["no_migrate", "ledger_connections"].contains(&arg.get_id().as_str());
        if is_used { arg } else { arg.hide(true) }
    })
}

impl Migrate {
    pub(in crate::cli) async fn run(self) -> Result<ExitCode, Error> {
        let loaded = self.settings.read_without_listening()?;
        let Some(url) = &loaded.settings.ledger.url else {
            return Err(Error::Settings(SettingsError::new(
                "ledger-url is not set: pass the PostgreSQL URL with --ledger-url",
            )));
        };
        if url.is_redacted() {
            return Err(serve::redacted_url_error("ledger-url", url));
        }
        telemetry::start("claimlock", &loaded.settings.log, None)?;
        let migrated = app::migrate(&loaded.settings).await?;
        for notice in &migrated.notices {
            output::note(notice);
        }
        let lines: String = match migrated.applied.as_slice() {
            [] => "the schema is up to date\n".to_owned(),
            applied => applied
                .iter()
                .map(|name| format!("applied {name}\n"))
                .collect(),
        };
        output::write(lines.as_bytes())?;
        Ok(ExitCode::SUCCESS)
    }
}
