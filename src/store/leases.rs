//! Lease operations shared by claims and locks, including those for keep-alive streams.

use super::reply::{Reply, internal_error};
use super::{Store, keys, scripts};
use claimlock_domain::clock::Clock;
use claimlock_domain::duration::Millis;
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::{KeepAliveOwner, LeaseName, LossReason, RenewOutcome};
use std::time::{Duration, Instant};

/// Caps the suggested retry delay, because the holder may finish before its lease expires.
pub(super) const MAX_RETRY_AFTER: Duration = Duration::from_secs(1);

/// Encodes `None` as an empty string, which makes the script use the stored value.
pub(super) fn optional(millis: Option<Millis>) -> String {
    millis.map_or_else(String::new, |millis| millis.get().to_string())
}

/// Decodes a renewal reply.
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

/// Decodes the reason in a `lost` reply.
pub(super) fn loss(reply: &mut Reply) -> Result<LossReason, Failure> {
    let word = reply.fields().text()?;
    LossReason::parse(&word)
        .ok_or_else(|| internal_error(format!("unknown loss reason in script reply: {word}")))
}

/// Identifies a request on one of this instance's keep-alive streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamRequest {
    /// The stream number.
    pub stream: u64,
    /// Latest possible arrival time on the Redis clock, in microseconds. Increases on a stream.
    pub stamp: i64,
}

/// The status of a lease relative to a keep-alive stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseStatus {
    /// The lease is attached to the stream.
    Kept {
        /// Remaining lease time.
        lease_left: Duration,
    },
    /// The lease was detached or moved to another stream.
    Elsewhere,
    /// The token no longer holds the claim or lock.
    Lost(LossReason),
}

impl Store {
    /// Waits for the first sample of the Redis clock, at most until `deadline`.
    pub(crate) async fn wait_for_clock(&self, deadline: Instant) {
        // On failure, the next request reports the same error.
        self.topology.wait_for_server(deadline).await;
    }

    /// Converts an instant to Redis time. The estimate may be slightly early but is never late.
    pub(crate) fn stamp(&self, at: Instant) -> i64 {
        let server = self.topology.reference_server();
        server.map_or(0, |server| server.clock.not_after(at))
    }

    /// The earliest and latest Redis time at `at`; zeros before the first connection.
    pub(crate) fn time_interval(&self, at: Instant) -> (i64, i64) {
        let server = self.topology.reference_server();
        let interval = server.and_then(|server| server.clock.interval(at));
        interval.unwrap_or_default()
    }

    /// A script's arguments for the stream ID and the timestamp on `clock`; empty for a unary
    /// request.
    pub(super) fn owner(&self, request: Option<StreamRequest>, clock: &Clock) -> (String, i64) {
        self.owner_stamped_by(self, request, clock)
    }

    /// Like `owner`, for a request whose stamp came from another store.
    pub(super) fn owner_stamped_by(
        &self,
        source: &Self,
        request: Option<StreamRequest>,
        clock: &Clock,
    ) -> (String, i64) {
        let Some(StreamRequest { stream, stamp }) = request else {
            return (String::new(), 0);
        };
        let stamp = match source.topology.reference_server() {
            Some(reference) => clock.convert(&reference.clock, stamp),
            None => clock.not_after(Instant::now()),
        };
        (self.stream(stream), stamp)
    }

    /// A stream ID that is unique across instances.
    pub(crate) fn stream(&self, number: u64) -> String {
        format!("{}.{number}", self.instance_id.as_str())
    }

    /// Identifies a stream request to the ledger.
    pub(crate) fn keeper(&self, stream_request: StreamRequest) -> KeepAliveOwner {
        KeepAliveOwner {
            stream: self.stream(stream_request.stream),
            asked: stream_request.stamp,
            now: self.stamp(Instant::now()),
        }
    }

    /// Detaches a lease from the stream, if attached, without ending it. Returns the remaining
    /// time.
    pub(crate) async fn detach(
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
        let mut reply = self
            .run_with_clock(script, &keys, deadline, |call, clock| {
                call.arg(token).arg(self.owner(Some(stream_request), clock));
            })
            .await?;
        renewed(&mut reply)
    }

    /// Returns the status of a lease without modifying it.
    pub(crate) async fn lease_status(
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

    /// Ends the lease of a closed stream, unless it has moved to another stream.
    pub(crate) async fn end_lease(
        &self,
        stream: u64,
        lease: &LeaseName,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let _change = self.activity.changes.on_drop();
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
        if let (LeaseName::Lock(_, token), "ended") = (lease, reply.kind.as_str()) {
            self.history.held_locks.end(&keys, token, false);
        }
        match reply.kind.as_str() {
            "ended" | "kept" => Ok(()),
            _ => Err(reply.unexpected_kind()),
        }
    }
}
