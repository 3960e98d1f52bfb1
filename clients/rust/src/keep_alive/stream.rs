//! The background task that owns the KeepAlive stream, routes its messages and reconnects.

use super::leases::{Lease, Leases};
use crate::backoff::{Backoff, MAX_BACKOFF};
use crate::credential::CallMetadata;
use crate::failure::{CREDENTIAL_INVALID, Failure, FailureKind};
use crate::lease_events::Renewal;
use crate::proto::coordination_service_client::CoordinationServiceClient;
use crate::proto::keep_alive_response::Outcome;
use crate::proto::{KeepAliveRequest, KeepAliveResponse};
use crate::time::later;
use crate::transport::{Channel, PING_INTERVAL};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

/// The capacity of the command queue and of the outgoing message queue.
const QUEUE_CAPACITY: usize = 1024;
/// A stream is considered broken if a response takes this long. Renewals fall back sooner.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A stream without leases is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before trying again if streams are unsupported, for example by a proxy. Also
/// the maximum backoff for streams that open but never respond.
const UNSUPPORTED_RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long an unresponsive stream stays open, so that its `end_on_close` leases can move to the
/// next one first.
const LINGER: Duration = Duration::from_secs(3);

pub(super) type RenewalResult = Result<Renewal, Failure>;

/// A command for the stream task. It drops a renewal's sender if the stream is down.
pub(super) enum Command {
    Renew(Arc<Lease>, oneshot::Sender<RenewalResult>),
    /// Detaches a lease. The sender is dropped once that is done or no longer needed.
    Detach(Arc<Lease>, Option<oneshot::Sender<()>>),
}

/// A handle to the stream task, which starts with the first renewal.
pub(crate) struct KeepAlive {
    channel: Channel,
    metadata: Arc<CallMetadata>,
    commands: Mutex<Option<mpsc::Sender<Command>>>,
}

impl KeepAlive {
    pub(crate) fn new(channel: Channel, metadata: Arc<CallMetadata>) -> Self {
        Self {
            channel,
            metadata,
            commands: Mutex::default(),
        }
    }

    /// Returns `None` if the task was never started or its runtime has shut down.
    pub(super) fn running(&self) -> Option<mpsc::Sender<Command>> {
        let commands = self.commands.lock().expect("mutex poisoned");
        commands.clone().filter(|commands| !commands.is_closed())
    }

    pub(super) fn running_or_started(&self) -> mpsc::Sender<Command> {
        let mut commands = self.commands.lock().expect("mutex poisoned");
        match &*commands {
            Some(running) if !running.is_closed() => running.clone(),
            _ => commands.insert(StreamTask::start(self)).clone(),
        }
    }
}

/// Owns a client's KeepAlive stream.
struct StreamTask {
    channel: Channel,
    metadata: Arc<CallMetadata>,
    commands: mpsc::Receiver<Command>,
    leases: Leases,
    /// Incremented for each new stream.
    stream_id: u64,
    last_request_id: i64,
    /// The reconnect backoff, reset by any response.
    backoff: Backoff,
    /// The number of streams opened since the last response.
    attempts: u32,
    /// The previous stream was drained, so its `end_on_close` leases depend on no stream.
    was_drained: bool,
}

impl StreamTask {
    /// Spawns the task on the current runtime. It exits when all senders are dropped.
    fn start(handle: &KeepAlive) -> mpsc::Sender<Command> {
        let (sender, commands) = mpsc::channel(QUEUE_CAPACITY);
        let task = Self {
            channel: handle.channel.clone(),
            metadata: handle.metadata.clone(),
            commands,
            leases: Leases::default(),
            stream_id: 0,
            last_request_id: 0,
            backoff: Backoff::default(),
            attempts: 0,
            was_drained: false,
        };
        tokio::spawn(task.run());
        sender
    }

