//! KeepAlive: messages are taken as they come, each is asked by itself, and its answer is handed on as soon as it is there.
//!
//! Where many come they are taken in bunches, so that what they ask of the store goes there in one write, and neither the
//! stream nor the store's connections are woken for each.
//!
//! A message is taken only once there is room for its answer. So a client that does not read is not read from either, and no
//! stream takes more memory than its answers in flight and the leases on it.

use super::convert::leases as convert;
use crate::access::Caller;
use crate::coordinator::{Coordinator, Counted, LeaseStream};
use crate::domain::failure::Failure;
use crate::domain::lease::{KeepAlive, LeaseName, RenewOutcome, Renewal};
use crate::rpc::middleware::authorization;
use crate::rpc::middleware::observability::log_failure;
use crate::rpc::proto::keep_alive_response::Outcome;
use crate::rpc::proto::{KeepAliveRequest, KeepAliveResponse, LeaseRef};
use crate::rpc::stall_detector;
use crate::rpc::status;
use crate::trace::{self, Call};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use std::pin::{Pin, pin};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{self, OwnedPermit};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

/// Messages that are asked, and answers that are not yet handed on, of one stream.
const IN_FLIGHT: usize = 1000;
/// For which part of the shortest lease on the stream messages gather after a bunch of more than one, and how long at most. A
/// client that says one thing at a time is never kept waiting; one that keeps many leases does not wait for any single answer.
const GATHER_FOR_A: u32 = 1000;
const GATHER_AT_MOST: Duration = Duration::from_millis(30);
const METHOD: &str = "claimlock.v1.CoordinationService/KeepAlive";

type Answer = Result<KeepAliveResponse, Status>;
type Answers = mpsc::Sender<Answer>;
type Message = Result<Option<KeepAliveRequest>, Status>;
/// What is told on a stream.
pub(in crate::rpc) type Told = ReceiverStream<Answer>;

/// Serves a stream until its client ends it or goes away, or until it drains. It goes on for a moment after that: what is in
/// flight has to be heard of before it is known what there is to clean up.
pub(super) fn serve(
    coordinator: &Coordinator,
    messages: Streaming<KeepAliveRequest>,
    caller: Caller,
    counted: Option<Counted>,
    drain: CancellationToken,
) -> Told {
    let (answers, told) = mpsc::channel(IN_FLIGHT);
    let conversation = Conversation {
        leases: coordinator.open_stream(),
        timeout: coordinator.call_timeout(),
        lock_timeout: coordinator.lock_timeout(),
        caller,
        call: Call::current(),
        answers,
        in_flight: FuturesUnordered::new(),
        shortest_lease: None,
        _counted: counted,
    };
    let conversing = trace::carried(conversation.hold(messages, drain));
    // It has turns of its own, and the runtime's count of what they do would cut bunches into pieces.
    tokio::spawn(tokio::task::unconstrained(conversing));
    ReceiverStream::new(told)
}

/// How a stream came to its end.
enum End {
    /// Its client ended it, or went away.
    Closed,
    /// A message could not be read.
    Broken(Status),
    /// The service, or the connection, is about to end.
    Drained,
    /// Its caller's credential is good no longer. Leases stand, for whoever has their tokens and another credential.
    Withdrawn,
}

struct Conversation {
    leases: LeaseStream,
    timeout: Duration,
    lock_timeout: Duration,
    caller: Caller,
    call: Option<Call>,
    answers: Answers,
    /// Each ends with the lease that a renewal came to.
    in_flight: FuturesUnordered<Pin<Box<dyn Future<Output = Option<Duration>> + Send>>>,
    shortest_lease: Option<Duration>,
    /// Among the streams of its connection.
    _counted: Option<Counted>,
}

impl Conversation {
    async fn hold(mut self, mut messages: Streaming<KeepAliveRequest>, drain: CancellationToken) {
        tokio::select! {
            () = self.leases.ready(Instant::now() + self.timeout) => {}
            () = drain.cancelled() => {}
        }
        let end = self.take_messages(&mut messages, &drain).await;
        while self.in_flight.next().await.is_some() {}
        let Self {
            leases, answers, ..
        } = self;
        // Whoever is told something here may have gone away.
        match end {
            // Its peer may be there, and count on them.
            End::Closed | End::Broken(_) if stall_detector::was_lately() => drop(leases),
            End::Closed => leases.end(),
            End::Broken(status) => {
                leases.end();
                let _ = answers.send(Err(status)).await;
            }
            End::Drained => {
                drop(leases);
                let _ = answers.send(Ok(convert::draining())).await;
                let _ = answers.send(Err(status::draining())).await;
            }
            End::Withdrawn => {
                drop(leases);
                let why = status::from_failure(Failure::CredentialInvalid);
                let _ = answers.send(Err(why)).await;
            }
        }
    }

