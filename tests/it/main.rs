//! Tests on real servers, in one binary.
//!
//! Without the `faults` feature it has only the service's tests, so that plain `cargo test` needs no more than `make test`.

mod behaviour;
#[cfg(feature = "faults")]
mod cli;
#[cfg(feature = "faults")]
mod compat;
mod docs;
#[cfg(feature = "faults")]
mod faults;
mod ledger;
mod lua;
mod model;
#[cfg(feature = "faults")]
mod rust_client;
mod server;
#[cfg_attr(not(feature = "faults"), allow(dead_code, unused_imports))]
mod support;
