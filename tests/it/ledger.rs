//! Claims in PostgreSQL with Redis as their cache: no loss, crash or pause repeats any work.

mod application;
mod backups;
mod clocks;
mod common;
mod connecting;
mod connections;
mod durability;
mod failover;
mod fast_paths;
#[cfg(feature = "faults")]
mod fault_points;
mod group_commit;
mod health;
mod import;
mod migrate_command;
mod migrations;
mod no_cache;
mod open_transaction;
mod own_transaction;
mod own_transaction_docs;
mod pooler;
mod read_only;
mod redis_outages;
mod redis_rollback;
mod refused_writes;
mod replaced;
mod routine;
mod shared_redis;
mod sql_functions;
mod standby;
#[cfg(feature = "faults")]
mod storm;
mod sweep;
