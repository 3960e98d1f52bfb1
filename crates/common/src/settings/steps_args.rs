//! The steps database of an operator's command.

use clap::{ArgMatches, Args, Command, FromArgMatches};

use super::file::{ConfigFile, FILE};
use super::setting::{Setting, settings};
use super::sources::{RawValues, Sources};
use super::steps::{StepsDatabase, TOPIC, read};
use super::{SettingsError, flags};

/// The flags, for a command that also has [`super::ClientArgs`], and so `--config`.
pub struct StepsArgs(RawValues);

impl StepsArgs {
    pub fn load(&self) -> Result<Option<StepsDatabase>, SettingsError> {
        let mut sources = Sources::new(&self.0, &ConfigFile::read(&self.0, None)?.client);
        let mut databases = read(&mut sources)?;
        match databases.len() {
            0 | 1 => Ok(databases.pop()),
            count => Err(SettingsError::new(format!(
                "steps-database-url has {count} URLs, but this command works on one at a time"
            ))),
        }
    }
}

impl Args for StepsArgs {
    fn augment_args(command: Command) -> Command {
        let args = TOPIC.settings.iter().map(flags::arg);
        command.args(args.map(|arg| arg.help_heading(TOPIC.heading)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for StepsArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let settings = settings(&[FILE, TOPIC]);
        let value = |setting: &Setting| Some((setting.name, flags::value(matches, setting)?));
        Ok(Self(settings.filter_map(value).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}
