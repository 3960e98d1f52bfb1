//! Input, output and prompts for all subcommands.

pub(super) mod confirm;
pub(super) mod humanize;
pub(super) mod input;
pub(super) mod listing;
pub(super) mod output;
pub(super) mod progress;
pub(super) mod table;
