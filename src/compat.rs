//! Everything that exists only for Rust programs written against a release.
//!
//! Other modules re-export these items at their released paths, and never use them.

pub(crate) mod aliases;
pub(crate) mod app;
pub(crate) mod config;
mod methods;
pub(crate) mod rpc;
pub(crate) mod scripts;
