//! Exit codes. They follow sysexits.h where possible, so that scripts can distinguish a conflict
//! from a failure of the wrapped command.

use std::process::ExitCode;

use claimlock_client::{Failure, FailureKind};

/// An invalid flag or setting, or a value that the server rejects.
pub const USAGE: u8 = 2;
/// The key was used for another request.
pub(super) const MISMATCH: u8 = 65;
/// The key does not exist, or the lock is free.
pub(super) const NO_RECORD: u8 = 66;
/// The server or its store is unavailable or timed out.
pub(super) const UNAVAILABLE: u8 = 69;
/// A bug or an unrecognized response.
pub(super) const INTERNAL: u8 = 70;
/// The work was done, but its result could not be stored.
pub(super) const NOT_RECORDED: u8 = 74;
/// Another caller holds the claim or lock; a retry may succeed.
pub(super) const HELD: u8 = 75;
/// The claim or lock was lost.
pub(super) const LOST: u8 = 76;
/// Authentication or authorization failed, or a quota is exceeded.
pub(super) const NOT_ALLOWED: u8 = 77;
/// The claim is uncertain and must be resolved by an operator.
pub(super) const UNCERTAIN: u8 = 79;
/// The claim is already completed.
pub(super) const ALREADY_COMPLETED: u8 = 80;
/// The claim is completed, but its response is no longer stored.
pub(super) const RESPONSE_GONE: u8 = 81;
/// An administrative change was rejected or not confirmed.
pub(super) const NOT_APPLIED: u8 = 82;
/// A `doctor` or `verify` check, or a `bench` request, failed.
pub const CHECK_FAILED: u8 = 83;
/// No `verify` check failed, but one was inconclusive.
pub(super) const INCONCLUSIVE: u8 = 84;
/// Shell conventions for a command that is not executable or not found.
pub(super) const CANNOT_RUN: u8 = 126;
pub(super) const NOT_FOUND: u8 = 127;

/// The shell's exit code for a process killed by `signal`.
pub(super) fn from_signal(signal: i32) -> ExitCode {
    ExitCode::from(signal_code(signal))
}

pub(super) fn signal_code(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}

pub(super) fn from_failure(failure: &Failure) -> u8 {
    match failure.kind {
        FailureKind::Invalid => USAGE,
        FailureKind::Unauthenticated | FailureKind::Forbidden | FailureKind::Quota => NOT_ALLOWED,
        FailureKind::Unavailable
        | FailureKind::SealingKeyGone
        | FailureKind::DeadlineExceeded
        | FailureKind::NotGrpc => UNAVAILABLE,
        FailureKind::ResponseLost => RESPONSE_GONE,
        FailureKind::Unimplemented | FailureKind::Defect => INTERNAL,
    }
}

/// Builds the "Exit codes" help section from the subcommand's own codes and those common to all
/// client commands. `$own` must start and end with a newline.
macro_rules! codes {
    ($own:literal) => {
        concat!(
            "Exit codes:",
            $own,
            "  69  server or store unavailable, or request timed out\n",
            "  77  authentication failed, permission denied or quota exceeded\n",
            "   1  local error\n",
            "   2  invalid flag, setting or value\n",
            "  70  internal error",
        )
    };
}
pub(super) use codes;
