//! Connects to PostgreSQL as libpq does, for the ledger and for an application's database.

pub mod cancel;
pub mod connection_string;
pub mod connector;
mod error;
mod tls;

pub use error::describe;
