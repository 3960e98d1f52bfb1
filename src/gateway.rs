//! The HTTP gateway: the Rust client's idempotency layer around a reverse proxy.

pub(crate) mod admin;
pub(crate) mod headers;
pub(crate) mod listener;
pub(crate) mod proxy;
pub(crate) mod reporter;
pub(crate) mod routes;
pub(crate) mod scope;
pub(crate) mod upstream;
