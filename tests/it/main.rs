//! Tests on real servers, in one binary.

mod behaviour;
mod cli;
mod compat;
mod docs;
mod faults;
mod ledger;
mod lua;
mod model;
mod rust_client;
mod server;
mod support;
