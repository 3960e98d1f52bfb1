//! The Lua scripts, called without the server.

mod claims;
pub mod equivalence;
mod locks;
mod quorum;
