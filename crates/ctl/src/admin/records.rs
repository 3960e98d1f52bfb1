//! Reads and describes claims and steps, for the `claims` and `steps` commands and the console.

pub(super) mod advice;
pub(super) mod claim;
pub(super) mod database;
pub(crate) mod describe;
pub(super) mod ids;
pub(super) mod lookup;
pub(super) mod response;
pub(super) mod search;
