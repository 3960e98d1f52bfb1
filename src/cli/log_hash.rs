//! `claimlock log-hash`.

use std::process::ExitCode;

use claimlock_client::internal::resource_name;
use clap::Args;

use crate::config::SettingsArgs;
use claimlock_ctl::Error;
use claimlock_ctl::terminal::output;

const HELP: &str = "\
Logs identify a key or resource by a hash in the subject field. With encryption at rest the hash \
is keyed, so use the server's settings. Prints one hash per encryption key, newest first, and then \
the unkeyed hash.

Examples:
  Find all log lines for a claim:
    claimlock log-hash order-1001 --scope payments > hashes
    journalctl --unit claimlock | grep -F -f hashes

  Print the hashes of a lock with encryption at rest enabled:
    claimlock log-hash nightly-report --lock \\
        --sealing-keys-file /etc/claimlock/sealing-keys

Exit codes:
   0  success
   2  invalid flag or setting";

/// Print the hash that identifies a key or resource in the logs
#[derive(Args)]
#[command(after_help = HELP)]
pub(in crate::cli) struct LogHash {
    /// Idempotency key, or resource with --lock
    name: String,

    /// Namespace of the key
    #[arg(
        long,
        value_name = "SCOPE",
        default_value = "",
        hide_default_value = true
    )]
    scope: String,

    /// Treat NAME as a lock resource
    #[arg(long, conflicts_with = "scope")]
    lock: bool,

    /// Tenant that owns the key or resource
    #[arg(
        long,
        value_name = "NAME",
        env = "CLAIMLOCK_TENANT",
        default_value = "default"
    )]
    tenant: String,

    #[command(flatten)]
    settings: SettingsArgs,
}

/// Hides the server settings that this subcommand ignores.
pub(in crate::cli) fn hide_unused_settings(command: clap::Command) -> clap::Command {
    command.mut_args(|arg| {
        let is_used = matches!(
            arg.get_help_heading(),
            None | Some("File" | "Encryption at rest")
        );
        if is_used { arg } else { arg.hide(true) }
    })
}

impl LogHash {
    pub(in crate::cli) fn run(self) -> Result<ExitCode, Error> {
        let encryptor = self.settings.read_without_listening()?.settings.encryptor;
        // An empty variable is treated as unset.
        let tenant = match self.tenant.as_str() {
            "" => "default",
            tenant => tenant,
        };
        let hashes = match self.lock {
            true => encryptor.all_log_hashes(&[tenant, &resource_name(&self.name)]),
            false => encryptor.all_log_hashes(&[tenant, &self.scope, &self.name]),
        };
        output::write(format!("{}\n", hashes.join("\n")).as_bytes())?;
        Ok(ExitCode::SUCCESS)
    }
}
