//! The KeepAlive stream. Messages run independently, and each response is sent when it is ready.
//!
//! Under load, messages are read in batches, so that their store commands share one write and tasks
//! are not woken for every message.
//!
//! A message is read only when there is capacity for its response. This applies backpressure to a
//! client that does not read, and bounds a stream's memory to its in-flight responses and leases.

use super::convert::leases as convert;
use crate::access::Caller;
use crate::coordinator::{Coordinator, LeaseStream, LedgerHolder, QuotaGuard};
use crate::rpc::codec::Messages;
use crate::rpc::methods::lease_role;
use crate::rpc::middleware::observability::log_failure;
use crate::rpc::rotation::{CallRotation, DrainEnding, Rotation};
use crate::rpc::stall_detector::{Stall, recent_stall};
use crate::rpc::status;
use claimlock_client::proto::keep_alive_response::Outcome;
use claimlock_client::proto::{KeepAliveRequest, KeepAliveResponse, LeaseRef};
use claimlock_common::trace;
use claimlock_common::trace::Call;
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::{KeepAlive, LeaseName, LossReason, RenewOutcome, Renewal};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{self, OwnedPermit};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Maximum running messages plus unsent responses per stream.
const MAX_IN_FLIGHT: usize = 1000;
/// After a batch of several messages, reading pauses for the stream's shortest lease divided by
/// this, up to [`MAX_BATCH_DELAY`]. A client that sends one message at a time is never delayed, and
/// one with many leases does not block on any single response.
const BATCH_DELAY_DIVISOR: u32 = 1000;
const MAX_BATCH_DELAY: Duration = Duration::from_millis(30);
const METHOD: &str = "claimlock.v1.CoordinationService/KeepAlive";

type ResponseItem = Result<KeepAliveResponse, Status>;
type ResponseSender = mpsc::Sender<ResponseItem>;
type Message = Result<Option<KeepAliveRequest>, Status>;
pub(in crate::rpc) type ResponseStream = ReceiverStream<ResponseItem>;

/// Serves a stream until the client closes it or disconnects, or until a drain. The task then waits
/// for in-flight messages, because their results determine what to clean up.
pub(super) fn serve(
    coordinator: &Coordinator,
    messages: Messages<KeepAliveRequest>,
    caller: Caller,
    quota_guard: Option<QuotaGuard>,
    drain: CancellationToken,
    rotation: CallRotation,
) -> ResponseStream {
    let (sender, responses) = mpsc::channel(MAX_IN_FLIGHT);
    let task = StreamTask {
        leases: coordinator.open_stream(),
        coordinator: coordinator.clone(),
        caller,
        call: Call::current(),
        sender,
        in_flight: FuturesUnordered::new(),
        shortest_lease: None,
        rotation: rotation.connection.clone(),
        ending: rotation.ending,
        stall_before_open: recent_stall(),
        _quota_guard: quota_guard,
    };
    let drain = drain.child_token();
    let future = trace::in_current_call(rotation.run(drain.clone(), task.run(messages, drain)));
    // The loop yields by itself; tokio's cooperative budget would split batches.
    tokio::spawn(tokio::task::unconstrained(future));
    ReceiverStream::new(responses)
}

/// Why a stream ended.
enum EndReason {
    /// The client closed the stream or disconnected.
    Closed,
    /// A message could not be decoded.
    DecodeError(Status),
    /// The server, connection or stream is draining.
    Drained,
    /// The credential expired or was revoked. Leases remain valid and can be renewed with their
    /// tokens and a new credential.
    CredentialInvalid,
}

struct StreamTask {
    leases: LeaseStream,
    coordinator: Coordinator,
    caller: Caller,
    call: Option<Call>,
    sender: ResponseSender,
    /// Each future returns the remaining lease if it was a successful renewal.
    in_flight: FuturesUnordered<Pin<Box<dyn Future<Output = Option<Duration>> + Send>>>,
    /// Set once a renewal has succeeded while the stream was open.
    shortest_lease: Option<Duration>,
    rotation: Arc<Rotation>,
    ending: DrainEnding,
    stall_before_open: Option<Stall>,
    /// Counts toward the connection's stream quota.
    _quota_guard: Option<QuotaGuard>,
}

