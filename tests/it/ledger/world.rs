//! Both tiers of a test's own, on clocks that it moves, and a client that asks as a good one does.

use crate::support::claims::{Answer, ClaimCall, MINUTE, lasting};
use crate::support::ledger::{TimedLedger, access};
use crate::support::postgres::connect;
use crate::support::redis::{RedisOptions, RedisServer};
use crate::support::requests::claim;
use crate::support::service::{Admin, Coordination, Service, http_status};
use crate::support::{BOUND, eventually};
use claimlock::config::Settings;
use claimlock::rpc::proto::resolve_claim_request::Resolution;
use claimlock::rpc::proto::{ClaimRequest, GetClaimRequest, ResolveClaimRequest};
use std::time::Duration;
use tokio_postgres::Client;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// Settings of a service on a ledger, beside a Redis that answers: a part of the store's time is what a copy is given.
pub fn on_ledger(url: &str) -> Settings {
    Settings {
        ledger: access(url),
        store_timeout: BOUND / 2,
        ..Settings::default()
    }
}

/// Has a service of the program's end, or stand still, at places that src/faults.rs names.
pub fn faults(what: String) -> [(&'static str, String); 1] {
    if cfg!(not(feature = "faults")) {
        panic!("nothing happens at them: test with --all-features");
    }
    [("TEST_FAULTS", what)]
}

/// Whether nobody can say what came of a call, so that it is to be made again with the same token.
pub fn is_open(status: &Status) -> bool {
    match status.get_error_details().error_info() {
        Some(info) => status.code() == Code::Unavailable && info.reason != "RESPONSE_LOST",
        // The service itself names a reason: this is a connection that broke.
        None => true,
    }
}

/// Asks, and again with the same token while nobody can say what came of it.
pub async fn ask(client: &Coordination, call: impl ClaimCall + Clone) -> Answer {
    eventually("an answer", async || {
        let answer = call.clone().send(client.clone()).await;
        answer
            .inspect_err(|status| assert!(is_open(status), "{status:?}"))
            .ok()
    })
    .await
}

/// A claim that waits longer than any test for the one in flight to end.
pub fn patient(key: &str, name: &str) -> ClaimRequest {
    ClaimRequest {
        wait: lasting(MINUTE),
        ..claim(key, name)
    }
}

/// Waits until `/readyz` reports that the server is not ready.
pub async fn not_ready(service: &Service) {
    eventually("the server not to be ready", async || {
        (http_status(service.http, "/readyz").await? == 503).then_some(())
    })
    .await;
}

/// Waits until a query returns a row.
pub async fn wait_for_row(sql: &Client, query: &str) {
    eventually(query, async || sql.query(query, &[]).await.unwrap().pop()).await;
}

/// Creates a role with the grants that docs/ledger.md lists.
pub async fn create_worker(sql: &Client, name: &str) {
    let page = include_str!("../../../docs/ledger.md").lines();
    let grants: String = page.filter(|line| line.starts_with("GRANT ")).collect();
    let create = format!("CREATE ROLE worker LOGIN; {grants}").replace("worker", name);
    sql.batch_execute(&create).await.unwrap();
}

/// Redis loses everything.
pub async fn flush(redis: &RedisServer) {
    let mut connection = redis.connect().await;
    let flushed = redis::cmd("FLUSHALL").exec_async(&mut connection).await;
    flushed.expect("FLUSHALL is answered");
}

/// A Redis that keeps what it has answered, a ledger, and a service on both.
pub struct World {
    pub redis: RedisServer,
    pub client: Coordination,
    ledger: TimedLedger,
    admin: Admin,
    /// How far the clocks of Redis and of the ledger are off from the machine's.
    offsets: [f64; 2],
    pub service: Service,
}

impl World {
    pub async fn start() -> Self {
        Self::with_clocks([0.0, 0.0]).await
    }

    /// Redis and the ledger with clocks that are so many seconds off.
    pub async fn with_clocks(offsets: [f64; 2]) -> Self {
        Self::with(offsets, Settings::default().store_timeout).await
    }

    /// For a test in which Redis answers all the time: what is copied there comes there on a busy machine too. Where it moves
    /// a clock it does so by far more than the seconds that a copy is given.
    pub async fn copied_at_leisure() -> Self {
        Self::with([0.0, 0.0], BOUND / 2).await
    }

    async fn with(offsets: [f64; 2], store_timeout: Duration) -> Self {
        let options = RedisOptions {
            appendonly: true,
            movable_clock: true,
            args: vec!["--appendfsync".to_owned(), "always".to_owned()],
            ..RedisOptions::default()
        };
        let (redis, ledger) = (RedisServer::with(options).await, TimedLedger::start().await);
        redis.set_clock_offset(offsets[0]);
        ledger.set_clock_offset(offsets[1]);
        let settings = Settings {
            ledger: ledger.access(),
            store_timeout,
            ..Settings::default()
        };
        let service = Service::with(&redis, settings).await;
        Self {
            client: service.coordination().await,
            admin: service.admin().await,
            redis,
            ledger,
            offsets,
            service,
        }
    }

    /// Another service on both, which starts now.
    pub async fn another(&self) -> Service {
        let settings = Settings {
            ledger: self.ledger.access(),
            ..Settings::default()
        };
        Service::with(&self.redis, settings).await
    }

    pub async fn ask(&self, call: impl ClaimCall + Clone) -> Answer {
        ask(&self.client, call).await
    }

    /// Lets time pass on both clocks.
    pub fn advance(&mut self, time: Duration) {
        self.jump([time.as_secs_f64(); 2]);
    }

    /// Sets the clocks of Redis and of the ledger on, or back, by so many seconds.
    pub fn jump(&mut self, by: [f64; 2]) {
        for (offset, by) in self.offsets.iter_mut().zip(by) {
            *offset += by;
        }
        self.redis.set_clock_offset(self.offsets[0]);
        self.ledger.set_clock_offset(self.offsets[1]);
    }

    /// A connection to the ledger, as an application has that shares the database.
    pub async fn sql(&self) -> Client {
        let access = self.ledger.access();
        let url = access.url.expect("it has one");
        connect(url.expose()).await.expect("the server answers")
    }

    /// Settles a claim as it stands, as an operator does.
    pub async fn resolve(&self, key: &str, resolution: Resolution) {
        let mut admin = self.admin.clone();
        let look = GetClaimRequest {
            key: key.to_owned(),
            ..GetClaimRequest::default()
        };
        let seen = admin.get_claim(look).await.expect("it is answered");
        let request = ResolveClaimRequest {
            key: key.to_owned(),
            fencing_token: seen.into_inner().claim.expect("it is known").fencing_token,
            reason: "a test".to_owned(),
            resolution: Some(resolution),
            ..ResolveClaimRequest::default()
        };
        let resolved = admin.resolve_claim(request).await.expect("it is answered");
        assert!(resolved.into_inner().resolved);
    }
}
