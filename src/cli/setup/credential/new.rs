//! `claimlock credential new`.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use clap::builder::PossibleValuesParser;

use crate::access::{self, CredentialEntry, NewToken};
use claimlock_common::settings::SettingsError;
use claimlock_common::text_file;
use claimlock_ctl::Error;
use claimlock_ctl::terminal::output;
use claimlock_domain::permit::Role;

const HELP: &str = "\
Prints the token once on standard output and does not store it. The matching credentials-file \
entry, which contains only a digest of the token, is printed on standard error or appended to \
--file. The server reloads that file within seconds.

Examples:
  Allow an application to use claims and locks in the billing tenant:
    claimlock credential new --name billing-2027 --tenant billing \\
        --role claim --role lock --file credentials.toml > billing.token

  Allow operators to inspect and resolve claims in all tenants until 2028:
    claimlock credential new --name operators --tenant '*' \\
        --role read --role resolve --expires 2028-01-01

  Use a token:
    CLAIMLOCK_CREDENTIAL_FILE=billing.token claimlock claim order-1001

Exit codes:
   0  success
   1  local error
   2  invalid flag or credentials file";

/// Generate a bearer token and its credentials-file entry
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct New {
    /// Name that identifies the credential in logs
    #[arg(long, value_name = "NAME")]
    name: String,

    /// Tenant to grant access to; a trailing * matches a prefix; repeatable
    #[arg(long = "tenant", value_name = "TENANT", required = true)]
    tenants: Vec<String>,

    /// Role to grant; repeatable
    #[arg(long = "role", value_name = "ROLE", required = true, value_parser = PossibleValuesParser::new(Role::ALL.map(Role::word)))]
    roles: Vec<String>,

    /// Expiry time in UTC, such as 2028-01-01 or 2028-01-01T12:00:00Z [default: never]
    #[arg(long, value_name = "DATE")]
    expires: Option<toml::value::Datetime>,

    /// Credentials file to append the entry to; created if missing
    #[arg(long, value_name = "PATH")]
    file: Option<PathBuf>,
}

impl New {
    pub(super) fn run(self) -> Result<ExitCode, Error> {
        let token = NewToken::generate();
        let entry = CredentialEntry {
            name: &self.name,
            digest: token.digest(),
            tenants: &self.tenants,
            roles: &self.roles,
            expires: self.expires,
        };
        let entry = entry.to_string();
        access::check(&entry).map_err(|error| SettingsError::new(error.problem()))?;
        match &self.file {
            Some(path) => add(path, &entry)?,
            None => {
                let text = format!("# Add this entry to the server's credentials-file:\n\n{entry}");
                // A failed write to standard error cannot be reported.
                let _ = io::stderr().write_all(text.as_bytes());
            }
        }
        output::line(token.expose())?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Appends an entry to a credentials file, unless that would make the file invalid.
fn add(path: &Path, entry: &str) -> Result<(), Error> {
    let failed = |source| Error::File {
        file: path.to_owned(),
        source,
    };
    let mut open = OpenOptions::new();
    let mut file: File = open
        .read(true)
        .append(true)
        .create(true)
        .open(path)
        .map_err(failed)?;
    let bytes = text_file::read_at_most(&file, text_file::MAX_FILE).map_err(failed)?;
    let text = String::from_utf8(bytes).map_err(|error| failed(io::Error::other(error)))?;
    let gap = match text.as_str() {
        "" => "",
        text if text.ends_with('\n') => "\n",
        _ => "\n\n",
    };
    let added = format!("{gap}{entry}");
    access::check(&(text + &added)).map_err(|error| {
        SettingsError::new(format!(
            "cannot add the credential to {}: {error}",
            path.display()
        ))
    })?;
    // A single write, because the server can reload the file at any time.
    file.write_all(added.as_bytes()).map_err(failed)
}
