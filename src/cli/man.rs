//! `claimlock man`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use super::{Error, output};

const HELP: &str = "\
Examples:
  View the main page:
    claimlock man > claimlock.1 && man ./claimlock.1

  Install the pages for all subcommands:
    claimlock man --dir /usr/local/share/man/man1";

/// Generate man pages
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Man {
    /// Write one page per subcommand to this directory instead of printing the main page
    #[arg(long, value_name = "PATH")]
    dir: Option<PathBuf>,
}

impl Man {
    pub(super) fn run(self, program: clap::Command) -> Result<ExitCode, Error> {
        match self.dir {
            Some(dir) => {
                std::fs::create_dir_all(&dir)
                    .and_then(|()| clap_mangen::generate_to(program, &dir))
                    .map_err(|source| Error::Folder {
                        folder: dir,
                        source,
                    })?;
            }
            None => {
                let mut page = Vec::new();
                clap_mangen::Man::new(program)
                    .render(&mut page)
                    .map_err(Error::Output)?;
                output::write(&page)?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}
