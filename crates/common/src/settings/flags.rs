//! Reads settings from flags and environment variables.

use std::collections::HashSet;
use std::marker::PhantomData;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

use super::Origin;
use super::file::FILE;
use super::setting::{BOOLEAN, Setting, Topic, variable};
use super::sources::{RawValue, RawValues};

/// Selects the settings that a command takes.
pub trait Topics {
    /// In the order of the help.
    const TOPICS: &[&[Topic]];
}

/// `--config`, and the flags of the topics of `T`.
pub struct Flags<T>(pub RawValues, PhantomData<T>);

impl<T: Topics> Flags<T> {
    fn topics() -> impl Iterator<Item = &'static Topic> {
        std::iter::once(&FILE).chain(T::TOPICS.iter().copied().flatten())
    }
}

impl<T: Topics> Args for Flags<T> {
    fn augment_args(command: Command) -> Command {
        let args = Self::topics().flat_map(|topic| {
            let args = topic.settings.iter().map(arg);
            args.map(|arg| arg.help_heading(topic.heading))
        });
        // A server and its clients both have `--insecure`, and `doctor` takes the settings of both.
        let mut seen = HashSet::new();
        command.args(args.filter(|arg| seen.insert(arg.get_id().clone())))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<T: Topics> FromArgMatches for Flags<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self(RawValues::new(), PhantomData);
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        let settings = Self::topics().flat_map(|topic| topic.settings);
        self.0
            .extend(settings.filter_map(|setting| Some((setting.name, value(matches, setting)?))));
        Ok(())
    }
}

fn id(setting: &Setting) -> String {
    setting.name.replace('-', "_")
}

/// The default appears only in the help: as a clap default, it would override the file.
pub fn arg(setting: &Setting) -> Arg {
    let default = setting.default.or(setting.if_unset).unwrap_or("none");
    let arg = Arg::new(id(setting))
        .long(setting.name)
        .env(variable(setting.name))
        .value_name(setting.value_name)
        .help(format!("{} [default: {default}]", setting.description()))
        .hide(setting.hidden);
    match setting.value_name {
        BOOLEAN => arg
            .num_args(0..=1)
            .default_missing_value("true")
            .require_equals(true),
        _ if setting.repeatable => arg.action(ArgAction::Append),
        _ => arg,
    }
}

pub fn value(matches: &ArgMatches, setting: &Setting) -> Option<RawValue> {
    let id = id(setting);
    let text = Vec::from_iter(matches.get_many::<String>(&id)?.cloned()).join(",");
    let origin = match matches.value_source(&id) {
        Some(ValueSource::EnvVariable) if text.is_empty() && !setting.security_critical => {
            return None;
        }
        Some(ValueSource::EnvVariable) => Origin::Environment,
        _ => Origin::Flag,
    };
    Some(RawValue { text, origin })
}
