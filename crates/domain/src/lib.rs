//! Domain types and validation rules, without I/O.
//!
//! Values are validated once, at construction. Nothing here depends on gRPC, Redis or SQL.

#![warn(unreachable_pub)]
#![allow(missing_docs, reason = "only this workspace uses the crate")]

pub mod audit;
pub mod claim;
pub mod clock;
pub mod clock_skew;
mod compression;
pub mod data_loss;
mod digest;
pub mod duration;
pub mod encryption;
pub mod failure;
pub mod fingerprint;
#[cfg(any(feature = "fuzzing", test))]
pub mod fuzzing;
pub mod lease;
pub mod limits;
pub mod lock;
mod loss;
pub mod name;
pub mod page;
pub mod permit;
pub mod quota;
pub mod receipt;
pub mod record;
pub mod response;
mod role;
pub mod text;
pub mod token;
pub mod uncertain;
