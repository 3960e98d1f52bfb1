//! Subcommands that test an endpoint, generate load or describe the CLI.

pub(super) mod bench;
pub(super) mod completions;
pub(super) mod man;
pub(super) mod verify;
