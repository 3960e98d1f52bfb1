//! Subcommands that run a server.

pub(super) mod gateway;
pub(super) mod serve;