    async fn run(mut self) {
        let mut first = None;
        loop {
            if self.leases.is_empty() {
                first = self.first_renewal().await;
                if first.is_none() {
                    return;
                }
            }
            self.stream_id += 1;
            self.attempts += 1;
            let mut stream = self.open();
            let end = self.drive(&mut stream, first.take()).await;
            let Some(pause) = self.reconnect_delay(&end, stream.state) else {
                return;
            };
            tracing::debug!(?end, ?pause, "KeepAlive stream ended");
            self.was_drained = matches!(end, End::Draining) && !self.leases.is_empty();
            if end.may_end_leases(stream.state) {
                self.leases.disconnect(self.stream_id);
            }
            // A quick failure is a refusal, which says nothing about the primary connection.
            if matches!(&end, End::Failed(failure) if !failure.is_response())
                && stream.opened_at.elapsed() > PING_INTERVAL
            {
                self.channel.retire_primary(stream.opened_at);
            }
            match end {
                End::Unresponsive => {
                    self.channel.retire(stream.opened_at);
                    stream.linger();
                }
                _ => drop(stream),
            }
            if !self.reject_for(pause).await {
                return;
            }
        }
    }

    async fn first_renewal(&mut self) -> Option<Command> {
        loop {
            match self.commands.recv().await? {
                command @ Command::Renew(..) => return Some(command),
                Command::Detach(..) => {}
            }
        }
    }

    fn open(&self) -> Stream {
        let (outgoing, messages) = mpsc::channel(QUEUE_CAPACITY);
        let mut stub = CoordinationServiceClient::new(self.channel.clone());
        let mut request = Request::new(ReceiverStream::new(messages));
        self.metadata.apply(request.metadata_mut());
        let opening = async move { Ok(stub.keep_alive(request).await?.into_inner()) };
        Stream {
            outgoing,
            incoming: Incoming::Opening(Box::pin(opening)),
            pending: BTreeMap::new(),
            opened_at: Instant::now(),
            state: State::Opening,
        }
    }

    /// Routes commands and responses until the stream ends.
    async fn drive(&mut self, stream: &mut Stream, first: Option<Command>) -> End {
        if let Some(command) = first {
            self.send(stream, command);
        }
        let mut empty_since = Instant::now();
        loop {
            if !self.leases.is_empty() {
                empty_since = Instant::now();
            }
            let response_deadline = stream.response_deadline();
            let has_capacity = stream.outgoing.capacity() > 0;
            tokio::select! {
                event = stream.incoming.next() => match event {
                    Ok(Event::Opened) => {
                        stream.state = State::Opened;
                        self.leases.move_to(self.stream_id);
                    }
                    Ok(Event::Message(message)) => if self.handle_response(stream, message) {
                        return End::Draining;
                    },
                    Ok(Event::End) => return End::Closed,
                    Err(status) => return End::Failed(status.into()),
                },
                is_open = wait_for_capacity(&stream.outgoing), if !has_capacity => if !is_open {
                    return End::Closed;
                },
                command = self.commands.recv(), if has_capacity => match command {
                    Some(command) => self.send(stream, command),
                    None => return End::ClientDropped,
                },
                () = sleep_until(response_deadline) => return End::Unresponsive,
                () = sleep_until(Some(empty_since + IDLE_TIMEOUT)), if self.leases.is_empty() => {
                    return End::Idle;
                }
            }
        }
    }

    /// Sends the request for a command. The outgoing queue must have capacity.
    fn send(&mut self, stream: &mut Stream, command: Command) {
        let (lease, responder) = match command {
            // The caller no longer needs the renewal.
            Command::Renew(_, reply) if reply.is_closed() => return,
            Command::Renew(lease, _) if lease.is_detached.load(Ordering::Relaxed) => return,
            Command::Renew(lease, reply) => {
                // Some servers only accept a stream after its first message, so send early on the
                // first attempt. On later attempts, do not make renewals wait for the stream.
                // After a drain, a stream that fails to open must not cost an `end_on_close` lease.
                let is_at_risk = self.was_drained && lease.end_on_close.is_some();
                let should_send =
                    stream.state != State::Opening || (self.attempts == 1 && !is_at_risk);
                self.leases
                    .insert(&lease, should_send.then_some(self.stream_id));
                if !should_send {
                    return;
                }
                (lease, Responder::Renewal(reply))
            }
            Command::Detach(lease, done) => {
                if !self.leases.remove(&lease, self.stream_id) {
                    return;
                }
                (lease, Responder::Detachment(done))
            }
        };
        self.last_request_id += 1;
        let detach = matches!(responder, Responder::Detachment(_));
        let message = KeepAliveRequest {
            request_id: self.last_request_id,
            lease_ref: Some(lease.reference()),
            lease: lease.lease.filter(|_| !detach),
            end_on_close: lease.end_on_close.is_some() && !detach,
            detach,
        };
        // Fails only if the stream is closed, which the next read reports.
        if stream.outgoing.try_send(message).is_ok() {
            let pending = PendingRequest {
                sent: Instant::now(),
                lease,
                responder,
            };
            stream.pending.insert(self.last_request_id, pending);
        }
    }

