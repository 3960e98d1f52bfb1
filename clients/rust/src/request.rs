//! Idempotent requests and their stored responses.

use crate::proto;
use crate::proto::claim_request::Request as Fingerprint;
use crate::time;
use std::time::Duration;

/// What happens to a claim whose lease expires before it is completed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    /// The next caller is granted the claim, with `taken_over` set.
    #[default]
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

/// An idempotent request.
#[derive(Clone, Debug)]
#[must_use]
pub struct Request {
    pub(crate) message: proto::ClaimRequest,
    pub(crate) wait: Duration,
    pub(crate) end_on_close: bool,
}

impl Default for Request {
    fn default() -> Self {
        Self::new("")
    }
}

impl Request {
    /// Creates a request for an idempotency key.
    pub fn new(key: impl Into<String>) -> Self {
        Self {
            message: proto::ClaimRequest {
                key: key.into(),
                on_lease_over: proto::LeaseOverPolicy::TakeOver.into(),
                ..Default::default()
            },
            wait: Duration::ZERO,
            end_on_close: false,
        }
    }

    /// Sets the key's namespace, such as a user or account ID.
    pub fn scope(mut self, scope: impl Into<String>) -> Self {
        self.message.scope = scope.into();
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

    /// Sets what happens if the lease expires before the claim is completed.
    pub fn on_lease_over(mut self, policy: Policy) -> Self {
        self.message.set_on_lease_over(match policy {
            Policy::TakeOver => proto::LeaseOverPolicy::TakeOver,
            Policy::MarkUncertain => proto::LeaseOverPolicy::MarkUncertain,
        });
        self
    }
}

/// A result to store and replay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response {
    /// An HTTP status, or 0.
    pub status: i32,
    /// Ordered headers; names may repeat.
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
