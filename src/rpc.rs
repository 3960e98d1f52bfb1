//! The gRPC server. No other module uses `tonic` or `prost`.
//!
//! A request passes through `connection` (TLS, HTTP/2, connection, rate and memory limits), then
//! `middleware` (authentication, deadlines, metrics, logs), then `handlers` (the services).
//! `connect` adapts HTTP and JSON requests to that path.
//!
//! Imports have no cycles. Each module may use only those to its right:
//!
//! ```text
//! server → connection → handlers → middleware → connect → shared modules
//! ```
//!
//! The middleware is generic over the service it wraps, so it does not import the handlers. The
//! shared modules are `methods`, `extensions`, `deadline`, `delivery`, `status`, `graceful_shutdown`,
//! `backlog`, `descriptors`, `pacing`, `rotation`, `shedding`, `stall_detector`, `store_health` and
//! `services`.

mod backlog;
pub(crate) mod codec;
mod connect;
mod connection;
mod deadline;
mod delivery;
mod descriptors;
mod expansion;
mod extensions;
#[cfg(any(fuzzing, test))]
#[allow(unreachable_pub, reason = "exported only to the fuzzers")]
pub(crate) mod fuzzing;
mod graceful_shutdown;
mod handlers;
mod methods;
mod middleware;
mod pacing;
#[cfg(test)]
mod reference;
mod rotation;
mod server;
mod shedding;
mod stall_detector;
mod status;
mod store_health;

pub(crate) use connection::connection_limit::{ConnectionLimiter, ConnectionSlot};
pub(crate) use connection::settings::ServeSettings;
pub(crate) use connection::tls::{Tls, TlsError, inspect_certificate};
pub(crate) use graceful_shutdown::GracefulShutdown;
pub(crate) use handlers::convert::data_loss::to_proto as data_loss_to_proto;
pub(crate) use handlers::health::{Health, OLDEST_CLAIM_KEY, STALLED_LOCK_KEY};
pub(crate) use server::{Port, serve};

/// The generated services. Their messages are those of [`claimlock_client::proto`].
#[allow(
    dead_code,
    missing_docs,
    unreachable_pub,
    clippy::all,
    clippy::pedantic
)]
pub(crate) mod services {
    tonic::include_proto!("claimlock.v1");
}
