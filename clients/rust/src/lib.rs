//! The Rust client for Claimlock: idempotency keys and distributed locks over gRPC.
//!
//! ```no_run
//! use claimlock_client::{Client, Idempotency, Policy, Request, Response, WorkError};
//!
//! # async fn charge() -> Result<Vec<u8>, std::io::Error> { Ok(Vec::new()) }
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::from_env()?;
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
mod call_span;
mod claim;
mod client;
mod connection;
mod credential;
pub mod effects;
mod election;
mod environment;
mod escape;
mod failure;
pub mod fork;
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
pub use call_span::CallSpan;
pub use claim::{Attempt, Claim};
pub use client::Client;
pub use election::{LeadError, Observer};
pub use failure::{Failure, FailureKind};
pub use hand_over::Adoption;
pub use held_lock::HeldLock;
pub use idempotent::{Idempotency, IdempotentError, WorkError};
pub use lease::LeaseHandle;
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

    /// Each statement would drop its guard at once. This fails to compile unless it warns.
    #[expect(dead_code, reason = "it is only compiled")]
    #[deny(unfulfilled_lint_expectations)]
    async fn unused_guards_warn(
        client: Client,
        lock: Lock,
        claim: Claim,
    ) -> Result<(), Box<dyn std::error::Error>> {
        macro_rules! each_warns {
            ($($call:expr;)+) => {$(
                #[expect(unused_must_use, reason = "the behaviour under test")]
                let () = { $call; };
            )+};
        }
        each_warns! {
            client.acquire(&lock).await?;
            client.campaign(&lock, drop).await?;
            client.adopt_lock("ticket").await??;
            client.lock_all(&[], std::time::Duration::ZERO).await?;
            client.begin(&Request::new("key")).await?;
            std::convert::identity(claim);
        }
        Ok(())
    }

    #[test]
    fn placeholders_are_recognized() {
        for (id, expected) in [
            ("", true),
            (" \t\x0b\r\n", true),
            ("None", true),
            ("a:[object Object]", true),
            ("<shop.User object at 0x7f0A>", true),
            ("Nonette", false),
            ("[object ]", false),
            ("[object [a]", false),
            ("<a at 0x>", false),
            ("<a at 0xg>", false),
            ("a at 0x1>", false),
        ] {
            assert_eq!(internal::is_placeholder(id), expected, "{id:?}");
        }
    }

    #[test]
    fn error_text_is_one_line() {
        let text = || String::from("é\n\x1b\u{85}\u{2028}\u{2029}");
        let mut held = proto::LockHeld::default();
        held.holders.push(proto::LockHolder {
            holder: text(),
            ..Default::default()
        });
        let (reason, detail) = (LossReason::Forced, text());
        let group = GroupError {
            resource: text(),
            cause: LockError::Lost(Loss { reason, detail }),
        };
        for message in [
            LockError::Held(held).to_string(),
            group.to_string(),
            Failure::from(tonic::Status::internal(text())).to_string(),
            effects::EffectError::Usage(text()).to_string(),
            effects::DatabaseError::new(text()).to_string(),
        ] {
            assert!(
                message.ends_with(r"é\n\u{1b}\u{85}\u{2028}\u{2029}"),
                "{message}"
            );
            assert!(!message.contains('\n'), "{message}");
        }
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
