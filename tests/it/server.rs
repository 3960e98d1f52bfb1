//! The server process: listeners, TLS, its Redis, errors and observability.

mod compression;
mod embedded;
mod embedded_process;
mod encryption;
mod endpoints;
mod errors;
mod http_api;
mod logs;
mod metrics;
mod process;
mod rebalancing;
mod redis_acl;
mod redis_tls;
mod redis_warnings;
mod tls;
mod traces;
