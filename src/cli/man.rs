//! `claimlock man`.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;

use claimlock_ctl::Error;
use claimlock_ctl::terminal::output;

const HELP: &str = "\
Examples:
  View the main page:
    claimlock man > claimlock.1 && man ./claimlock.1

  Install the pages for all subcommands:
    claimlock man --dir /usr/local/share/man/man1";

/// Generate man pages
#[derive(Args)]
#[command(after_help = HELP)]
pub(in crate::cli) struct Man {
    /// Write one page per subcommand to this directory instead of printing the main page
    #[arg(long, value_name = "PATH")]
    dir: Option<PathBuf>,
}

impl Man {
    pub(in crate::cli) fn run(self, program: clap::Command) -> Result<ExitCode, Error> {
        match self.dir {
            Some(dir) => {
                let mut program = program.disable_help_subcommand(true);
                program.build();
                std::fs::create_dir_all(&dir)
                    .and_then(|()| write_pages(&program, &dir))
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

fn write_pages(command: &clap::Command, dir: &Path) -> io::Result<()> {
    let source = concat!("claimlock ", env!("CARGO_PKG_VERSION"));
    let path = clap_mangen::Man::new(command.clone())
        .source(source)
        .generate_to(dir)?;
    // clap_mangen omits the required separator from the synopsis.
    let page = std::fs::read_to_string(&path)?.replacen(r" <\fICMD", r" \-\- <\fICMD", 1);
    std::fs::write(path, page)?;
    let mut visible = command.get_subcommands().filter(|it| !it.is_hide_set());
    visible.try_for_each(|subcommand| write_pages(subcommand, dir))
}
