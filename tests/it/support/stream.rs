//! A KeepAlive client.

use super::BOUND;
use super::channel::Channel;
use super::credentials::with_bearer;
use super::failures::error_details;
use super::outcome::reason;
use super::requests::token;
use super::scripts::Scripts;
use super::service::Coordination;
use claimlock_client::proto::keep_alive_response::Outcome;
use claimlock_client::proto::lease_ref::Kind;
use claimlock_client::proto::*;
use redis::aio::MultiplexedConnection;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming};

/// An open stream; cancelled on drop.
#[derive(Debug)]
pub struct Stream {
    requests: mpsc::Sender<KeepAliveRequest>,
    responses: Streaming<KeepAliveResponse>,
    last_id: i64,
}

impl Stream {
    pub async fn open(client: &Coordination) -> Self {
        Self::open_with(client, None).await.unwrap()
    }

    pub async fn open_with(client: &Coordination, token: Option<&str>) -> Result<Self, Status> {
        Self::with_metadata(client, with_bearer(token, ())).await
    }

    pub async fn with_metadata(client: &Coordination, head: Request<()>) -> Result<Self, Status> {
        let (requests, receiver) = mpsc::channel(16);
        let request = head.map(|()| ReceiverStream::new(receiver));
        Ok(Self {
            requests,
            responses: client.clone().keep_alive(request).await?.into_inner(),
            last_id: 0,
        })
    }

    /// Sends a request with the next ID, and returns that ID.
    pub async fn send(&mut self, mut request: KeepAliveRequest) -> i64 {
        self.last_id += 1;
        request.request_id = self.last_id;
        self.send_raw(request).await;
        self.last_id
    }

    pub async fn send_raw(&self, request: KeepAliveRequest) {
        self.requests.send(request).await.unwrap();
    }

    pub async fn try_next(&mut self) -> Result<Option<KeepAliveResponse>, Status> {
        timeout(BOUND, self.responses.message()).await.unwrap()
    }

    pub async fn next(&mut self) -> KeepAliveResponse {
        self.try_next().await.unwrap().unwrap()
    }

    /// Sends a request whose response must be the next message.
    pub async fn call(&mut self, request: KeepAliveRequest) -> Outcome {
        let lease = request.lease_ref.clone();
        let id = self.send(request).await;
        let next = self.next().await;
        assert_eq!((next.request_id, &next.lease_ref), (id, &lease), "{next:?}");
        next.outcome.unwrap()
    }

    pub async fn renew(&mut self, lease: &LeaseRef) -> Renewed {
        self.call(keep(lease)).await.renewed()
    }

    pub async fn renew_until_close(&mut self, lease: &LeaseRef) {
        self.call(keep_until_close(lease)).await.renewed();
    }

    /// The next message, which must be a loss notification.
    pub async fn next_lost(&mut self) -> (LeaseRef, LossReason) {
        let next = self.next().await;
        assert_eq!(next.request_id, 0, "{next:?}");
        (next.lease_ref.unwrap(), next.outcome.unwrap().lost())
    }

    /// Half-closes the stream, and returns the remaining messages and the final status.
    pub async fn finish(mut self) -> (Vec<KeepAliveResponse>, Result<(), Status>) {
        self.requests = mpsc::channel(1).0;
        self.read_to_end().await
    }

    /// Waits for the server to drain the stream, and returns the messages before `draining`.
    pub async fn drained(mut self) -> Vec<KeepAliveResponse> {
        let (mut messages, end) = self.read_to_end().await;
        let last = messages.pop().unwrap();
        assert_eq!((last.request_id, last.lease_ref), (0, None));
        last.outcome.unwrap().draining();
        assert_draining(end);
        messages
    }

    async fn read_to_end(&mut self) -> (Vec<KeepAliveResponse>, Result<(), Status>) {
        let mut messages = Vec::new();
        loop {
            match self.try_next().await {
                Ok(Some(message)) => messages.push(message),
                end => return (messages, end.map(drop)),
            }
        }
    }
}

#[track_caller]
pub fn assert_draining<T: std::fmt::Debug>(result: Result<T, Status>) {
    let error = error_details(&result.unwrap_err());
    assert_eq!(
        (error.code, &*error.reason),
        (Code::Unavailable, "DRAINING")
    );
    let delays = Duration::from_millis(100)..=Duration::from_millis(250);
    assert!(delays.contains(&error.retry_after.unwrap()), "{error:?}");
}

/// Accessors that panic on any other outcome.
pub trait Expect {
    fn renewed(self) -> Renewed;
    fn lost(self) -> LossReason;
    fn error(self) -> CallError;
    fn unavailable(self) -> Unavailable;
    fn draining(self);
}

macro_rules! accessors {
    ($($name:ident -> $fields:ty: $pattern:pat => $value:expr,)*) => {$(
        #[track_caller]
        fn $name(self) -> $fields {
            match self {
                $pattern => $value,
                other => panic!("expected {}, got {other:?}", stringify!($name)),
            }
        }
    )*};
}

impl Expect for Outcome {
    accessors! {
        renewed -> Renewed: Self::Renewed(renewed) => renewed,
        lost -> LossReason: Self::Lost(lost) => reason(&lost),
        error -> CallError: Self::Error(error) => error,
        unavailable -> Unavailable: Self::Unavailable(unavailable) => unavailable,
        draining -> (): Self::Draining(_) => (),
    }
}

pub fn lock_ref(resource: &str, name: &str) -> LeaseRef {
    LeaseRef {
        tenant: "default".to_owned(),
        kind: Some(Kind::Lock(LockRef {
            resource: resource.to_owned(),
            lock_token: token(name),
        })),
    }
}

pub fn claim_ref(key: &str, name: &str) -> LeaseRef {
    LeaseRef {
        tenant: "default".to_owned(),
        kind: Some(Kind::Claim(ClaimRef {
            scope: String::new(),
            key: key.to_owned(),
            claim_token: token(name),
        })),
    }
}

pub fn in_tenant(tenant: &str, lease: LeaseRef) -> LeaseRef {
    let tenant = tenant.to_owned();
    LeaseRef { tenant, ..lease }
}

/// Renews a lease by its original duration.
pub fn keep(lease: &LeaseRef) -> KeepAliveRequest {
    KeepAliveRequest {
        request_id: 1,
        lease_ref: Some(lease.clone()),
        ..KeepAliveRequest::default()
    }
}

pub fn keep_until_close(lease: &LeaseRef) -> KeepAliveRequest {
    KeepAliveRequest {
        end_on_close: true,
        ..keep(lease)
    }
}

pub fn detach(lease: &LeaseRef) -> KeepAliveRequest {
    KeepAliveRequest {
        detach: true,
        ..keep(lease)
    }
}

/// The notifications that scripts publish to one server instance.
pub struct Notifications {
    service: &'static str,
    channel: Channel,
    connection: MultiplexedConnection,
}

impl Notifications {
    pub async fn by(service: &'static str, scripts: &Scripts) -> Self {
        Self {
            service,
            channel: Channel::listen(&scripts.redis.redis).await,
            connection: scripts.redis.connection(),
        }
    }

    /// Those published since the last call.
    pub async fn take_new(&mut self) -> Vec<String> {
        let all = self.channel.notifications(self.connection.clone()).await;
        let own = all.into_iter().filter(|one| one.service == self.service);
        own.map(|one| String::from_utf8(one.message).unwrap())
            .collect()
    }
}
