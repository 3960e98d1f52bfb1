//! `claimlock config`.

use std::fmt::Write as _;
use std::process::ExitCode;

use clap::Args;

use crate::access::{Authenticator, CredentialsError, KeySourceError};
use crate::config::SettingsArgs;
use crate::rpc::{self, TlsError};
use crate::{app, config};
use claimlock_common::settings::EffectiveSetting;
use claimlock_ctl::Error;
use claimlock_ctl::terminal::output;

/// Longer lines are ignored when aligning the comments.
const MAX_COLUMN_WIDTH: usize = 48;

const EXAMPLES: &str = "\
Examples:
  Show the effective value and source of each setting:
    CLAIMLOCK_STORE_TIMEOUT=500ms claimlock config

  Validate a file (exit code 2 if a setting is invalid or unsafe):
    claimlock config --strict --config claimlock.toml > /dev/null";

/// Print the effective server configuration as TOML, with passwords redacted
#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(in crate::cli) struct Config {
    #[command(flatten)]
    settings: SettingsArgs,
}

impl Config {
    pub(in crate::cli) fn run(self) -> Result<ExitCode, Error> {
        let loaded = self.settings.read()?;
        loaded.enforce_strict()?;
        let unreadable = validate_files(&loaded.settings)?;
        for warning in &loaded.warnings {
            output::note(format_args!("warning: {warning}"));
        }
        output::write(document(&loaded.effective).as_bytes())?;
        for error in unreadable {
            output::line(&format!("# Not validated: {error}"))?;
            if loaded.settings.strict == Some(true) {
                output::note(format_args!("warning: not validated: {error}"));
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Loads the credentials and TLS files as `serve` does. Returns the errors for those that cannot be
/// read, which is no failure: a configuration is often checked on a machine without its secrets.
fn validate_files(settings: &config::Config) -> Result<Vec<String>, Error> {
    let mut unreadable = Vec::new();
    // This runtime never runs, so no keys are fetched.
    let idle = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let idle = idle.map_err(Error::Runtime)?;
    let error = settings.credentials_file.clone().and_then(|path| {
        let _context = idle.enter();
        Authenticator::guarded(path).err()
    });
    idle.shutdown_background();
    match error {
        Some(
            error @ (CredentialsError::Wrong { .. }
            | CredentialsError::NoKeys(KeySourceError::Bad { .. })),
        ) => return Err(app::Error::from(error).into()),
        other => unreadable.extend(other.map(|error| error.to_string())),
    }
    match settings.tls.as_ref().map(rpc::inspect_certificate) {
        Some(Err(error @ TlsError::Unreadable(_))) => unreadable.push(error.to_string()),
        Some(Err(error)) => return Err(app::Error::from(error).into()),
        _ => {}
    }
    Ok(unreadable)
}

/// Renders a `--config` file with each setting's source in a comment.
fn document(settings: &[EffectiveSetting]) -> String {
    let lines: Vec<_> = settings.iter().map(EffectiveSetting::to_string).collect();
    let widths = lines.iter().map(|line| line.chars().count());
    let column = widths
        .filter(|width| *width <= MAX_COLUMN_WIDTH)
        .max()
        .unwrap_or(0);

    let mut document =
        String::from("# Effective Claimlock configuration; passwords are shown as ***\n\n");
    for (line, setting) in lines.iter().zip(settings) {
        let _ = writeln!(
            document,
            "{line:<column$}  # from {}",
            setting.origin.word()
        );
    }
    document
}
