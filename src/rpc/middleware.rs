//! Processing common to all requests.
//!
//! [`service`] wraps the handlers and sees only headers. Handlers call [`authorization`] directly,
//! because the tenant is in the decoded message.

pub(super) mod authorization;
pub(super) mod observability;
pub(super) mod service;
