//! What the server, the gateway and the operator's commands share.

#![warn(unreachable_pub)]
#![allow(missing_docs, reason = "only this workspace uses the crate")]

pub mod application;
pub mod json_bytes;
pub mod log_queue;
pub mod log_throttle;
pub mod metrics;
pub mod postgres;
pub mod settings;
pub mod shutdown;
pub mod telemetry;
pub mod text_file;
pub mod tls;
pub mod trace;
