//! The conformance suites that every Claimlock client must pass, and their runner.
//!
//! The *calls* suite sends JSON commands to a client's driver. The *HTTP* suite sends requests to an order service that uses a
//! client's middleware. Both start a real server and inject faults. README.md describes the protocols and the case format.

#![expect(missing_docs, reason = "only this workspace's tests use the library")]

pub mod calls;
pub mod child;
pub mod failed;
pub mod http;
pub mod http2_proxy;
pub mod options;
pub mod proxy;
pub mod report;
pub mod server;
mod suite;

pub use failed::{Failed, Result};
