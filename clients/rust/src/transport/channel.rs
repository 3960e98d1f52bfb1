//! A channel: one connection at a time, replaced on demand.

use super::dialer::{CONNECT_TIMEOUT, Connected, Dialer, transport_error};
use super::sender::SendError;
use crate::failure::PROXY_ERROR;
use http::{HeaderValue, Request, Response, Uri, header};
use http_body_util::BodyExt as _;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};

const USER_AGENT: &str = concat!("claimlock-rust/", env!("CARGO_PKG_VERSION"));
/// What proxies return when an instance is unreachable, slow or busy.
const RETRYABLE_HTTP_STATUSES: [u16; 6] = [408, 429, 500, 502, 503, 504];
/// A call opens its connection or stream within this time of starting.
const OPENING_TIME: Duration = Duration::from_millis(100);
/// A connection gets this long for its first response. Otherwise a client whose calls time out
/// sooner than a handshake takes would never connect.
const FIRST_RESPONSE_TIME: Duration = Duration::from_secs(2);
/// A connection is replaced after a timeout or a proxy's outage, but not before this age.
const MIN_AGE: Duration = Duration::from_millis(500);
/// After a burst, failed connections are replaced at this rate, however many calls are retrying.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);
const RECONNECT_BURST: u32 = 10;

/// Whether a connection or stream may have carried a call that started at `sent`. A later one is
/// already a replacement.
pub(crate) fn was_open_at(opened: Instant, sent: Instant) -> bool {
    opened <= sent + OPENING_TIME
}

/// Connects on first use. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Channel(Arc<Inner>);

struct Inner {
    dialer: Arc<Dialer>,
    /// The first connection goes to this channel's address, which is known to work. Its mutex is
    /// locked last.
    primary: Option<Channel>,
    state: Mutex<State>,
}

struct State {
    current: Option<Connection>,
    /// The index of the address to try first, modulo their number. `None` until first use.
    next_address: Option<usize>,
    /// Each connection that ends without a response adds `RECONNECT_INTERVAL`.
    paced_until: Instant,
}

/// The result of a connection attempt, shared by all calls that wait for it.
type Attempt = watch::Receiver<Option<Result<Connected, Status>>>;

struct Connection {
    attempt: Attempt,
    opened: Instant,
    tls_generation: u64,
}

impl State {
    /// Discards the connection, so that the next one goes to the next address.
    fn discard_if(&mut self, condition: impl FnOnce(&mut Connection) -> bool) {
        if let Some(old) = self.current.take_if(condition) {
            self.next_address = old.address().or(self.next_address).map(|index| index + 1);
            if !old.has_responded() {
                self.paced_until = self.paced_until.max(Instant::now()) + RECONNECT_INTERVAL;
            }
        }
    }
}

impl Connection {
    fn address(&self) -> Option<usize> {
        Some(self.attempt.borrow().as_ref()?.as_ref().ok()?.address_index)
    }

    fn has_responded(&self) -> bool {
        matches!(&*self.attempt.borrow(), Some(Ok(it)) if it.has_responded.load(Relaxed))
    }

    fn is(&self, connected: &Connected) -> bool {
        let is_same = |it: &Connected| Arc::ptr_eq(&it.has_responded, &connected.has_responded);
        matches!(&*self.attempt.borrow(), Some(Ok(it)) if is_same(it))
    }

    /// Whether it may be why a call sent at `sent` got no response.
    fn is_suspect(&self, sent: Instant) -> bool {
        let min_age = match self.has_responded() {
            true => MIN_AGE,
            false => FIRST_RESPONSE_TIME,
        };
        was_open_at(self.opened, sent) && self.opened.elapsed() >= min_age
    }

    fn is_usable(&self) -> bool {
        // The attempt's task is gone if its runtime has shut down.
        let is_running = self.attempt.has_changed().is_ok();
        match &*self.attempt.borrow() {
            None => is_running,
            Some(Ok(connected)) => !connected.sender.is_closed(),
            Some(Err(_)) => false,
        }
    }
}

impl Channel {
    pub(super) fn new(dialer: Arc<Dialer>, primary: Option<Self>) -> Self {
        let state = Mutex::new(State {
            current: None,
            next_address: None,
            paced_until: Instant::now(),
        });
        Self(Arc::new(Inner {
            dialer,
            primary,
            state,
        }))
    }

    /// Stops using the connection for new calls if it may have carried a call sent at `sent`.
    pub(crate) fn retire(&self, sent: Instant) {
        self.retire_primary(sent);
        self.state().discard_if(|old| old.is_suspect(sent));
    }

    /// Retires the primary connection if it has the same server. While idle it sends no pings, so
    /// it would not notice the failure until a call timed out.
    pub(crate) fn retire_primary(&self, sent: Instant) {
        if let (Some(primary), Some(address)) = (&self.0.primary, self.address()) {
            primary
                .state()
                .discard_if(|old| old.address() == Some(address) && old.is_suspect(sent));
        }
    }

    /// Whether a new connection has just failed, for example at the server's connection limit.
    pub(super) fn was_refused(&self) -> bool {
        let has_failed =
            |new: &Connection| !new.is_usable() && new.opened.elapsed() < CONNECT_TIMEOUT;
        self.state().current.as_ref().is_some_and(has_failed)
    }

