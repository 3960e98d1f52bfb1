//! gRPC: conversion, status, layers and thin handlers. The only place for `tonic` and `prost`.

mod connection;
mod deadline;
mod extensions;
#[cfg(any(fuzzing, test))]
pub mod fuzzing;
mod graceful_shutdown;
mod handlers;
mod middleware;
mod server;
mod stall_detector;
mod status;

pub use connection::connection_limit::{Place, Places};
pub use connection::settings::ServeSettings;
pub use connection::tls::{Times, Tls, TlsError, look_at_certificate};
pub use graceful_shutdown::Ending;
pub use handlers::health::Health;
pub use server::{Port, serve};

/// The wire contract, generated.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod proto {
    tonic::include_proto!("claimlock.v1");
}
