//! Input, output and prompts for all subcommands.

pub(super) mod confirm;
pub mod humanize;
pub(super) mod input;
pub(super) mod listing;
pub mod output;
pub mod progress;
pub(super) mod table;
