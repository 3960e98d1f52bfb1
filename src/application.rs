//! The application's own database, in which the clients record steps.

/// The SQL functions and tables that the clients use. The server never runs it.
pub(crate) const SCHEMA: &[u8] = include_bytes!("application/schema.sql");