impl StreamTask {
    async fn run(mut self, mut messages: Messages<KeepAliveRequest>, drain: CancellationToken) {
        tokio::select! {
            () = self.leases.ready(Instant::now() + self.coordinator.call_timeout()) => {}
            () = drain.cancelled() => {}
        }
        let end = self.read_messages(&mut messages, &drain).await;
        // After a server stall, the client may still be alive and relying on its leases.
        let client_is_gone = matches!(end, EndReason::Closed | EndReason::DecodeError(_))
            && !self.may_have_closed_because_of_stall();
        while self.in_flight.next().await.is_some() {}
        let Self {
            leases,
            sender,
            ending,
            ..
        } = self;
        match client_is_gone {
            true => leases.end(),
            false => drop(leases),
        }
        // Send errors are ignored because the client may have disconnected.
        let status = match end {
            EndReason::Closed => None,
            EndReason::DecodeError(status) => Some(status),
            EndReason::Drained => {
                let _ = sender.send(Ok(convert::draining())).await;
                ending.stream_status()
            }
            EndReason::CredentialInvalid => Some(status::from_failure(Failure::CredentialInvalid)),
        };
        if let Some(status) = status {
            let _ = sender.send(Err(status)).await;
        }
    }

    /// A stream that was accepted after the stall must also have been served: a client may open a
    /// stream during a stall and give up on it, and the server then reads all of that at once.
    fn may_have_closed_because_of_stall(&self) -> bool {
        recent_stall().is_some_and(|stall| {
            self.stall_before_open != Some(stall) || self.shortest_lease.is_none()
        })
    }

