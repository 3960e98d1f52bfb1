//! What the scripts of claims and those of locks are given and answer alike, and the leases that streams keep alive.

use super::reply::{Reply, internal_error};
use super::{Store, keys, scripts};
use crate::domain::duration::Millis;
use crate::domain::failure::Failure;
use crate::domain::lease::{KeepAliveOwner, LeaseName, LossReason, RenewOutcome};
use std::time::{Duration, Instant};

/// A caller that is told to ask again is told to do so within this time, since work may end before its lease.
pub(super) const MAX_RETRY_AFTER: Duration = Duration::from_secs(1);

/// An argument that is empty where the script is to use what it knows.
pub(super) fn optional(millis: Option<Millis>) -> String {
    millis.map_or_else(String::new, |millis| millis.get().to_string())
}

/// What a renewal came to.
pub(super) fn renewed(reply: &mut Reply) -> Result<RenewOutcome, Failure> {
    match reply.kind.as_str() {
        "renewed" => {
            let lease_end = reply.fields().integer()?;
            Ok(RenewOutcome::Renewed {
                lease_left: reply.left(lease_end),
                fencing_token: reply.fields().integer()?,
            })
        }
        "lost" => Ok(RenewOutcome::Lost(loss(reply)?)),
        _ => Err(reply.unexpected_kind()),
    }
}

/// Why the token does not hold what it names.
pub(super) fn loss(reply: &mut Reply) -> Result<LossReason, Failure> {
    let word = reply.fields().text()?;
    LossReason::parse(&word)
        .ok_or_else(|| internal_error(format!("a script lost for the reason {word}")))
}

/// A message on a stream of this service's that keeps leases alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamRequest {
    /// Which stream.
    pub stream: u64,
    /// When it came: microseconds on Redis's clock as estimated here, greater than of all earlier ones on the stream.
    pub stamp: i64,
}

/// How a lease stands that a stream kept alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseStatus {
    /// It is on the stream.
    Kept {
        /// Time left on it.
        lease_left: Duration,
    },
    /// It is on another stream by now, or on none.
    Elsewhere,
    /// Its token does not hold what it names.
    Lost(LossReason),
}

impl Store {
    /// Waits until something is known of Redis's clock, no longer than until `limit`.
    pub async fn wait_for_clock(&self, deadline: Instant) {
        // Where nothing is, whatever is asked next fails for the same reason.
        let _ = self.pool.get(deadline).await;
    }

    /// A moment on Redis's clock, as far as it is known: not after it, and little before.
    pub fn stamp(&self, at: Instant) -> i64 {
        self.clock.not_after(at)
    }

    /// What scripts know a stream of this service's by; nothing where none asked.
    pub(super) fn owner(&self, stream_request: Option<StreamRequest>) -> (String, i64) {
        match stream_request {
            Some(stream_request) => (self.stream(stream_request.stream), stream_request.stamp),
            None => (String::new(), 0),
        }
    }

    /// What all services know a stream of this one's by.
    pub fn stream(&self, number: u64) -> String {
        format!("{}.{number}", self.instance_id.as_str())
    }

    /// Who asked, for a ledger.
    pub fn keeper(&self, stream_request: StreamRequest) -> KeepAliveOwner {
        KeepAliveOwner {
            stream: self.stream(stream_request.stream),
            asked: stream_request.stamp,
            now: self.stamp(Instant::now()),
        }
    }

    /// Takes a lease off a stream, if it is on it, and leaves it standing; says how much of it is left.
    pub async fn detach(
        &self,
        stream_request: StreamRequest,
        lease: &LeaseName,
        deadline: Instant,
    ) -> Result<RenewOutcome, Failure> {
        let (script, keys, token) = match lease {
            LeaseName::Lock(id, token) => (&scripts::DETACH_LOCK, keys::lock(id), token.as_str()),
            LeaseName::Claim(id, token) => {
                (&scripts::DETACH_CLAIM, keys::claim(id), token.as_str())
            }
        };
        let stream = self.stream(stream_request.stream);
        let mut reply = self
            .run(script, &keys, deadline, |call| {
                call.arg(token).arg(&stream).arg(stream_request.stamp);
            })
            .await?;
        renewed(&mut reply)
    }

    /// Looks how a lease stands, and leaves it as it is.
    pub async fn lease_status(
        &self,
        stream: u64,
        lease: &LeaseName,
        deadline: Instant,
    ) -> Result<LeaseStatus, Failure> {
        let (script, keys, token) = match lease {
            LeaseName::Lock(id, token) => (&scripts::LOOK_AT_LOCK, keys::lock(id), token.as_str()),
            LeaseName::Claim(id, token) => {
                (&scripts::LOOK_AT_CLAIM, keys::claim(id), token.as_str())
            }
        };
        let stream = self.stream(stream);
        let mut reply = self
            .run(script, &keys, deadline, |call| {
                call.arg(token).arg(&stream);
            })
            .await?;
        match reply.kind.as_str() {
            "kept" => {
                let lease_end = reply.fields().integer()?;
                Ok(LeaseStatus::Kept {
                    lease_left: reply.left(lease_end),
                })
            }
            "elsewhere" => Ok(LeaseStatus::Elsewhere),
            "lost" => Ok(LeaseStatus::Lost(loss(&mut reply)?)),
            _ => Err(reply.unexpected_kind()),
        }
    }

    /// Ends a lease that a stream kept alive that is no more, unless another stream has it by now.
    pub async fn end_lease(
        &self,
        stream: u64,
        lease: &LeaseName,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let (script, keys, token) = match lease {
            LeaseName::Lock(id, token) => (&scripts::END_LOCK, keys::lock(id), token.as_str()),
            LeaseName::Claim(id, token) => (&scripts::END_CLAIM, keys::claim(id), token.as_str()),
        };
        let stream = self.stream(stream);
        let reply = self
            .run(script, &keys, deadline, |call| {
                call.arg(token).arg(&stream);
                if let LeaseName::Claim(id, _) = lease {
                    call.arg(self.max_retention(id));
                }
            })
            .await?;
        match reply.kind.as_str() {
            "ended" | "kept" => Ok(()),
            _ => Err(reply.unexpected_kind()),
        }
    }
}

impl Store {
    #[deprecated(note = "renamed to `wait_for_clock`")]
    #[doc(hidden)]
    pub async fn knows_the_time(&self, deadline: Instant) {
        self.wait_for_clock(deadline).await
    }

    #[deprecated(note = "renamed to `lease_status`")]
    #[doc(hidden)]
    pub async fn look_at_lease(
        &self,
        stream: u64,
        lease: &LeaseName,
        deadline: Instant,
    ) -> Result<LeaseStatus, Failure> {
        self.lease_status(stream, lease, deadline).await
    }
}