    /// Routes a response or notification. Returns `true` if the server is draining.
    fn handle_response(&mut self, stream: &mut Stream, message: KeepAliveResponse) -> bool {
        if matches!(message.outcome, Some(Outcome::Draining(_))) {
            return true;
        }
        stream.state = State::Active;
        self.backoff = Backoff::default();
        self.attempts = 0;
        let pending = stream.pending.remove(&message.request_id);
        match (pending, message.outcome) {
            (Some(pending), outcome) => match pending.responder {
                Responder::Renewal(reply) => {
                    let outcome = self.renewal_result(&pending.lease, outcome);
                    // The caller may have fallen back to a unary RPC.
                    let _ = reply.send(outcome);
                }
                Responder::Detachment(done) => drop(done),
            },
            (None, Some(Outcome::Lost(lost))) => {
                if let Some(kind) = message.lease_ref.and_then(|lease_ref| lease_ref.kind) {
                    self.leases.lost(&kind, &lost.into());
                }
            }
            (None, _) => {}
        }
        false
    }

    fn renewal_result(&mut self, lease: &Lease, outcome: Option<Outcome>) -> RenewalResult {
        match outcome {
            Some(Outcome::Renewed(renewed)) => {
                lease.is_disconnected.store(false, Ordering::Relaxed);
                Ok(Renewal::Renewed {
                    lease_left: crate::time::from_wire(renewed.lease_left),
                })
            }
            Some(Outcome::Lost(lost)) => {
                let outcome = lost.into();
                self.leases.lost(&lease.kind, &outcome);
                Ok(outcome)
            }
            Some(Outcome::Unavailable(unavailable)) => Err(unavailable.into()),
            Some(Outcome::Error(error)) => Err(error.into()),
            Some(Outcome::Draining(_)) | None => Err(Failure::unknown_outcome("KeepAlive")),
        }
    }

    /// Returns the delay before the next stream, or `None` if the client was dropped.
    fn reconnect_delay(&mut self, end: &End, state: State) -> Option<Duration> {
        let longest = match state {
            State::Opened if !end.is_credential_invalid() => UNSUPPORTED_RETRY_DELAY,
            State::Opening | State::Opened | State::Active => MAX_BACKOFF,
        };
        let is_unsupported = match end {
            End::ClientDropped => return None,
            End::Idle => return Some(Duration::ZERO),
            _ if state == State::Active => false,
            End::Draining | End::Closed => false,
            End::Unresponsive => true,
            // The credential file may have been rotated by the next attempt.
            End::Failed(_) if end.is_credential_invalid() => false,
            End::Failed(failure) => failure.kind != FailureKind::Unavailable,
        };
        if is_unsupported {
            self.attempts = 0;
            return Some(UNSUPPORTED_RETRY_DELAY.mul_f64(rand::random_range(0.5..=1.0)));
        }
        self.backoff.next(None, Duration::MAX, longest)
    }

    /// Rejects renewals during `pause`, so that they fall back to unary RPCs. Returns `false` if
    /// the client was dropped.
    async fn reject_for(&mut self, pause: Duration) -> bool {
        let until = later(Instant::now(), pause);
        loop {
            tokio::select! {
                () = sleep_until(Some(until)) => return true,
                command = self.commands.recv() => match command {
                    Some(Command::Renew(lease, _)) => {
                        if !lease.is_detached.load(Ordering::Relaxed) {
                            self.leases.insert(&lease, None);
                        }
                    }
                    Some(Command::Detach(lease, _)) => {
                        self.leases.remove(&lease, self.stream_id);
                    }
                    None => return false,
                },
            }
        }
    }
}

