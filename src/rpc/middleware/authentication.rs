//! Which methods require authentication. [`crate::access`] verifies the credentials.

use crate::access::Caller;
use crate::domain::failure::Failure;
use crate::domain::permit::Role;

/// What a method requires before its messages are decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AuthRequirement {
    /// No credential, because load balancers have none for their health checks.
    Public,
    /// The `read` role, for as long as the stream is open. Used for reflection.
    ReadRole,
    /// A valid credential. Each message is authorized separately.
    Authenticated,
}

impl AuthRequirement {
    /// The requirement of the method at `path`.
    pub(super) fn for_path(path: &str) -> Self {
        match path.strip_prefix("/grpc.") {
            Some(path) if path.starts_with("health.v1.Health/") => Self::Public,
            Some(path) if path.starts_with("reflection.") => Self::ReadRole,
            _ => Self::Authenticated,
        }
    }
}

/// Returns the caller if it meets the requirement.
pub(super) fn check_requirement(
    caller: Caller,
    requirement: AuthRequirement,
) -> Result<Caller, Failure> {
    match requirement {
        AuthRequirement::Public => {}
        AuthRequirement::ReadRole => caller.has(Role::Read)?,
        AuthRequirement::Authenticated => caller.check_valid()?,
    }
    Ok(caller)
}
