//! Which methods require authentication. [`crate::access`] verifies the credentials.

use crate::access::Caller;
use crate::domain::failure::Failure;
use crate::domain::permit::Role;

/// What a method takes before its requests are looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Door {
    /// Nothing: whoever routes calls to the service has no credential.
    Open,
    /// The role to read, and all the while that it is open: what the service offers is told by streams.
    Reading,
    /// A credential. Each request says what else.
    Guarded,
}

impl Door {
    /// That of the method at this path.
    pub(super) fn at(path: &str) -> Self {
        match path.strip_prefix("/grpc.") {
            Some(path) if path.starts_with("health.v1.Health/") => Self::Open,
            Some(path) if path.starts_with("reflection.") => Self::Reading,
            _ => Self::Guarded,
        }
    }
}

/// Returns the caller if it meets the requirement.
pub(super) fn let_in(caller: Caller, door: Door) -> Result<Caller, Failure> {
    match door {
        Door::Open => {}
        Door::Reading => caller.has(Role::Read)?,
        Door::Guarded => caller.is_good()?,
    }
    Ok(caller)
}
