//! The server settings that `claimlock init` takes.

use clap::{ArgMatches, Args, Command, FromArgMatches};

use super::{Config, resolve, schema};
use claimlock_common::settings::file::ConfigFile;
use claimlock_common::settings::setting::Setting;
use claimlock_common::settings::sources::RawValues;
use claimlock_common::settings::{SettingsError, flags};

/// Each has its own help, because `init` gives some of them another meaning or default.
const SETTINGS: [(&str, &str); 13] = [
    ("redis-url", "Redis or Valkey URL, as for serve; required"),
    ("redis-url-file", "File that contains that URL"),
    ("redis-password-file", "File that contains Redis's password"),
    ("redis-ca-file", "CA certificates that verify Redis"),
    ("redis-cert-file", "Client certificate for Redis"),
    ("redis-key-file", "Key of that certificate"),
    (
        "steps-database-url",
        "The application's PostgreSQL. Its user will own Claimlock's tables; its password is not used",
    ),
    ("steps-database-url-file", "File that contains that URL"),
    (
        "ledger-url",
        "A PostgreSQL ledger, which keeps claims if Redis loses them",
    ),
    ("ledger-url-file", "File that contains that URL"),
    (
        "ledger-password-file",
        "File that contains the ledger's password",
    ),
    (
        "tls-cert-file",
        "Your own certificate for every host [default: create a CA and a certificate]",
    ),
    ("tls-key-file", "Key of that certificate"),
];

pub(crate) struct InitArgs(RawValues);

fn settings() -> impl Iterator<Item = (&'static Setting, &'static str)> {
    SETTINGS.into_iter().map(|(name, help)| {
        let setting = claimlock_common::settings::setting::settings(schema::SERVER)
            .find(|setting| setting.name == name);
        (setting.expect("it is a server setting"), help)
    })
}

impl InitArgs {
    pub(crate) fn load(&self) -> Result<Config, SettingsError> {
        Ok(resolve::load(&self.0, &ConfigFile::default())?.settings)
    }
}

impl Args for InitArgs {
    fn augment_args(command: Command) -> Command {
        // Variables are ignored, because they may describe another deployment.
        command.args(settings().map(|(setting, help)| flags::arg(setting).env(None).help(help)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for InitArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let value = |(it, _): (&Setting, _)| Some((it.name, flags::value(matches, it)?));
        Ok(Self(settings().filter_map(value).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}