    fn address(&self) -> Option<usize> {
        self.state().current.as_ref()?.address()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().expect("mutex poisoned")
    }

    fn attempt(&self) -> Attempt {
        let tls_generation = self.0.dialer.tls_generation();
        let mut state = self.state();
        let paced_until = state.paced_until;
        // Over the limit, calls fail at once with the last connection's error.
        let may_reconnect = || paced_until < Instant::now() + RECONNECT_INTERVAL * RECONNECT_BURST;
        state.discard_if(|old| {
            (!old.is_usable() && may_reconnect()) || old.tls_generation < tls_generation
        });
        let first = *state.next_address.get_or_insert_with(|| {
            let known = self.0.primary.as_ref().and_then(Self::address);
            known.unwrap_or_else(|| rand::random::<u16>().into())
        });
        let connection = state.current.get_or_insert_with(|| {
            let (result, attempt) = watch::channel(None);
            let dialer = self.0.dialer.clone();
            // In its own task, so that it survives the cancellation of any one call.
            tokio::spawn(async move { result.send_replace(Some(dialer.connect(first).await)) });
            Connection {
                attempt,
                opened: Instant::now(),
                tls_generation,
            }
        });
        connection.attempt.clone()
    }

    async fn connected(&self) -> Result<Connected, Status> {
        let mut attempt = self.attempt();
        let result = attempt.wait_for(Option::is_some).await;
        let result = result.ok().and_then(|result| result.clone());
        result.unwrap_or_else(|| Err(Status::unavailable("connection task stopped")))
    }

    async fn send(self, mut request: Request<Body>) -> Result<Response<Body>, Status> {
        let agent = HeaderValue::from_static(USER_AGENT);
        request.headers_mut().insert(header::USER_AGENT, agent);
        let mut may_resend = true;
        loop {
            let connected = self.connected().await?;
            let mut uri = connected.origin.clone().into_parts();
            uri.path_and_query = request.uri().path_and_query().cloned();
            *request.uri_mut() = Uri::from_parts(uri).map_err(transport_error)?;
            match connected.sender.send(request).await {
                Ok(response) => {
                    connected.has_responded.store(true, Relaxed);
                    if is_proxy_outage(&response) {
                        self.state().discard_if(|old| {
                            old.is(&connected) && old.opened.elapsed() >= MIN_AGE
                        });
                    }
                    return from_http(response);
                }
                // hyper notices a GOAWAY only at the next request, which it returns unsent.
                Err(SendError::Closed(Some(unsent))) if may_resend => request = *unsent,
                // hyper's text for this varies with the timing.
                Err(SendError::Closed(_)) => {
                    return Err(transport_error(std::io::Error::other("connection closed")));
                }
                Err(SendError::Failed(error)) => return Err(transport_error(error)),
            }
            may_resend = false;
        }
    }
}

/// Whether a proxy has no server to send the request to. A server's own errors have details, and it
/// closes its connections itself when it loses a store.
fn is_proxy_outage<B>(response: &Response<B>) -> bool {
    let headers = response.headers();
    match headers.get("grpc-status") {
        Some(code) => code == "14" && !headers.contains_key("grpc-status-details-bin"),
        None => matches!(response.status().as_u16(), 502..=504),
    }
}

/// Keeps a proxy's error page from being decoded as a gRPC message.
fn from_http(response: Response<hyper::body::Incoming>) -> Result<Response<Body>, Status> {
    let status = response.status();
    if status.is_success() || response.headers().contains_key("grpc-status") {
        Ok(response.map(|body| Body::new(body.map_err(transport_error))))
    } else if RETRYABLE_HTTP_STATUSES.contains(&status.as_u16()) {
        let error = std::io::Error::other(format!("{PROXY_ERROR} {status}"));
        Err(transport_error(error))
    } else {
        // tonic maps the HTTP status.
        Ok(response.map(|_| Body::empty()))
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<Self::Response, Status>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().send(request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    /// Nothing can listen on its port.
    fn channel() -> Channel {
        let settings = crate::Settings {
            endpoint: "http://127.0.0.1:0".to_owned(),
            ..Default::default()
        };
        let dialer = Dialer::new(&settings, Default::default()).unwrap();
        Channel::new(Arc::new(dialer), None)
    }

    /// Replaces the result of the current attempt.
    fn set_attempt(channel: &Channel, attempt: Attempt) {
        channel.attempt();
        channel.state().current.as_mut().unwrap().attempt = attempt;
    }

    #[tokio::test(start_paused = true)]
    async fn short_timeouts_do_not_cancel_a_slow_handshake() {
        let (channel, (_result, slow)) = (channel(), watch::channel(None));
        set_attempt(&channel, slow.clone());
        for is_kept in [true, false] {
            channel.retire(Instant::now());
            assert_eq!(channel.attempt().same_channel(&slow), is_kept);
            advance(FIRST_RESPONSE_TIME).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reconnects_are_limited() {
        let (_result, failed) = watch::channel(Some(Err(Status::unavailable("refused"))));
        let (channel, mut reconnects) = (channel(), 0);
        set_attempt(&channel, failed.clone());
        for _ in 0..1000 {
            reconnects += u32::from(!channel.attempt().same_channel(&failed));
            set_attempt(&channel, failed.clone());
            advance(RECONNECT_INTERVAL / 100).await;
        }
        assert_eq!(reconnects, RECONNECT_BURST + 10);
    }
}
