//! The schema of the application's own database, and the server's check of its unfinished steps.
//!
//! The queries are in [`claimlock_common::application`], which the operator's commands use too.

mod backlog;
pub(crate) mod schema;
pub(crate) mod setup;

pub(crate) use backlog::monitor;
