//! gRPC: conversion, status, layers and thin handlers. The only place for `tonic` and `prost`.

mod admin;
mod calls;
mod connection;
mod convert;
mod coordination;
mod deadline;
mod ending;
#[cfg(any(fuzzing, test))]
pub mod fuzzing;
mod guard;
mod health;
mod keep_alive;
mod layer;
mod lingering;
mod observe;
mod permits;
mod pipeline;
mod serve;
mod services;
mod sparing;
mod standstill;
mod status;
mod tls;

pub use ending::Ending;
pub use guard::{Place, Places};
pub use health::Health;
pub use serve::{Port, ServeSettings, serve};
pub use tls::{Times, Tls, TlsError, look_at_certificate};

/// The wire contract, generated.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod proto {
    tonic::include_proto!("claimlock.v1");
}

/// The contract as reflection shows it.
const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/claimlock_descriptor.bin"));
