//! Common calls and assertions, on a client or on a fixture.

use super::claims::RETENTION;
use super::outcome::{FIRST, Request};
use super::requests::{claim, complete, response};
use super::responses::assert_unavailable;
use super::service::Coordination;
use super::{Fixture, Outcome, eventually};
use claimlock_client::proto::ClaimRequest;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

pub trait ClientExt {
    fn stub(&self) -> Coordination;

    /// Makes a call that must not fail.
    async fn call(&self, request: impl Request) -> Outcome {
        request.send(self.stub()).await.unwrap()
    }

    /// Retries with the same token until the outcome is known, as the client libraries do.
    async fn retry(&self, request: impl Request + Clone) -> Outcome {
        eventually("an outcome", async || {
            let result = request.clone().send(self.stub()).await;
            let check = |status: &Status| assert!(is_retryable(status), "{status:?}");
            result.inspect_err(check).ok()
        })
        .await
    }

    /// Polls a claim until it is no longer in flight.
    async fn poll_claim(&self, request: ClaimRequest) -> Outcome {
        eventually("the lease to end", async || {
            let outcome = self.call(request.clone()).await;
            (!matches!(outcome, Outcome::InFlight(_))).then_some(outcome)
        })
        .await
    }

    async fn assert_unavailable(&self, request: impl Request, reason: &str) {
        assert_unavailable(&request.send(self.stub()).await.unwrap_err(), reason);
    }

    /// Completes the claim of token `a` with the response `done`.
    async fn complete_done(&self, key: &str) {
        let completed = self.call(complete(key, "a", b"done")).await;
        completed.expect_completed(RETENTION);
    }

    /// Claims a new key and completes it with the response `done`.
    async fn charge(&self, key: &str) {
        self.call(claim(key, "a")).await.expect_grant(FIRST);
        self.complete_done(key).await;
    }

    /// Asserts that a duplicate receives the response `done` of the first attempt.
    async fn assert_replay(&self, key: &str) {
        let replay = self.call(claim(key, "duplicate")).await.replay();
        let expected = (Some(response(b"done")), 1);
        assert_eq!((replay.response, replay.attempt), expected, "{key}");
    }
}

impl ClientExt for Coordination {
    fn stub(&self) -> Coordination {
        self.clone()
    }
}

impl ClientExt for Fixture {
    fn stub(&self) -> Coordination {
        self.client()
    }
}

/// Whether a call's outcome is unknown. An error without `ErrorInfo` is a broken connection.
pub fn is_retryable(status: &Status) -> bool {
    let details = status.get_error_details();
    let info = details.error_info();
    info.is_none_or(|info| status.code() == Code::Unavailable && info.reason != "RESPONSE_LOST")
}
