//! Claimlock: idempotency keys and locks over gRPC, for services in any language.
//!
//! Each module may depend only on those to its right:
//!
//! ```text
//! main → cli → app → rpc → coordinator → store, ledger → domain
//!         │      └→ config, telemetry
//!         └→ gateway → config, metrics, trace, tls
//!
//! rpc → access → domain
//! rpc, coordinator, store, ledger → metrics, trace → domain
//! coordinator, store → admission → domain
//! cli, config, store, ledger → endpoint
//! config, metrics → trace
//! cli, app → application → ledger, metrics
//! cli, rpc → json_bytes
//! cli, config, rpc, access, store, ledger, trace → tls
//! ```
//!
//! - [`domain`]: validated types and rules, without I/O
//! - [`store`]: Redis access; the state transitions are the scripts in `lua/`
//! - [`ledger`]: PostgreSQL access; the schema and claim transitions are in `migrations/`
//! - [`coordinator`]: transport-independent request logic: waiting, leases, quotas and rollback
//! - [`rpc`]: gRPC connections, middleware and handlers
//! - [`access`]: credentials and authentication
//! - [`app`]: startup, readiness and shutdown
//! - `gateway`: the HTTP reverse proxy, a client of the service
//! - [`metrics`]: Prometheus metrics
//! - [`trace`]: per-request context and OpenTelemetry spans
//! - [`config`]: settings from flags, variables and the configuration file
//! - [`telemetry`]: log and trace initialization
//! - `admission`: limits the new work that runs on a store at once
//! - `application`: the application's own database, for steps; it uses the ledger's connector
//! - `endpoint`: the syntax of PostgreSQL connection strings and Redis URLs
//! - `json_bytes`: bytes in JSON input, as base64, text or JSON
//! - `tls`: the listener's TLS settings, and the parts that TLS clients share
//! - `log_queue`: writes stderr without blocking, for any layer but `domain`
//! - `log_throttle`: limits the rate of log lines, for any layer but `domain`
//! - `text_file`: reads files of settings, keys and secrets, for any layer but `domain`
//! - [`cli`]: one file per subcommand; client commands use `clients/rust`
//! - `compat`: released items that the server no longer uses; any module may re-export them

pub mod access;
mod admission;
pub mod app;
mod application;
pub mod cli;
mod compat;
pub mod config;
pub mod coordinator;
pub mod domain;
mod endpoint;
pub mod faults;
mod gateway;
mod json_bytes;
pub mod ledger;
mod log_queue;
mod log_throttle;
pub mod metrics;
pub mod rpc;
pub mod store;
pub mod telemetry;
mod text_file;
mod tls;
pub mod trace;
