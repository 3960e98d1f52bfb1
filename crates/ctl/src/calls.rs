//! Subcommands that make a single call from a script.

pub(super) mod abandon;
pub(super) mod acquire;
pub(super) mod claim;
pub(super) mod complete;
pub(super) mod release;
pub(super) mod renew;