    async fn read_messages(
        &mut self,
        messages: &mut Messages<KeepAliveRequest>,
        drain: &CancellationToken,
    ) -> EndReason {
        let caller = self.caller.clone();
        let mut revoked = pin!(caller.ended());
        let mut slot = None;
        let mut paused_until: Option<Instant> = None;
        // When reading paused: the earliest time at which a buffered message may have arrived.
        let mut paused_at: Option<Instant> = None;
        loop {
            let has_slot = slot.is_some();
            let resumed = async {
                match paused_until {
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = drain.cancelled() => {
                    // Respond to the messages that have already arrived.
                    let arrived_at = paused_at.unwrap_or_else(Instant::now);
                    while let Some((Ok(Some(message)), slot)) = self.try_next_message(messages) {
                        self.dispatch(message, arrived_at, slot);
                    }
                    return EndReason::Drained;
                }
                () = &mut revoked => return EndReason::CredentialInvalid,
                () = self.sender.closed() => return EndReason::Closed,
                Some(lease) = self.in_flight.next() => {
                    let mut finished = Some(lease);
                    while let Some(lease) = finished {
                        let leases = self.shortest_lease.into_iter().chain(lease);
                        self.shortest_lease = leases.min();
                        finished = self.in_flight.next().now_or_never().flatten();
                    }
                }
                permit = self.sender.clone().reserve_owned(), if !has_slot => match permit {
                    Ok(permit) => slot = Some(permit),
                    Err(_) => return EndReason::Closed,
                },
                (name, reason) = self.leases.lost(), if has_slot => if let Some(slot) = slot.take() {
                    slot.send(Ok(convert::lost(name, reason)));
                },
                () = resumed => paused_until = None,
                message = messages.try_next(), if has_slot && paused_until.is_none() => {
                    let mut next = slot.take().map(|slot| (message, slot));
                    let mut taken = 0;
                    let now = Instant::now();
                    let arrived_at = paused_at.take().unwrap_or(now);
                    while let Some((message, slot)) = next {
                        match message {
                            Ok(Some(message)) => self.dispatch(message, arrived_at, slot),
                            Ok(None) => return EndReason::Closed,
                            Err(status) => return match status::from_codec_error(&status) {
                                Some(status) => EndReason::DecodeError(status),
                                None => EndReason::Closed,
                            },
                        }
                        taken += 1;
                        next = self.try_next_message(messages);
                    }
                    // Do not pause if the batch ended at capacity: more messages are waiting.
                    let is_behind = self.sender.capacity() == 0;
                    let delay_basis = self.shortest_lease.filter(|_| taken > 1 && !is_behind);
                    paused_at = delay_basis.map(|_| now);
                    paused_until = delay_basis
                        .map(|lease| Instant::now() + (lease / BATCH_DELAY_DIVISOR).min(MAX_BATCH_DELAY));
                }
                // Nothing arrived during the pause, so the next message must not be dated back to it.
                () = std::future::ready(()), if has_slot && paused_until.is_none() && paused_at.is_some() => {
                    paused_at = None;
                }
            }
        }
    }

    /// Returns the next message if it has arrived and there is capacity for its response.
    fn try_next_message(
        &self,
        messages: &mut Messages<KeepAliveRequest>,
    ) -> Option<(Message, OwnedPermit<ResponseItem>)> {
        let slot = self.sender.clone().try_reserve_owned().ok()?;
        Some((messages.try_next().now_or_never()?, slot))
    }

    fn dispatch(
        &mut self,
        mut message: KeepAliveRequest,
        arrived_at: Instant,
        slot: OwnedPermit<ResponseItem>,
    ) {
        let request_id = message.request_id;
        let mut names_tenant = true;
        let authorized = match &mut message.lease_ref {
            Some(lease_ref) => {
                names_tenant = !lease_ref.tenant.is_empty();
                self.caller
                    .admit(lease_role(lease_ref), &mut lease_ref.tenant)
            }
            None => Ok(()),
        };
        let (mut lease_ref, parsed) = convert::keep_alive(message);
        // Echo the tenant as sent, not as filled in by authorization.
        if let Some(lease_ref) = lease_ref.as_mut().filter(|_| !names_tenant) {
            lease_ref.tenant.clear();
        }
        let message = authorized.and(parsed);
        // Give each message its own log context, separate from the stream's.
        let part = self.call.as_ref().map(Call::part);
        let respond = move |part: Option<&Call>, result| {
            let build = || to_response(request_id, lease_ref, result);
            slot.send(Ok(match part {
                Some(part) => part.during(build),
                None => build(),
            }));
        };
        match message {
            Ok(message) => {
                let renews = matches!(message, KeepAlive::Renew { .. });
                let timeout = match message {
                    KeepAlive::Renew {
                        renewal: Renewal::Lock(_),
                        ..
                    }
                    | KeepAlive::Detach(LeaseName::Lock(..)) => self.coordinator.lock_timeout(),
                    _ => self.coordinator.call_timeout(),
                };
                let holder = match &message {
                    KeepAlive::Renew {
                        renewal: Renewal::Claim(claim),
                        ..
                    } => self.coordinator.ledger_holder(&claim.id, &claim.token),
                    _ => None,
                };
                let limit = Instant::now() + timeout;
                let pending = self.leases.take(message, arrived_at, limit);
                let pending =
                    pending.and_then(move |outcome| with_own_completion(outcome, holder, limit));
                let rotation = self.rotation.clone();
                // Uses `map` because an async block would store the future twice.
                let pending = trace::in_call(part.clone(), pending).map(move |result| {
                    if matches!(result, Err(Failure::StoreUnavailable { .. })) {
                        rotation.record_unavailable();
                    }
                    let lease = match &result {
                        Ok((RenewOutcome::Renewed { lease_left, .. }, _)) if renews => {
                            Some(*lease_left)
                        }
                        _ => None,
                    };
                    respond(part.as_ref(), result);
                    lease
                });
                self.in_flight.push(Box::pin(pending));
            }
            Err(failure) => respond(part.as_ref(), Err(failure)),
        }
    }
}

/// Adds whether a renewal failed only because its holder has completed the claim.
async fn with_own_completion(
    outcome: RenewOutcome,
    holder: Option<LedgerHolder>,
    limit: Instant,
) -> Result<(RenewOutcome, bool), Failure> {
    let is_own = match (&outcome, holder) {
        (RenewOutcome::Lost(LossReason::Completed), Some(holder)) => {
            holder.has_completed(limit).await?
        }
        _ => false,
    };
    Ok((outcome, is_own))
}

fn to_response(
    request_id: i64,
    lease_ref: Option<LeaseRef>,
    result: Result<(RenewOutcome, bool), Failure>,
) -> KeepAliveResponse {
    let failure = match result {
        Ok((outcome, is_own)) => {
            return convert::keep_alive_response(request_id, lease_ref, outcome, is_own);
        }
        Err(failure) => failure,
    };
    let retry_after = match &failure {
        Failure::StoreUnavailable { retry_after, .. } => Some(*retry_after),
        _ => None,
    };
    let status = status::from_failure(failure);
    if let Some(part) = Call::current() {
        log_failure(METHOD, &part, status.code());
    }
    KeepAliveResponse {
        request_id,
        lease_ref,
        outcome: Some(match retry_after {
            Some(retry_after) => convert::unavailable(retry_after),
            None => Outcome::Error(status::call_error(&status)),
        }),
    }
}
