//! The subcommands that ask a service, as processes.

mod bench;
mod claims;
mod connection;
mod environment;
mod lock;
mod lock_lost;
mod locks;
mod once;
mod once_faults;
mod once_output;
mod scripting;
mod signals;
mod supervision;
mod terminal;
