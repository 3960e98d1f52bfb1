//! `claimlock renew-certificate`.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Args;
use serde_json::Value;

use super::init::certificate::{Certificate, parse_host, read_text};
use super::init::files::{self, shell_word};
use super::init::kubernetes::{SECRET_FILE, service_names};
use claimlock_common::settings::SettingsError;
use claimlock_ctl::Error;
use claimlock_ctl::terminal::output;

const HELP: &str = "\
Replaces only tls.crt, with a certificate that is valid for a year. Its key, the CA and all \
other secrets stay the same, so clients need no change.

Examples:
  Renew it, and copy it to the hosts:
    claimlock renew-certificate deployment && deployment/install.sh

Exit codes:
   0  success
   1  local error
   2  invalid flag or file";

/// Renew the TLS certificate that claimlock init created
#[derive(Args)]
#[command(after_help = HELP)]
pub(in crate::cli) struct RenewCertificate {
    /// Directory that claimlock init wrote
    directory: PathBuf,

    /// DNS name or IP address to add, such as that of a new host or a load balancer; repeatable
    #[arg(long = "host", value_name = "NAME", value_delimiter = ',', value_parser = parse_host)]
    hosts: Vec<String>,
}

impl RenewCertificate {
    pub(in crate::cli) fn run(self) -> Result<ExitCode, Error> {
        let path = |name: &str| self.directory.join(name);
        let ca_key = read_text(path("ca/ca.key")).map_err(|error| {
            SettingsError::new(format!(
                "{error}. Only a certificate that claimlock init created can be renewed here"
            ))
        })?;
        let invalid = |why: &str| SettingsError::new(format!("{SECRET_FILE}: {why}"));
        let mut secret: Option<Value> = None;
        if path(SECRET_FILE).exists() {
            let parsed = serde_json::from_slice(&read_text(path(SECRET_FILE))?);
            secret = Some(parsed.map_err(|error| invalid(&error.to_string()))?);
        }
        let server_file = |name: &str| match &secret {
            Some(secret) => (secret["data"][name].as_str())
                .and_then(|text| BASE64_STANDARD.decode(text).ok())
                .ok_or_else(|| invalid(&format!("{name} is missing or not base64"))),
            None => read_text(path("server").join(name)),
        };
        let mut certificate = Certificate {
            chain: server_file("tls.crt")?,
            key: server_file("tls.key")?,
            ca: Some(read_text(path("ca/ca.crt"))?),
            ca_key: Some(ca_key),
        };
        // Before 0.7.0, init gave the certificate only one of the Services' names.
        let namespace = (secret.as_ref()).and_then(|it| it["metadata"]["namespace"].as_str());
        let mut names = namespace.map(service_names).unwrap_or_default();
        names.extend_from_slice(&self.hosts);
        certificate.renew(&names)?;

        let word = |name| shell_word(&path(name).to_string_lossy());
        let next = match &mut secret {
            Some(secret) => {
                secret["data"]["tls.crt"] = BASE64_STANDARD.encode(&certificate.chain).into();
                replace(&path(SECRET_FILE), format!("{secret:#}\n").as_bytes())?;
                let file = word(SECRET_FILE);
                format!(
                    "Check that only it differs with kubectl diff -f {file}, and then run kubectl replace -f {file}"
                )
            }
            None => {
                replace(&path("server/tls.crt"), &certificate.chain)?;
                format!(
                    "Run {}, or copy {} to each host",
                    word("install.sh"),
                    word("server/tls.crt")
                )
            }
        };
        output::line(&format!(
            "The new certificate expires at {}. {next}",
            certificate.expiry()?
        ))?;
        if !self.hosts.is_empty() && secret.is_none() {
            output::line(
                "Also add a new instance to install.sh, the clients' endpoint and Prometheus.",
            )?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Atomic, and with the same owner and permissions, because a server may be reading the file.
pub(super) fn replace(path: &Path, content: &[u8]) -> Result<(), Error> {
    let new = path.with_extension(format!("{:08x}", rand::random::<u32>()));
    files::create(&new, content, 0o600)?;
    let replaced = fs::metadata(path).and_then(|old| {
        std::os::unix::fs::chown(&new, Some(old.uid()), Some(old.gid()))?;
        fs::set_permissions(&new, old.permissions())?;
        fs::rename(&new, path)
    });
    replaced.map_err(|source| {
        drop(fs::remove_file(&new));
        let file = path.to_owned();
        Error::File { file, source }
    })
}
