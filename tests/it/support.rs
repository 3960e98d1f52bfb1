//! Servers that a test starts, clients for them, and fault injection.

pub mod builders;
pub mod calls;
pub mod canaries;
pub mod cases;
pub mod certificates;
pub mod channel;
pub mod claim_states;
pub mod claims;
pub mod client_ext;
pub mod collector;
pub mod credentials;
pub mod data_dir;
pub mod expect;
pub mod failures;
pub mod faketime;
pub mod filling;
pub mod fixture;
pub mod http_bridge;
#[path = "../../src/access/jwt/issuer.rs"]
pub mod issuer;
pub mod leases;
pub mod ledger;
pub mod listings;
pub mod logs;
pub mod metrics;
pub mod outcome;
pub mod pages;
pub mod pgbouncer;
pub mod pipeline;
pub mod postgres;
pub mod program;
pub mod raw;
pub mod receipts;
pub mod redis;
pub mod reflection;
pub mod requests;
pub mod responses;
pub mod scripts;
mod self_test;
pub mod service;
pub mod shell;
pub mod stores;
pub mod stream;
pub mod terminal;
pub mod topology;

pub use claimlock_conformance::proxy;
pub use claimlock_test_macros::behaviour;
pub use fixture::Fixture;
pub use outcome::Outcome;
pub use stores::{Backend, Stores};

use std::net::{Ipv4Addr, TcpListener};
use std::time::{Duration, Instant};

/// The time limit for something that must happen, on a loaded machine.
pub const BOUND: Duration = Duration::from_secs(45);

/// Waits until `check` returns a value; panics with `what` after [`BOUND`].
pub async fn eventually<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + BOUND;
    let mut pause = Duration::from_millis(4);
    loop {
        if let Some(value) = check().await {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for: {what}");
        tokio::time::sleep(pause).await;
        pause = (pause * 5 / 4).min(Duration::from_millis(40));
    }
}

/// A port on 127.0.0.1 that is currently unused.
pub fn free_port() -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    listener.local_addr().expect("a bound address").port()
}
