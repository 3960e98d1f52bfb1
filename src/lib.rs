//! The Claimlock server, and the command line that joins it with the gateway and the client commands.
//!
//! A request passes through `rpc`, `coordinator`, and `store` or `ledger`. None of them uses one
//! before it, which `make layers` enforces. `docs/internals/architecture.md` describes the crates.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `cli` | the command line, and the commands that run or set up a server |
//! | `doctor` | checks a deployment |
//! | `app` | startup, readiness and shutdown; it passes settings down as plain values |
//! | `config` | the server's settings |
//! | `rpc` | gRPC connections, middleware and handlers |
//! | `access` | credentials and authentication |
//! | `coordinator` | waiting, leases, quotas and rollback, independent of the transport |
//! | `store` | Redis; the state transitions are the scripts in lua/ |
//! | `ledger` | PostgreSQL; the schema and claim transitions are in migrations/ |
//! | `application` | the schema of the application's own database, for steps |
//! | `admission` | limits the new work that runs on a store at once |
//! | `metrics` | Prometheus metrics |
//! | `redis_endpoint` | the syntax of Redis URLs |
//! | `faults` | fault injection for tests |

#![warn(unreachable_pub)]

mod access;
mod admission;
mod app;
mod application;
mod cli;
mod config;
mod coordinator;
mod doctor;
mod faults;
mod ledger;
mod metrics;
mod redis_endpoint;
mod rpc;
mod store;

pub use cli::main;

/// What the integration tests and the fuzzers use. No other item is reachable from outside, so the
/// compiler reports dead code.
pub mod testing {
    pub use crate::access::{CredentialEntry, Digest};
    pub use crate::app::{Error as ServeError, Listeners, migrate, run as serve};
    pub use crate::config::{Config, LedgerAccess, LockQuorum, RedisUrl};
    pub use crate::doctor::minimal_acl;
    pub use crate::ledger::{HEALTH_CHECK_INTERVAL, LedgerSettings, MigrateError, Schema};
    #[cfg(fuzzing)]
    pub use crate::rpc::fuzzing::{json as fuzz_json, request as fuzz_request};
    pub use crate::rpc::services::coordination_service_server;
    pub use crate::store::embedded::{Embedded, EmbeddedError, EmbeddedSettings, MemorySettings};
    #[cfg(fuzzing)]
    pub use crate::store::fuzzing::reply as fuzz_reply;
}
