//! A grant whose caller leaves before it is delivered is rolled back, unless another call has seen it.

mod cancellations;
mod deadlines;
mod grants;

use crate::support::builders::*;
use crate::support::metrics::Scrape;
use crate::support::outcome::Request;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::requests::{acquire, claim, proto_duration, renew_lock};
use crate::support::service::{Service, channel, coordination, patient, settle, unbatched};
use crate::support::{Backend, Fixture, Outcome, eventually};
use claimlock_client::proto::{AcquireLockRequest, ClaimRequest};
use futures_util::future::LocalBoxFuture;
use std::time::Duration;
use tonic::Status;

/// Longer than any test waits, so that a grant can only end by rollback.
const LEASE: Duration = secs(60);

fn long_claim(key: &str, name: &str) -> ClaimRequest {
    ClaimRequest {
        lease: proto_duration(LEASE),
        ..claim(key, name)
    }
}

fn long_acquire(resource: &str, name: &str) -> AcquireLockRequest {
    acquire(resource, name).lease(LEASE)
}

/// How a caller leaves.
#[derive(Debug, Clone, Copy)]
enum Exit {
    Cancel,
    Disconnect,
}

/// Where calls are stalled.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Stage {
    /// In the socket of a paused Redis.
    Sent,
    /// The script has run, and the proxy holds its reply.
    Executed,
}

const STAGES: [Stage; 2] = [Stage::Sent, Stage::Executed];
const EXITS: [Exit; 2] = [Exit::Cancel, Exit::Disconnect];

type Call = LocalBoxFuture<'static, Result<Outcome, Status>>;

/// A second instance for a fixture, with a proxy on each side.
struct Proxied {
    service: Service,
    to_redis: Proxy,
    to_service: Proxy,
    stage: Stage,
    /// How many rollbacks are expected so far.
    rollbacks: f64,
}

impl Proxied {
    async fn start() -> (Fixture, Self) {
        let f = Fixture::start(Backend::Redis).await;
        let to_redis = Proxy::start(Upstream::Unix(f.redis.socket_path()));
        let mut settings = unbatched(patient());
        settings.redis_connections = 1;
        let service = f.serve_at(&to_redis.redis_url(), settings).await;
        let proxied = Self {
            to_service: Proxy::start(Upstream::Tcp(service.grpc)),
            to_redis,
            service,
            stage: Stage::Sent,
            rollbacks: 0.0,
        };
        (f, proxied)
    }

    /// Stalls calls until [`Self::resume`].
    async fn stall(&mut self, f: &Fixture, stage: Stage) {
        self.stage = stage;
        match stage {
            Stage::Sent => f.redis.stop_process(),
            Stage::Executed => self.to_redis.set(Mode::HoldReplies).await,
        }
    }

    /// Drives a call for this key or resource until it is stalled.
    async fn drive(&self, f: &Fixture, name: &str, call: &mut (impl Future + Unpin)) {
        let (passed, needle) = (self.to_redis.passed(), format!("/{name}}}"));
        let scripts = async || match self.stage {
            Stage::Sent => None,
            Stage::Executed => Some(f.redis.calls("evalsha").await),
        };
        let before = scripts().await;
        let is_stalled = async || {
            let is_sent = self.to_redis.has_passed(needle.as_bytes(), passed);
            (is_sent && (before.is_none() || scripts().await > before)).then_some(())
        };
        tokio::select! {
            _ = call => panic!("the call for {name} returned"),
            () = eventually("the call to stall", is_stalled) => {}
        }
    }

    async fn send(&self, f: &Fixture, name: &str, request: impl Request + 'static) -> Call {
        let client = coordination(self.to_service.addr()).await;
        let mut call: Call = Box::pin(request.send(client));
        self.drive(f, name, &mut call).await;
        call
    }

    /// Ends the calls, and returns when the instance has noticed.
    async fn leave(&self, exit: Exit, calls: impl IntoIterator<Item = Call>) {
        if let Exit::Disconnect = exit {
            self.to_service.set(Mode::Cut).await;
        }
        drop(calls);
        self.to_service.set(Mode::Pass).await;
        settle(&channel(self.to_service.addr()).await).await;
    }

    /// Lets the stalled calls finish, and expects exactly this many rollbacks.
    async fn resume(&mut self, f: &Fixture, rollbacks: u8) {
        f.redis.resume_process();
        self.to_redis.set(Mode::Pass).await;
        self.rollbacks += f64::from(rollbacks);
        // Each is run after the earlier calls, because they share one connection.
        let client = self.service.coordination().await;
        for _ in 0..3 {
            let probe = renew_lock("probe", "a");
            probe.send(client.clone()).await.unwrap();
        }
        eventually("the rollbacks", async || {
            let scrape = Scrape::of(&self.service).await;
            let series = |s| format!("claimlock_store_duration_seconds_count{{script=\"{s}\"}}");
            let scripts = ["undo_claim", "undo_lock", "undo_transfer"];
            let done: f64 = scripts.map(|it| scrape.value(&series(it))).iter().sum();
            assert!(done <= self.rollbacks, "too many rollbacks");
            (done == self.rollbacks).then_some(())
        })
        .await;
    }

    /// Has a request granted, cancelled and rolled back.
    async fn roll_back(&mut self, f: &Fixture, name: &str, request: impl Request + 'static) {
        self.stall(f, Stage::Executed).await;
        let call = self.send(f, name, request).await;
        self.leave(Exit::Cancel, [call]).await;
        self.resume(f, 1).await;
    }
}
