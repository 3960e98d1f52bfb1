//! Connection flags and client setup for the subcommands that call a server.

use std::time::Duration;

pub(super) use claimlock_client::internal::default_holder;
use claimlock_client::internal::tls::CHECK_CA;
use claimlock_client::{Client, Failure, FailureKind};
use clap::Args;

use super::Error;
use crate::terminal::humanize;
use claimlock_common::settings::{ClientArgs, ClientSettings};

/// Time allowed at exit for background releases and abandons.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The server endpoint and the caller's identity.
#[derive(Args)]
pub(super) struct ConnectionArgs {
    #[command(flatten)]
    args: ClientArgs,
}

impl ConnectionArgs {
    fn load(&self) -> Result<ClientSettings, Error> {
        humanize::repeat_in_commands(self.args.connection_flags());
        Ok(self.args.load()?)
    }

    /// Builds a client from flags, environment and configuration file. It connects lazily.
    pub(super) fn client(&self) -> Result<Client, Error> {
        Ok(self.load()?.client()?)
    }

    pub(super) fn call_timeout(&self) -> Result<Duration, Error> {
        Ok(self.load()?.call_timeout)
    }

    pub(super) fn endpoint(&self) -> Result<String, Error> {
        Ok(self.load()?.endpoint)
    }

    pub(super) fn tenant(&self) -> Result<String, Error> {
        Ok(self.load()?.tenant)
    }

    /// Builds a client that ignores the configured tenant, for cross-tenant requests.
    pub(super) fn client_without_tenant(&self) -> Result<Client, Error> {
        let settings = ClientSettings {
            tenant: String::new(),
            ..self.load()?
        };
        Ok(settings.client()?)
    }

    pub(super) fn explicit_tenant(&self) -> Option<&str> {
        self.args.explicit_tenant()
    }
}

/// Waits for background releases and abandons.
pub(super) async fn finish(client: &Client) {
    client.finish(CLEANUP_TIMEOUT).await;
}

/// Names the flag that fixes a failed request, as a suffix for its message.
pub(super) fn hint(failure: &Failure) -> &'static str {
    let message = &failure.message;
    match failure.kind {
        FailureKind::Unauthenticated => "; set --credential-file or CLAIMLOCK_CREDENTIAL_FILE",
        FailureKind::Invalid if message.starts_with("tenant is required") => "; set --tenant",
        _ if message.ends_with(CHECK_CA) => " (--ca-file)",
        _ => "",
    }
}
