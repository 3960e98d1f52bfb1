//! What every client of Claimlock must do, in any language: two suites, and what runs them.
//!
//! The *calls* suite drives a client by commands, one line of JSON each; the *HTTP* suite sends requests to a small order
//! service that stands on a client's middleware. Both start the real service, and hurt it and the network in front of it.
//! README.md says what the author of a client needs to know.

pub mod calls;
pub mod child;
pub mod failed;
pub mod http;
pub mod http2_proxy;
pub mod options;
pub mod proxy;
pub mod report;
pub mod server;
pub mod suite;

pub use failed::{Failed, Result};