/// Why a stream ended.
#[derive(Debug)]
enum End {
    /// The server or connection is shutting down gracefully. Leases remain valid.
    Draining,
    /// The server closed the stream without an error.
    Closed,
    Failed(Failure),
    /// A response timed out.
    Unresponsive,
    /// No leases are left.
    Idle,
    ClientDropped,
}

impl End {
    /// Whether the server may have ended the stream's `end_on_close` leases.
    fn may_end_leases(&self, state: State) -> bool {
        match self {
            Self::Draining => false,
            // The leases remain valid and can be renewed with another credential.
            Self::Failed(_) if self.is_credential_invalid() => false,
            // A rejected stream has no leases, but after a connection error it is unknown whether
            // the server accepted it.
            Self::Failed(failure) if state == State::Opening => {
                failure.kind == FailureKind::Unavailable
            }
            Self::Closed
            | Self::Failed(_)
            | Self::Unresponsive
            | Self::Idle
            | Self::ClientDropped => true,
        }
    }

    /// Whether the stream's credential has expired or been revoked.
    fn is_credential_invalid(&self) -> bool {
        matches!(self, Self::Failed(failure) if failure.reason == CREDENTIAL_INVALID)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Opening,
    /// The server accepted the stream.
    Opened,
    /// The server has sent at least one message.
    Active,
}

struct Stream {
    outgoing: mpsc::Sender<KeepAliveRequest>,
    incoming: Incoming,
    /// Requests awaiting a response, by request ID, and therefore oldest first.
    pending: BTreeMap<i64, PendingRequest>,
    opened_at: Instant,
    state: State,
}

struct PendingRequest {
    sent: Instant,
    lease: Arc<Lease>,
    responder: Responder,
}

enum Responder {
    Renewal(oneshot::Sender<RenewalResult>),
    Detachment(Option<oneshot::Sender<()>>),
}

impl Stream {
    /// The time at which the stream will be considered unresponsive.
    fn response_deadline(&self) -> Option<Instant> {
        let since = match self.pending.first_key_value() {
            Some((_, pending)) => pending.sent,
            None if self.state == State::Opening => self.opened_at,
            None => return None,
        };
        Some(later(since, RESPONSE_TIMEOUT))
    }

    /// Fails all pending requests, but keeps the stream open for [`LINGER`].
    fn linger(self) {
        let Self {
            outgoing, incoming, ..
        } = self;
        tokio::spawn(async move {
            tokio::time::sleep(LINGER).await;
            drop((outgoing, incoming));
        });
    }
}

enum Incoming {
    Opening(Pin<Box<dyn Future<Output = Result<Streaming<KeepAliveResponse>, Status>> + Send>>),
    Open(Box<Streaming<KeepAliveResponse>>),
}

#[expect(
    clippy::large_enum_variant,
    reason = "never stored; a box would cost an allocation per renewal"
)]
enum Event {
    Opened,
    Message(KeepAliveResponse),
    End,
}

impl Incoming {
    /// Waits for the next event. Cancel-safe.
    async fn next(&mut self) -> Result<Event, Status> {
        match self {
            Self::Opening(opening) => {
                *self = Self::Open(Box::new(opening.await?));
                Ok(Event::Opened)
            }
            Self::Open(open) => Ok(open.message().await?.map_or(Event::End, Event::Message)),
        }
    }
}

/// Returns `false` if the queue is closed.
async fn wait_for_capacity(outgoing: &mpsc::Sender<KeepAliveRequest>) -> bool {
    outgoing.reserve().await.is_ok()
}

async fn sleep_until(moment: Option<Instant>) {
    match moment {
        Some(moment) => tokio::time::sleep_until(moment).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::CallError;
    use tonic::Code;

    #[test]
    fn broken_stream_differs_from_expired_login() {
        let failed = |code: Code, reason: &str| {
            End::Failed(Failure::from(CallError {
                code: code.into(),
                reason: reason.to_owned(),
                ..CallError::default()
            }))
        };
        for state in [State::Opening, State::Opened, State::Active] {
            assert!(failed(Code::Unavailable, "").may_end_leases(state));
            assert!(!failed(Code::Unauthenticated, CREDENTIAL_INVALID).may_end_leases(state));
        }
        assert!(failed(Code::Internal, "INTERNAL").may_end_leases(State::Active));
    }
}
