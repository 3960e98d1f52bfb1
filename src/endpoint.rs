//! The syntax of PostgreSQL connection strings and Redis URLs, for `config` and the drivers.

pub(crate) mod connection_string;
pub(crate) mod redis;
