//! Subcommands that protect a shell command, and the job control that they share.

pub(super) mod command;
pub(super) mod job;
pub(super) mod lead;
pub(super) mod lock;
mod locked_job;
pub(super) mod once;
