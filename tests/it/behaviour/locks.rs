//! Lock acquisition, renewal and release.

mod admin;
mod delays;
mod fencing;
mod shared;
mod spent_tokens;
mod transitions;
