//! The command line: the commands that run or set up a server, joined with those of the gateway and
//! `claimlock_ctl`.

mod completions;
mod help;
mod log_hash;
mod man;
#[cfg(test)]
mod reference;
mod serve;
mod setup;

use std::ffi::OsString;
use std::process::ExitCode;

use claimlock_common::log_queue;
use claimlock_ctl::{Error, SUPERVISOR, Supervise, exit, terminal};
use claimlock_gateway::Gateway;
use clap::error::ErrorKind;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::doctor::Doctor;
use crate::{app, config};

const HELP: &str = "\
Try a server with claimlock serve, and set up production with claimlock init. Client commands \
connect to http://127.0.0.1:7420; override \
this with --endpoint, CLAIMLOCK_ENDPOINT, or endpoint in the [client] table of a --config file. \
Run a command with --help for examples and exit codes.";

/// Idempotency keys and locks over gRPC, for services in any language.
#[derive(Parser)]
#[command(
    name = "claimlock",
    version,
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = HELP
)]
struct Cli {
    #[command(subcommand)]
    command: Subcommands,
}

#[derive(Subcommand)]
enum Subcommands {
    Init(Box<setup::init::Init>),
    RenewCertificate(setup::renew_certificate::RenewCertificate),
    UpdateScripts(setup::update_scripts::UpdateScripts),
    Serve(serve::Serve),
    Gateway(Box<Gateway>),
    Config(setup::config::Config),
    Migrate(setup::migrate::Migrate),
    Schema(setup::schema::Schema),
    Credential(setup::credential::CredentialCommand),
    #[command(flatten)]
    Client(Box<claimlock_ctl::Command>),
    Doctor(Box<Doctor>),
    LogHash(Box<log_hash::LogHash>),
    Completions(completions::Completions),
    Man(man::Man),
}

/// A parsed command line.
enum Invocation {
    Subcommand(Box<ParsedSubcommand>),
    /// The internal job supervisor that `once` and `lock` spawn.
    Supervise(Supervise),
}

struct ParsedSubcommand {
    command: Subcommands,
    /// Matches of the innermost subcommand.
    matches: ArgMatches,
}

/// Runs the process's command line.
pub fn main() -> ExitCode {
    let outcome = parse(std::env::args_os()).and_then(Invocation::run_blocking);
    outcome.unwrap_or_else(|error| {
        let code = error.report();
        if matches!(error, Error::Line(error) if error.kind() == ErrorKind::DisplayVersion) {
            warn_of_quick_build();
        }
        code
    })
}

/// Parses a command line. Environment variables supply missing flags.
///
/// # Errors
///
/// Fails on invalid arguments, `--help` and `--version`. [`Error::report`] prints all three.
fn parse(line: impl IntoIterator<Item = OsString>) -> Result<Invocation, Error> {
    let line: Vec<_> = line.into_iter().collect();
    if line.get(1).is_some_and(|first| first == SUPERVISOR) {
        let supervise = Supervise::try_parse_from(&line[1..])?;
        return Ok(Invocation::Supervise(supervise));
    }
    let mut matches = command().try_get_matches_from(line)?;
    let cli = Cli::from_arg_matches(&matches)?;
    while let Some((_, inner)) = matches.remove_subcommand() {
        matches = inner;
    }
    Ok(Invocation::Subcommand(Box::new(ParsedSubcommand {
        command: cli.command,
        matches,
    })))
}

fn command() -> clap::Command {
    // By default, help prints the values of environment variables, including secrets.
    help::group_subcommands(hide_values(Cli::command()))
        .mut_subcommand("serve", serve::shorten_help)
        .mut_subcommand("migrate", setup::migrate::hide_unused_settings)
        .mut_subcommand("log-hash", log_hash::hide_unused_settings)
}

fn hide_values(command: clap::Command) -> clap::Command {
    command
        .mut_args(|arg| arg.hide_env_values(true))
        .mut_subcommands(hide_values)
}

impl Invocation {
    /// Runs the subcommand on a new runtime.
    fn run_blocking(self) -> Result<ExitCode, Error> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()
            .map_err(Error::Runtime)?;
        let outcome = runtime.block_on(self.run());
        // Dropping the runtime would wait indefinitely for blocking tasks, past the drain timeout.
        runtime.shutdown_background();
        outcome
    }

    /// Runs the subcommand.
    async fn run(self) -> Result<ExitCode, Error> {
        let parsed = match self {
            Self::Subcommand(parsed) => parsed,
            Self::Supervise(command) => return Ok(command.run().await),
        };
        let matches = &parsed.matches;
        match parsed.command {
            Subcommands::Init(init) => init.run(),
            Subcommands::RenewCertificate(renew) => renew.run(),
            Subcommands::UpdateScripts(update) => update.run(),
            Subcommands::Serve(serve) => with_log_queue(serve.run()).await,
            Subcommands::Gateway(gateway) => with_log_queue(run_gateway(*gateway, matches)).await,
            Subcommands::Config(config) => config.run(),
            Subcommands::Migrate(migrate) => migrate.run().await,
            Subcommands::Schema(setup::schema::Schema) => setup::schema::run(),
            Subcommands::Credential(credential) => credential.run(),
            Subcommands::Client(command) => {
                config::check_file(matches)?;
                if command.is_benchmark() {
                    warn_of_quick_build();
                }
                command.run().await
            }
            Subcommands::Doctor(doctor) => doctor.run().await,
            Subcommands::LogHash(log_hash) => log_hash.run(),
            Subcommands::Completions(completions) => completions.run(command()),
            Subcommands::Man(man) => man.run(command()),
        }
    }
}

