//! Idempotent requests and their stored responses.

use crate::failure::Failure;
use crate::internal::is_placeholder;
use crate::proto;
use crate::proto::claim_request::Request as Fingerprint;
use crate::time;
use std::time::Duration;
use tonic::Status;

const POLICY_REQUIRED: &str = "the request has no policy for work that fails or crashes; add \
    .on_lease_over(Policy::MarkUncertain) to block retries until an operator resolves the claim, or \
    .on_lease_over(Policy::TakeOver) to run the work again, as 0.7.0 did";

/// What happens to a claim whose lease expires before it is completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// The next caller is granted the claim, with `taken_over` set.
    TakeOver,
    /// Later callers get the outcome `Uncertain` until the claim is resolved.
    MarkUncertain,
}

/// Whether failed work may have had side effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// No side effects, so the next caller may do the work.
    None,
    /// Possible side effects, so the claim's [`Policy`] applies.
    Unknown,
}

/// An idempotent request. It needs a [policy](Request::on_lease_over).
#[derive(Clone, Debug)]
#[must_use]
pub struct Request {
    pub(crate) message: proto::ClaimRequest,
    pub(crate) wait: Duration,
    pub(crate) end_on_close: bool,
    pub(crate) has_placeholder_scope: bool,
    pub(crate) replays_credentials: bool,
}

/// Gives access to every field, such as the tenant. The message's `wait` is ignored, and its scope
/// is not checked.
impl From<proto::ClaimRequest> for Request {
    fn from(message: proto::ClaimRequest) -> Self {
        Self {
            message,
            wait: Duration::ZERO,
            end_on_close: false,
            has_placeholder_scope: false,
            replays_credentials: false,
        }
    }
}

impl Default for Request {
    fn default() -> Self {
        Self::new("")
    }
}

impl Request {
    /// Creates a request for an idempotency key.
    pub fn new(key: impl Into<String>) -> Self {
        Self::from(proto::ClaimRequest {
            key: key.into(),
            ..Default::default()
        })
    }

    /// For the Python client, whose middleware chooses the headers to replay.
    #[doc(hidden)]
    pub fn replay_credentials(mut self) -> Self {
        self.replays_credentials = true;
        self
    }

    /// Sets the key's namespace, such as a user or account ID. With none or an empty one, all callers
    /// share the key. Whitespace, or a formatted null such as `None`, is refused when claiming.
    pub fn scope(self, scope: impl Into<String>) -> Self {
        let mut request = self.unchecked_scope(scope);
        let scope = &request.message.scope;
        request.has_placeholder_scope = !scope.is_empty() && is_placeholder(scope);
        request
    }

    /// For the CLI, whose `--scope` is any name.
    #[doc(hidden)]
    pub fn unchecked_scope(mut self, scope: impl Into<String>) -> Self {
        self.message.scope = scope.into();
        self.has_placeholder_scope = false;
        self
    }

    /// Sets the operation, such as `POST /v1/charges`. Reusing the key with a different operation
    /// is a mismatch.
    pub fn operation(mut self, operation: impl Into<String>) -> Self {
        self.message.operation = operation.into();
        self
    }

    /// Fingerprints the raw request body. Reusing the key with different bytes is a mismatch.
    pub fn body(mut self, body: Vec<u8>) -> Self {
        self.message.request = Some(Fingerprint::Body(body.into()));
        self
    }

    /// Fingerprints a JSON request body, ignoring key order and whitespace.
    pub fn json(mut self, body: Vec<u8>) -> Self {
        self.message.request = Some(Fingerprint::JsonBody(body.into()));
        self
    }

    /// Sets a precomputed fingerprint of 1 to 64 bytes.
    pub fn fingerprint(mut self, digest: Vec<u8>) -> Self {
        self.message.request = Some(Fingerprint::Fingerprint(digest.into()));
        self
    }

