//! The details of a failed call, as a client library reads them.

use std::time::Duration;
use tonic::{Code, Status};
use tonic_types::StatusExt;

/// Substrings that indicate a leak of internals into an error message.
const INTERNAL: [&str; 11] = [
    "of-a-test",
    "redis",
    "127.0.0.1",
    "sock",
    "lua",
    "Lua",
    "script",
    "user_",
    "cl:",
    "ERR",
    "panicked",
];

/// The machine-readable parts of a status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorDetails {
    pub code: Code,
    /// From its ErrorInfo.
    pub reason: String,
    /// From its BadRequest.
    pub fields: Vec<String>,
    /// From its RetryInfo.
    pub retry_after: Option<Duration>,
}

/// Parses a status, which must have an ErrorInfo and must not leak internals.
pub fn error_details(status: &Status) -> ErrorDetails {
    let details = status.get_error_details();
    let info = details
        .error_info()
        .unwrap_or_else(|| panic!("no ErrorInfo: {status:?}"));
    assert_eq!(info.domain, "claimlock", "{status:?}");
    assert!(
        info.metadata.keys().all(|key| key == "not_executed"),
        "{status:?}"
    );
    let violations: Vec<_> = details
        .bad_request()
        .into_iter()
        .flat_map(|bad| bad.field_violations.clone())
        .collect();
    let mut texts = vec![status.message()];
    texts.extend(violations.iter().map(|v| v.description.as_str()));
    for text in texts {
        for internal in INTERNAL {
            assert!(!text.contains(internal), "{internal:?} leaks: {text}");
        }
    }
    ErrorDetails {
        code: status.code(),
        reason: info.reason.clone(),
        fields: violations.into_iter().map(|v| v.field).collect(),
        retry_after: details.retry_info().and_then(|info| info.retry_delay),
    }
}

/// The details of a request with these invalid fields.
pub fn invalid(reason: &str, fields: &[&str]) -> ErrorDetails {
    ErrorDetails {
        code: Code::InvalidArgument,
        reason: reason.to_owned(),
        fields: fields.iter().map(|field| (*field).to_owned()).collect(),
        retry_after: None,
    }
}