    async fn take_messages(
        &mut self,
        messages: &mut Streaming<KeepAliveRequest>,
        drain: &CancellationToken,
    ) -> End {
        let caller = self.caller.clone();
        let mut withdrawn = pin!(caller.ended());
        let mut room = None;
        let mut gathers_until: Option<Instant> = None;
        // Since when messages may have been left lying.
        let mut left_since: Option<Instant> = None;
        loop {
            let has_room = room.is_some();
            let gathered = async {
                match gathers_until {
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = drain.cancelled() => {
                    // What has come by now is answered.
                    let came = left_since.unwrap_or_else(Instant::now);
                    while let Some((Ok(Some(message)), room)) = self.next_of_bunch(messages) {
                        self.take(message, came, room);
                    }
                    return End::Drained;
                }
                () = &mut withdrawn => return End::Withdrawn,
                () = self.answers.closed() => return End::Closed,
                Some(lease) = self.in_flight.next() => {
                    let mut answered = Some(lease);
                    while let Some(lease) = answered {
                        let leases = self.shortest_lease.into_iter().chain(lease);
                        self.shortest_lease = leases.min();
                        answered = self.in_flight.next().now_or_never().flatten();
                    }
                }
                permit = self.answers.clone().reserve_owned(), if !has_room => match permit {
                    Ok(permit) => room = Some(permit),
                    Err(_) => return End::Closed,
                },
                (name, reason) = self.leases.lost(), if has_room => if let Some(room) = room.take() {
                    room.send(Ok(convert::lost(name, reason)));
                },
                () = gathered => gathers_until = None,
                message = messages.message(), if has_room && gathers_until.is_none() => {
                    let mut next = room.take().map(|room| (message, room));
                    let mut taken = 0;
                    let now = Instant::now();
                    let came = left_since.take().unwrap_or(now);
                    while let Some((message, room)) = next {
                        match message {
                            Ok(Some(message)) => self.take(message, came, room),
                            Ok(None) => return End::Closed,
                            Err(status) => return match status::of_codec(&status) {
                                Some(status) => End::Broken(status),
                                None => End::Closed,
                            },
                        }
                        taken += 1;
                        next = self.next_of_bunch(messages);
                    }
                    // Not where it ended for want of room: more of them have come already.
                    let is_behind = self.answers.capacity() == 0;
                    let gather_for = self.shortest_lease.filter(|_| taken > 1 && !is_behind);
                    left_since = gather_for.map(|_| now);
                    gathers_until = gather_for
                        .map(|lease| Instant::now() + (lease / GATHER_FOR_A).min(GATHER_AT_MOST));
                }
            }
        }
    }

    /// The next message, if it has come and there is room for its answer.
    fn next_of_bunch(
        &self,
        messages: &mut Streaming<KeepAliveRequest>,
    ) -> Option<(Message, OwnedPermit<Answer>)> {
        let room = self.answers.clone().try_reserve_owned().ok()?;
        Some((messages.message().now_or_never()?, room))
    }

    fn take(&mut self, mut message: KeepAliveRequest, came: Instant, room: OwnedPermit<Answer>) {
        let request_id = message.request_id;
        let mut names_tenant = true;
        let admitted = match &mut message.lease_ref {
            Some(lease_ref) => {
                names_tenant = !lease_ref.tenant.is_empty();
                authorization::admit(&self.caller, lease_ref)
            }
            None => Ok(()),
        };
        let (mut lease_ref, parsed) = convert::keep_alive(message);
        // It is answered as it was asked.
        if let Some(lease_ref) = lease_ref.as_mut().filter(|_| !names_tenant) {
            lease_ref.tenant.clear();
        }
        let message = admitted.and(parsed);
        // Many messages make one call, whose notes they must not be.
        let part = self.call.as_ref().map(Call::part);
        let tell = move |part: Option<&Call>, result| {
            let answer = || answer(request_id, lease_ref, result);
            room.send(Ok(match part {
                Some(part) => part.during(answer),
                None => answer(),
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
                    | KeepAlive::Detach(LeaseName::Lock(..)) => self.lock_timeout,
                    _ => self.timeout,
                };
                let asked = self.leases.take(message, came, Instant::now() + timeout);
                self.in_flight.push(Box::pin(async move {
                    let result = match part.clone() {
                        Some(part) => part.scope(asked).await,
                        None => asked.await,
                    };
                    let lease = match &result {
                        Ok(RenewOutcome::Renewed { lease_left, .. }) if renews => Some(*lease_left),
                        _ => None,
                    };
                    tell(part.as_ref(), result);
                    lease
                }));
            }
            Err(failure) => tell(part.as_ref(), Err(failure)),
        }
    }
}

fn answer(
    request_id: i64,
    lease_ref: Option<LeaseRef>,
    result: Result<RenewOutcome, Failure>,
) -> KeepAliveResponse {
    let failure = match result {
        Ok(outcome) => return convert::kept_alive(request_id, lease_ref, outcome),
        Err(failure) => failure,
    };
    let away = match &failure {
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
        outcome: Some(match away {
            Some(retry_after) => convert::unavailable(retry_after),
            None => Outcome::Error(status::call_error(&status)),
        }),
    }
}
