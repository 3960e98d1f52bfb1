//! `claimlock completions`.

use std::process::ExitCode;

use clap::Args;
use clap_complete::Shell;

use claimlock_ctl::Error;
use claimlock_ctl::terminal::output;

const HELP: &str = "\
Examples:
  bash, for one user:
    mkdir -p ~/.local/share/bash-completion/completions
    claimlock completions bash \\
      > ~/.local/share/bash-completion/completions/claimlock

  zsh, in a directory on $fpath:
    claimlock completions zsh > ~/.zfunc/_claimlock

  fish:
    claimlock completions fish > ~/.config/fish/completions/claimlock.fish";

/// Print a shell completion script
#[derive(Args)]
#[command(after_help = HELP)]
pub(in crate::cli) struct Completions {
    /// Target shell
    shell: Shell,
}

impl Completions {
    pub(in crate::cli) fn run(self, mut program: clap::Command) -> Result<ExitCode, Error> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut program, "claimlock", &mut script);
        output::write(&script)?;
        Ok(ExitCode::SUCCESS)
    }
}
