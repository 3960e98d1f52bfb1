//! The API as callers see it. Each `#[behaviour]` test runs on every backend that meets its needs.

mod access;
mod admin;
mod claims;
mod drain;
mod keep_alive;
mod lock_queue;
mod locks;
mod names;
mod pipeline;
mod quotas;
mod races;
mod responses;
mod stuck;
mod tenants;
mod uncertain;
mod validation;
