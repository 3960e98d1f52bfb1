//! The application's own database, in which the clients record steps.
//!
//! The server only counts what is unfinished there. The operator's tools read and change rows.

mod backlog;
mod change;
mod database;
mod history;
mod query;

pub use change::{Action, Change, Outcome, Request};
pub use database::{Database, Error};
pub use history::{Entry, Found, History, LastError, Resend, State};
pub use query::Example;

/// The age from which a call or function is presumed to be stuck, as in the alert rules.
pub const OVERDUE_SECONDS: u32 = 15 * 60;
