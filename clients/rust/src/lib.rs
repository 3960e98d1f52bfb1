//! The Rust client for Claimlock: idempotency keys and distributed locks over gRPC.
//!
//! ```no_run
//! use claimlock_client::{Client, Idempotency, Policy, Request, Response, WorkError};
//!
//! # async fn charge() -> Result<Vec<u8>, std::io::Error> { Ok(Vec::new()) }
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect_lazily("http://127.0.0.1:7420")?;
//!
//! let request = Request::new("order-1001")
//!     .operation("POST /v1/charges")
//!     .on_lease_over(Policy::MarkUncertain) // After a crash, do not charge again.
//!     .json(br#"{"amount": 100}"#.to_vec());
//! let answer = client
//!     .idempotent(&request, async |_claim| {
//!         let body = charge().await.map_err(WorkError::unknown_effect)?;
//!         Ok(Response::new(201, body))
//!     })
//!     .await?;
//! match answer {
//!     Idempotency::Done { response, replayed } => println!("{replayed}: {response:?}"),
//!     refused => println!("not done here: {refused:?}"),
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Deadlines, retries and cancellation
//!
//! - Every call has a deadline. An attempt that gets no response within 2.5 s is retried on a new
//!   connection, and later attempts get longer.
//! - `UNAVAILABLE`, broken connections, proxy errors and quota errors with a retry delay are retried
//!   until the deadline, with the same token and jittered exponential backoff. `UNAUTHENTICATED` is
//!   retried if the credential file or the [`TlsFiles`] have changed.
//! - A call with a `wait` is retried throughout that wait, unless the server is unreachable for the
//!   call timeout.
//! - Dropping a future or guard abandons the claim or releases the lock in the background. If the
//!   result is already known, it is stored instead. Call [`Client::finish`] before the process
//!   exits to wait for this.
//!
//! # Connections
//!
//! A client and its clones renew all leases over one KeepAlive stream, and fall back to unary RPCs
//! while it is down.
//!
//! [`Settings::pipeline`] multiplexes calls over shared streams, with the same deadlines and
//! retries.
//!
//! A client starts at a random address of [`Settings::endpoint`], and each new connection goes to
//! the next.
//!
//! A [`Client`] is cheap to clone. It connects on its first call and is bound to that call's Tokio
//! runtime.

mod backoff;
mod call;
mod claim;
mod client;
mod connection;
mod credential;
pub mod effects;
mod election;
mod failure;
mod hand_over;
mod held_lock;
mod idempotent;
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "json")]
pub mod json;
mod keep_alive;
mod lease;
mod lease_events;
mod limiter;
mod lock;
mod lock_group;
mod loss_trace;
#[cfg(feature = "tower")]
pub mod middleware;
mod pending_grant;
mod pipeline;
mod request;
mod settings;
pub mod testing;
mod time;
mod transport;

pub use call::Health;
pub use claim::{Attempt, Claim};
pub use client::Client;
pub use election::{LeadError, Observer};
pub use failure::{Failure, FailureKind};
pub use held_lock::HeldLock;
pub use idempotent::{Idempotency, IdempotentError, WorkError};
pub use lease_events::{Loss, LossReason};
pub use lock::{Acquisition, Lock, LockError, Mode};
pub use lock_group::{GroupError, LockGroup};
pub use request::{Completion, Effect, Policy, Request, Response};
pub use settings::{BadSettings, Settings};
pub use time::to_wire as wire;
pub use transport::TlsFiles;

/// Generates a random token. Use one per execution, and reuse it when retrying a call.
#[must_use]
pub fn new_token() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// The messages and gRPC stubs of `claimlock.v1`. A message can gain fields in any release, so
/// build it with `..Default::default()`, and match it with `..`.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod proto {
    include!(concat!(env!("OUT_DIR"), "/claimlock.v1.rs"));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_send(_: impl Send) {}

    #[test]
    fn client_is_unwind_safe() {
        fn check<T: std::panic::UnwindSafe + std::panic::RefUnwindSafe>() {}
        check::<Client>();
    }

    #[tokio::test]
    async fn every_future_can_be_spawned() {
        let client = Client::connect_lazily("http://127.0.0.1:9").expect("an endpoint");
        let request = Request::new("key");
        let text = String::from("borrowed");
        is_send(client.idempotent(&request, async |claim| {
            tokio::task::yield_now().await;
            Ok::<_, WorkError<()>>(Response::new(200, format!("{text} {}", claim.attempt())))
        }));
        is_send(client.with_lock(&Lock::new("resource"), async |lock| {
            tokio::task::yield_now().await;
            (text.len(), lock.fencing_token())
        }));
        is_send(client.lead(&Lock::new("election"), async |term| {
            tokio::task::yield_now().await;
            Ok::<_, Failure>((text.len(), term))
        }));
        is_send(client.lock_all(&[Lock::new("resource")], std::time::Duration::ZERO));
        is_send(client.health());
    }
}
