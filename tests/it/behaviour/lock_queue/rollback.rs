//! A waiter disconnects while its instance does not know what Redis did with the request.

use super::{LONG, queue_length, wait, wait_for_queue};
use crate::support::builders::*;
use crate::support::metrics::Scrape;
use crate::support::outcome::Request;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::requests::{acquire, release, renew_lock, token};
use crate::support::service::{Service, channel, coordination, patient, settle};
use crate::support::{Fixture, behaviour, eventually};
use futures_util::future::join_all;

/// How far the request has come when its caller leaves.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Stage {
    /// In the socket of a paused Redis.
    Sent,
    Queued,
    Granted,
}

/// An instance with a proxy on each side, and the resource that it is used for.
struct Proxied {
    resource: String,
    stage: Stage,
    /// Otherwise the caller cancels.
    disconnects: bool,
    to_redis: Proxy,
    to_service: Proxy,
    service: Service,
}

impl Proxied {
    async fn start(f: &Fixture, stage: Stage, disconnects: bool) -> Self {
        let to_redis = Proxy::start(Upstream::Unix(f.redis.socket_path()));
        let mut settings = patient();
        settings.redis_connections = 1;
        let service = f.serve_at(&to_redis.redis_url(), settings).await;
        Self {
            resource: format!("{stage:?}-{disconnects}"),
            stage,
            disconnects,
            to_service: Proxy::start(Upstream::Tcp(service.grpc)),
            to_redis,
            service,
        }
    }

    /// Token "a" waits and leaves. The instance cannot roll it back until [`Self::roll_back`].
    async fn wait_and_leave(&self, f: &Fixture) {
        let (r, client) = (&self.resource, coordination(self.to_service.addr()).await);
        // No wake-up passes the proxy, so a grant needs the waiter's timer for the lease's end.
        let lease = match self.stage {
            Stage::Granted => secs(3),
            _ => LONG,
        };
        f.call(acquire(r, "holder").lease(lease)).await.acquired();
        match self.stage {
            Stage::Sent => f.redis.stop_process(),
            Stage::Queued => self.to_redis.set(Mode::HoldReplies).await,
            Stage::Granted => {}
        }
        // Searching the preloaded scripts too would use up the holder's lease.
        let (since, token) = (self.to_redis.passed(), token("a"));
        let call = tokio::spawn(wait(r, "a").send(client));
        let is_sent = async || (self.to_redis.has_passed(token.as_bytes(), since)).then_some(());
        eventually("the request to be sent", is_sent).await;
        if self.stage != Stage::Sent {
            wait_for_queue(f, r, 1).await;
        }
        if self.stage == Stage::Granted {
            settle(&self.service.channel().await).await;
            self.to_redis.set(Mode::HoldReplies).await;
            let is_granted = async || (f.holders(r).await == ["holder a"]).then_some(());
            eventually("the grant", is_granted).await;
        }
        match self.disconnects {
            true => self.to_service.set(Mode::Cut).await,
            false => call.abort(),
        }
        let _ = call.await;
        self.to_service.set(Mode::Pass).await;
        settle(&channel(self.to_service.addr()).await).await;
    }

    async fn roll_back(&self, f: &Fixture) {
        f.redis.resume_process();
        self.to_redis.set(Mode::Pass).await;
        let series = "claimlock_store_duration_seconds_count{script=\"undo_lock\"}";
        eventually("the rollback", async || {
            (Scrape::of(&self.service).await.value(series) >= 1.0).then_some(())
        })
        .await;
    }
}

async fn cases(f: &Fixture, stages: &[Stage]) -> Vec<Proxied> {
    let cases = stages.iter().flat_map(|s| [(*s, false), (*s, true)]);
    join_all(cases.map(|(stage, disconnects)| Proxied::start(f, stage, disconnects))).await
}

#[behaviour(locks, redis_locks, single_node)]
async fn removes_position_and_grant(f: &mut Fixture) {
    let check = async |case: &Proxied| {
        let r = &case.resource;
        case.wait_and_leave(f).await;
        case.roll_back(f).await;
        eventually("the queue's keys to be deleted", async || {
            let keys = f.redis.list(&format!("KEYS cl:l:*/{r}*:[qwd]")).await;
            keys.is_empty().then_some(())
        })
        .await;
        f.call(release(r, "holder")).await;
        f.call(acquire(r, "next")).await.acquired();
        f.call(release(r, "next")).await.released();
        assert!(!f.call(acquire(r, "a")).await.acquired().already_held);
    };
    for case in cases(f, &[Stage::Sent]).await {
        check(&case).await;
    }
    let concurrent = cases(f, &[Stage::Queued, Stage::Granted]).await;
    join_all(concurrent.iter().map(check)).await;
}

#[behaviour(locks, redis_locks, single_node)]
async fn spares_retry_on_other_instance(f: &mut Fixture) {
    let check = async |case: &Proxied| {
        let r = &case.resource;
        case.wait_and_leave(f).await;
        let other = f.serve(patient()).await;
        let retry = tokio::spawn(wait(r, "a").send(other.coordination().await));
        let grant = if case.stage == Stage::Granted {
            let grant = retry.await.unwrap().unwrap().acquired();
            assert!(grant.already_held, "{r}");
            case.roll_back(f).await;
            grant
        } else {
            Scrape::wait_for(&other, "claimlock_waiters", 1).await;
            settle(&other.channel().await).await;
            case.roll_back(f).await;
            assert_eq!(queue_length(f, r).await, 1, "{r}");
            assert!(!retry.is_finished(), "{r}");
            f.call(release(r, "holder")).await.released();
            retry.await.unwrap().unwrap().acquired()
        };
        f.call(acquire(r, "x")).await.held();
        let renewed = f.call(renew_lock(r, "a")).await.renewed();
        assert_eq!(renewed.fencing_token, grant.fencing_token, "{r}");
    };
    let concurrent = cases(f, &[Stage::Queued, Stage::Granted]).await;
    join_all(concurrent.iter().map(check)).await;
}
