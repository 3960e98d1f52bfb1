//! The command-line options of both suites.

use crate::failed::{Context as _, Failed, Result};
use crate::report::Gaps;
use crate::suite::Plan;
use clap::Args;
use std::path::{Path, PathBuf};

#[derive(Args, Debug, Clone)]
pub struct Options {
    /// The client's name; gaps/NAME.yaml lists its known failures
    #[arg(long, value_name = "NAME")]
    pub client: String,
    /// The server binary [default: the one in this program's directory]
    #[arg(long, value_name = "PATH")]
    pub claimlock: Option<PathBuf>,
    /// Runs only the cases whose names contain this
    #[arg(long, value_name = "PART")]
    pub case: Option<String>,
    /// The number of concurrent cases
    #[arg(long, value_name = "COUNT", default_value_t = 4)]
    pub jobs: usize,
    /// The directory that contains cases/ and gaps/ [default: this program's source directory]
    #[arg(long, alias = "folder", value_name = "PATH")]
    pub directory: Option<PathBuf>,
    /// The command that starts the driver or order service, after `--`
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

impl Options {
    pub fn cases(&self, suite: &str) -> PathBuf {
        self.directory().join("cases").join(suite)
    }

    pub(crate) fn plan(&self, suite: &str) -> Result<Plan> {
        let gaps = format!("gaps/{}.yaml", self.client);
        Ok(Plan {
            title: format!("{suite} {}", self.client),
            gaps: Gaps::read(&self.directory().join(gaps))?,
            only: self.case.clone(),
            jobs: self.jobs,
        })
    }

    pub fn server_binary(&self) -> Result<PathBuf> {
        let path = match &self.claimlock {
            Some(path) => path.clone(),
            None => sibling_binary("claimlock")?,
        };
        if path.is_file() {
            return Ok(path);
        }
        Err(Failed::new(format!(
            "{} does not exist: build the server, or set --claimlock",
            path.display()
        )))
    }

    fn directory(&self) -> &Path {
        match &self.directory {
            Some(directory) => directory,
            None => Path::new(env!("CARGO_MANIFEST_DIR")),
        }
    }
}

/// The path of another binary of the workspace. Test binaries are in `build/PACKAGE/HASH/out` below it.
pub fn sibling_binary(name: &str) -> Result<PathBuf> {
    let program = std::env::current_exe().context("cannot locate this program")?;
    let directory = program.parent().unwrap_or(Path::new("."));
    let directory = match directory.ancestors().nth(4) {
        Some(profile) if directory.ends_with("out") => profile,
        _ => directory,
    };
    Ok(directory.join(name))
}
