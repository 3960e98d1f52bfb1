//! For an application's tests: a throwaway server, and resumable functions without a database.

#[cfg(unix)]
mod server;

#[cfg(feature = "effects")]
pub use crate::effects::rehearsal::{NoDatabase, Rehearsal, Rehearsed, rehearse};
#[cfg(unix)]
pub use server::TestServer;
