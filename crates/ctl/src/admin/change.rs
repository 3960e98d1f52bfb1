//! Sends an operator's change, and never reports one that may have been applied as not applied.

use claimlock_client::{Client, Failure, FailureKind};

use crate::terminal::confirm::not_applied;
use crate::{Error, exit};

/// Why a change was not, or may not have been, applied.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ChangeError {
    /// The claim or lock is no longer as the operator saw it.
    #[error("{0}")]
    Changed(String),
    /// A request failed without any effect.
    #[error("{0}")]
    Failed(Box<Failure>),
    #[error("the change may have been applied, so check before you repeat it: {0}")]
    NoResponse(Box<Failure>),
    /// The first attempt may be what changed it.
    #[error("the change may have been applied by an attempt that got no result; on the retry, {0}")]
    ChangedBeforeRetry(String),
}

impl ChangeError {
    pub(crate) fn is_unknown(&self) -> bool {
        matches!(self, Self::NoResponse(_) | Self::ChangedBeforeRetry(_))
    }

    pub(crate) fn from_write(failure: Failure) -> Self {
        match failure.nothing_happened() {
            true => Self::Failed(failure.into()),
            false => Self::NoResponse(failure.into()),
        }
    }
}

/// For a failed read.
impl From<Failure> for ChangeError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure.into())
    }
}

impl From<ChangeError> for Error {
    fn from(error: ChangeError) -> Self {
        let text = error.to_string();
        let code = match error {
            ChangeError::Changed(why) => return not_applied(why),
            ChangeError::Failed(failure) => return Self::Service(failure),
            ChangeError::NoResponse(failure) => exit::from_failure(&failure),
            ChangeError::ChangedBeforeRetry(_) => exit::UNAVAILABLE,
        };
        Self::Outcome { code, text }
    }
}

/// Sends a request that is safe to repeat. `refusal` explains a response that reports no change,
/// which is returned only if it belongs to the first attempt.
pub(crate) async fn send<R, F: Future<Output = Result<R, Failure>>>(
    client: &Client,
    call: impl Fn(Client) -> F,
    refusal: impl FnOnce(&R) -> Option<String>,
) -> Result<R, ChangeError> {
    // The client does not report its own retries, so the first attempt is made separately.
    let first = match call(client.without_retries()).await {
        Err(failure) if matches!(failure.kind, FailureKind::Unavailable | FailureKind::Quota) => {
            failure
        }
        result => return result.map_err(ChangeError::from_write),
    };
    match call(client.clone()).await {
        Ok(response) => match refusal(&response) {
            Some(why) => Err(ChangeError::ChangedBeforeRetry(why)),
            None => Ok(response),
        },
        Err(failure) if failure.nothing_happened() && !first.nothing_happened() => {
            Err(ChangeError::from_write(first))
        }
        Err(failure) => Err(ChangeError::from_write(failure)),
    }
}
