//! Outages, failovers, overload and disconnected callers.

mod clock;
pub(crate) mod data_loss;
mod eviction;
mod large_requests;
mod malicious_clients;
mod managed;
mod memory_full;
mod overload;
mod quorum;
mod redis_outages;
mod rollback;
mod stalled_log;
mod topology;
mod unread;