/// Writes to standard error, so that programs that parse the output are unaffected.
pub(crate) fn warn_of_quick_build() {
    if let Some(warning) = app::BUILD_WARNING {
        terminal::output::note(warning);
    }
}

/// Runs a server, whose requests must not wait for stderr.
async fn with_log_queue(
    server: impl Future<Output = Result<ExitCode, Error>>,
) -> Result<ExitCode, Error> {
    log_queue::start().map_err(Error::Runtime)?;
    let result = server.await;
    log_queue::finish();
    result
}

impl From<app::Error> for Error {
    fn from(error: app::Error) -> Self {
        use app::Error::{Credentials, LedgerUrl, Tls};
        let is_usage = matches!(error, LedgerUrl(_) | Credentials(_) | Tls(_));
        Self::Outcome {
            code: if is_usage { exit::USAGE } else { 1 },
            text: error.to_string(),
        }
    }
}

async fn run_gateway(gateway: Gateway, matches: &ArgMatches) -> Result<ExitCode, Error> {
    config::check_file(matches)?;
    match gateway.run(env!("BUILD_COMMIT")).await {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(claimlock_gateway::Error::Settings(error)) => Err(error.into()),
        Err(error) => Err(Error::Outcome {
            code: 1,
            text: error.to_string(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_finds_the_command_line_consistent() {
        command().debug_assert();
    }

    /// Per-invocation flags, which have no environment variable.
    const NON_SETTING_FLAGS: [&str; 6] = [
        "acl",
        "help",
        "output",
        "over-http",
        "store-ids",
        "stuck-after",
    ];

    #[test]
    fn variables_match_their_flags() {
        for subcommand in ["serve", "config", "doctor", "health"] {
            let command = command();
            let subcommand = command
                .find_subcommand(subcommand)
                .expect("the subcommand exists");
            let settings = subcommand
                .get_arguments()
                .map(|arg| (arg, arg.get_long().expect("settings are flags")))
                .filter(|(_, flag)| !NON_SETTING_FLAGS.contains(flag));
            for (arg, flag) in settings {
                let variable = format!("CLAIMLOCK_{}", flag.replace('-', "_").to_uppercase());
                assert_eq!(arg.get_env(), Some(variable.as_ref()), "{flag}");
                assert!(arg.is_hide_env_values_set(), "{flag}");
            }
        }
    }

    /// Collects the after-help text of a command and all its subcommands.
    fn collect_after_help(command: &clap::Command, into: &mut Vec<(String, String)>) {
        let text =
            (command.get_after_long_help().or(command.get_after_help())).map(ToString::to_string);
        into.push((command.get_name().to_owned(), text.unwrap_or_default()));
        for inner in command.get_subcommands() {
            collect_after_help(inner, into);
        }
    }

    #[test]
    fn examples_fit_80_columns() {
        let mut texts = Vec::new();
        collect_after_help(&command(), &mut texts);
        for (name, text) in &texts {
            for line in text.lines().filter(|line| line.starts_with(' ')) {
                // clap would wrap a longer line in the middle of a command.
                assert!(line.chars().count() <= 80, "{name}: {line}");
            }
            // clap wraps paragraphs, so they must not contain hard line breaks.
            let lines: Vec<_> = text.lines().collect();
            for pair in lines.windows(2) {
                let starts = |line: &str| line.starts_with(|first: char| !first.is_whitespace());
                assert!(!(starts(pair[0]) && starts(pair[1])), "{name}: {pair:?}");
            }
        }
        let without_examples = texts
            .iter()
            .filter(|(_, text)| !text.contains("Examples:\n"));
        let names: Vec<_> = without_examples.map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["claimlock"]);
    }

    #[test]
    fn exit_codes_are_aligned() {
        let mut texts = Vec::new();
        collect_after_help(&command(), &mut texts);
        let lists = texts.iter().filter_map(|(name, text)| {
            let (_, codes) = text.split_once("Exit codes:\n")?;
            Some((name, codes))
        });
        let mut seen = 0;
        for (name, codes) in lists {
            seen += 1;
            for line in codes.lines() {
                let (code, rest) = line.split_at(4);
                let code = code.trim_start();
                let is_code = code == "*" || code.is_empty() || code.parse::<u8>().is_ok();
                assert!(is_code && rest.starts_with("  "), "{name}: {line:?}");
            }
        }
        assert!(seen > 10, "{seen}");
    }

    #[test]
    fn help_and_version_are_no_failures() {
        for line in [["claimlock", "--version"], ["claimlock", "--help"]] {
            let error = parse(line.map(OsString::from))
                .err()
                .expect("there is nothing to run");
            assert_eq!(error.code(), 0);
        }
        let error = parse(["claimlock", "--nonsense"].map(OsString::from)).err();
        assert_eq!(error.expect("there is no such flag").code(), 2);
    }
}
