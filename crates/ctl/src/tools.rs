//! Subcommands that test an endpoint or generate load.

pub(super) mod bench;
pub(super) mod verify;
