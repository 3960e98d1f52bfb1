//! `claimlock config`.

use std::fmt::Write as _;
use std::process::ExitCode;

use clap::{ArgMatches, Args};

use super::{Error, output};
use crate::config::{EffectiveSetting, SettingsArgs};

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
pub(super) struct Config {
    #[command(flatten)]
    settings: SettingsArgs,
}

impl Config {
    pub(super) fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        let loaded = self.settings.load(matches)?;
        loaded.enforce_strict()?;
        for warning in &loaded.warnings {
            output::note(format_args!("warning: {warning}"));
        }
        output::write(document(&loaded.in_force).as_bytes())?;
        Ok(ExitCode::SUCCESS)
    }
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
