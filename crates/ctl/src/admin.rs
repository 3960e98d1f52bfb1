//! Subcommands that check and repair a deployment.

mod change;
pub(super) mod claims;
pub(super) mod console;
pub(super) mod data_loss;
pub(super) mod health;
pub(super) mod locks;
pub(super) mod records;
pub(super) mod steps;
