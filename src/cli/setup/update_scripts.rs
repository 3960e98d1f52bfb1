//! `claimlock update-scripts`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;

use super::init::{files, hosts};
use super::renew_certificate::replace;
use claimlock_common::settings::SettingsError;
use claimlock_ctl::Error;
use claimlock_ctl::terminal::output;

const HELP: &str = "\
Writes this version's install.sh, for the same hosts, and prometheus/reload.sh. It changes no \
secret or setting. A replaced script is kept beside the new one, so that you can copy your own \
edits from it.

Examples:
  Update the scripts, and then upgrade the hosts:
    claimlock update-scripts deployment && deployment/install.sh claimlock_*.deb

Exit codes:
   0  success
   1  local error
   2  invalid flag or file";

/// Update the scripts that an earlier claimlock init wrote
#[derive(Args)]
#[command(after_help = HELP)]
pub(in crate::cli) struct UpdateScripts {
    /// Directory that claimlock init wrote
    directory: PathBuf,
}

impl UpdateScripts {
    pub(in crate::cli) fn run(self) -> Result<ExitCode, Error> {
        let install = self.directory.join("install.sh");
        let installed = files::read(&install).map_err(|error| {
            SettingsError::new(format!(
                "{error}. Only a deployment from claimlock init --host has scripts"
            ))
        })?;
        let installed = String::from_utf8_lossy(&installed);
        let instances = instances(&installed).ok_or_else(|| {
            SettingsError::new(format!(
                "cannot find the hosts in {}: it needs one line instances=\"HOST:PORT HOST:PORT\"",
                install.display()
            ))
        })?;
        for (name, script) in hosts::scripts(instances) {
            let path = self.directory.join(name);
            let outcome = update(&path, script.as_bytes(), files::mode(name))?;
            output::line(&format!("{}: {outcome}", path.display()))?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// The value of the script's only `instances="..."`, unless it depends on the rest of the script.
fn instances(script: &str) -> Option<&str> {
    let (_, rest) = script.split_once("\ninstances=\"")?;
    let (value, rest) = rest.split_once('"')?;
    let is_literal = !value.contains(['$', '`']) && !rest.contains("instances=");
    is_literal.then_some(value)
}

/// Returns what it did.
fn update(path: &Path, script: &[u8], mode: u32) -> Result<String, Error> {
    if !path.exists() {
        files::create(path, script, mode)?;
        return Ok("created".to_owned());
    }
    let old = files::read(path)?;
    if old == script {
        return Ok("already up to date".to_owned());
    }
    let mut backup = path.with_extension("sh.old");
    while backup.exists() {
        backup.as_mut_os_string().push(".old");
    }
    files::create(&backup, &old, 0o600)?;
    replace(path, script)?;
    Ok(format!(
        "updated. If you had edited more than its hosts, copy your edits from {}",
        backup.display()
    ))
}