    /// Sets the claim token, which is random by default. Callers with the same token share the
    /// claim, so use it for one execution only. The client does not abandon an undelivered grant
    /// for this token; retry with the token to recover it.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.message.claim_token = token.into();
        self
    }

    /// Sets a human-readable holder name. The default is the hostname and process ID.
    pub fn holder(mut self, holder: impl Into<String>) -> Self {
        self.message.holder = holder.into();
        self
    }

    /// Sets the lease, which is renewed every third of its duration. Default 30 s; at most 1 h.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.message.lease = Some(time::to_wire(lease));
        self
    }

    /// Sets how long the key is retained. Default 24 h.
    pub fn retention(mut self, retention: Duration) -> Self {
        self.message.retention = Some(time::to_wire(retention));
        self
    }

    /// Sets how long to wait for an in-flight claim to finish. By default there is no wait.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Ends the lease when the connection breaks, so that [`Request::on_lease_over`] applies soon
    /// after this process is killed. Off by default, because a connection can also break while the
    /// process keeps running, and the work may then run twice.
    pub fn end_on_close(mut self, end_on_close: bool) -> Self {
        self.end_on_close = end_on_close;
        self
    }

    /// Sets what happens if the lease expires before the claim is completed. This is required.
    pub fn on_lease_over(mut self, policy: Policy) -> Self {
        self.message.set_on_lease_over(match policy {
            Policy::TakeOver => proto::LeaseOverPolicy::TakeOver,
            Policy::MarkUncertain => proto::LeaseOverPolicy::MarkUncertain,
        });
        self
    }

    /// Refuses a request that could repeat its work unintentionally, or replay another user's result.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        if self.message.on_lease_over() == proto::LeaseOverPolicy::Unspecified {
            return Err(Status::invalid_argument(POLICY_REQUIRED).into());
        }
        if self.has_placeholder_scope {
            let message = format!(
                "the scope {:?} does not identify a user; pass the user's ID, or omit the scope to \
                 share the key between all callers",
                self.message.scope
            );
            return Err(Status::invalid_argument(message).into());
        }
        Ok(())
    }
}

/// A result to store and replay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response {
    /// An HTTP status, or 0.
    pub status: i32,
    /// Ordered headers; names may repeat. Credentials, such as `Set-Cookie` and `Authorization`,
    /// are neither stored nor replayed.
    pub headers: Vec<(String, Vec<u8>)>,
    /// The body, as arbitrary bytes.
    pub body: Vec<u8>,
}

impl Response {
    /// Creates a response without headers.
    #[must_use]
    pub fn new(status: i32, body: impl Into<Vec<u8>>) -> Self {
        Self {
            status,
            headers: Vec::new(),
            body: body.into(),
        }
    }

    /// Appends a header.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Vec<u8>>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }
}

/// Options for [`Claim::complete_with`](crate::Claim::complete_with).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Completion {
    /// The result. `None` records only that the work is done.
    pub response: Option<Response>,
    /// How long to retain the key from now. Defaults to the claim's retention.
    pub retention: Option<Duration>,
    /// How long to retain the response, if shorter than the key's retention.
    pub response_retention: Option<Duration>,
}

/// Whether a response header is only for the first caller.
pub(crate) fn is_credential(header: &str) -> bool {
    let credentials = [
        "set-cookie",
        "set-cookie2",
        "authorization",
        "authentication-info",
        "proxy-authentication-info",
        "x-auth-token",
    ];
    credentials.iter().any(|it| it.eq_ignore_ascii_case(header))
}

pub(crate) fn without_credentials(mut response: proto::StoredResponse) -> proto::StoredResponse {
    response.headers.retain(|it| !is_credential(&it.name));
    response
}

impl From<Response> for proto::StoredResponse {
    fn from(response: Response) -> Self {
        let headers = response.headers.into_iter();
        Self {
            status: response.status,
            headers: headers
                .map(|(name, value)| proto::Header {
                    name,
                    value: value.into(),
                })
                .collect(),
            body: response.body.into(),
        }
    }
}

impl From<proto::StoredResponse> for Response {
    fn from(response: proto::StoredResponse) -> Self {
        let headers = response.headers.into_iter();
        Self {
            status: response.status,
            headers: headers
                .map(|header| (header.name, header.value.into()))
                .collect(),
            body: response.body.into(),
        }
    }
}
