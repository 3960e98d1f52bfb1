//! The backend under test: its Redis, ledger and quorum members.

use super::eventually;
use super::ledger::{self, TimedLedger};
use super::metrics::Scrape;
use super::postgres::Postgres;
use super::redis::{Dump, RedisOptions, RedisServer};
use super::service::Service;
use claimlock::testing::{Config, LockQuorum, RedisUrl};
use futures_util::future::join_all;
use redis::aio::MultiplexedConnection;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::OnceCell;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backend {
    Redis,
    /// Claims in PostgreSQL, with Redis as their cache.
    Ledger,
    /// Three shards.
    Cluster,
    /// Locks on three members.
    Quorum,
}

#[derive(Debug)]
pub struct Stores {
    pub backend: Backend,
    /// The server, or the cluster, at `--redis-url`.
    pub redis: RedisServer,
    pub ledger_url: Option<String>,
    pub members: Vec<RedisServer>,
    timed_ledger: Option<TimedLedger>,
    first_quarantine: OnceCell<()>,
    connection: MultiplexedConnection,
    offset: Duration,
    frozen_at: Option<Duration>,
}

impl Stores {
    /// Starts stores on a clock that the test can move, so that it need not wait for a lease to expire.
    pub async fn start(backend: Backend) -> Self {
        let options = RedisOptions {
            movable_clock: true,
            ..RedisOptions::default()
        };
        Self::with(backend, options).await
    }

    /// The options apply to every Redis process.
    pub async fn with(backend: Backend, options: RedisOptions) -> Self {
        let mut redis = match backend {
            Backend::Cluster => RedisServer::cluster(options.clone()).await,
            _ => RedisServer::with(options.clone()).await,
        };
        redis.is_cache = backend == Backend::Ledger;
        let (ledger_url, timed_ledger) = match backend {
            Backend::Ledger if options.movable_clock => {
                let ledger = TimedLedger::start().await;
                (Some(ledger.url.clone()), Some(ledger))
            }
            Backend::Ledger => (Some(Postgres::shared().await.new_url().await), None),
            _ => (None, None),
        };
        let members = 0..if backend == Backend::Quorum { 3 } else { 0 };
        Self {
            backend,
            connection: redis.connect().await,
            redis,
            ledger_url,
            members: join_all(members.map(|_| RedisServer::with(options.clone()))).await,
            timed_ledger,
            first_quarantine: OnceCell::new(),
            offset: Duration::ZERO,
            frozen_at: None,
        }
    }

    /// Adds the ledger or the quorum to these settings.
    pub fn configure(&self, mut settings: Config) -> Config {
        if let Some(url) = &self.ledger_url {
            settings.ledger = ledger::access(url);
        }
        if self.backend == Backend::Quorum {
            let url = |member: &RedisServer| RedisUrl::parse(&member.url()).unwrap();
            settings.lock_quorum.get_or_insert_with(|| LockQuorum {
                members: self.members.iter().map(url).collect(),
                max_lease: Duration::from_secs(24 * 3600),
            });
        }
        settings
    }

    /// Starts a server instance, and waits until it serves claims and locks.
    pub async fn serve(&self, settings: Config) -> Service {
        self.serve_at(&self.redis.url(), settings).await
    }

    /// Like [`Self::serve`], with another route to Redis, such as a proxy.
    pub async fn serve_at(&self, redis_url: &str, settings: Config) -> Service {
        let service = Service::at(redis_url, self.configure(settings)).await;
        service.wait_until_ready().await;
        service.wait_for_redis().await;
        self.first_quarantine
            .get_or_init(async || drop(join_all(self.members.iter().map(skip_quarantine)).await))
            .await;
        for member in &self.members {
            wait_for_vote(&service, member, true).await;
        }
        service
    }

    /// The servers that store locks.
    pub fn lock_servers(&self) -> &[RedisServer] {
        match self.backend {
            Backend::Quorum => &self.members,
            _ => std::slice::from_ref(&self.redis),
        }
    }

    /// The lock keys of each lock server.
    pub async fn dump_locks(&self) -> Vec<Dump> {
        let mut dumps = join_all(self.lock_servers().iter().map(RedisServer::dump)).await;
        for dump in &mut dumps {
            dump.retain(|key, _| key.starts_with(b"cl:l:"));
        }
        dumps
    }

    fn servers(&self) -> impl Iterator<Item = &RedisServer> {
        std::iter::once(&self.redis).chain(&self.members)
    }

    /// An admin connection to Redis.
    pub fn connection(&self) -> MultiplexedConnection {
        self.connection.clone()
    }

    /// Moves the clocks of all stores forward. With locks on a quorum, prefer `Fixture::elapse`.
    pub fn advance(&mut self, time: Duration) {
        if let Some(frozen_at) = self.frozen_at {
            self.stop_clocks(frozen_at + time);
            return;
        }
        self.offset += time;
        let offset = self.offset.as_secs_f64();
        self.servers()
            .for_each(|server| server.set_clock_offset(offset));
        if let Some(ledger) = &self.timed_ledger {
            ledger.set_clock_offset(offset);
        }
    }

    /// Freezes the clocks at this second of a future day, to test the exact instant of an expiry.
    pub fn freeze_at(&mut self, second: u32) {
        self.stop_clocks(Duration::from_secs(second.into()));
    }

    /// Freezes the clocks, so that only [`Self::advance`] moves them.
    pub fn freeze(&mut self) {
        self.stop_clocks(Duration::ZERO);
    }

    fn stop_clocks(&mut self, at: Duration) {
        self.servers().for_each(|server| server.freeze_clock(at));
        if let Some(ledger) = &self.timed_ledger {
            ledger.freeze_clock(at);
        }
        self.frozen_at = Some(at);
    }

    /// The Redis clock, in microseconds since the Unix epoch.
    pub async fn now(&self) -> i64 {
        let (seconds, micros): (i64, i64) = redis::cmd("TIME")
            .query_async(&mut self.connection())
            .await
            .unwrap();
        seconds * 1_000_000 + micros
    }

    /// Deletes all claims and locks, as in a loss that no instance can notice. Quorum members end up
    /// as they would after their quarantine.
    pub async fn lose_data(&self) {
        for key in self.redis.list("KEYS cl:[clu]*").await {
            self.redis.delete(&key).await;
        }
        for member in &self.members {
            for key in member.list("KEYS cl:l:*").await {
                let mut delete = redis::cmd("DEL");
                let mut connection = member.connect().await;
                delete.arg(key).exec_async(&mut connection).await.unwrap();
            }
            member.run("HSET cl:q mark 0").await;
        }
        if let Some(ledger) = &self.timed_ledger {
            ledger.lose_data().await;
        }
    }

    /// Deletes a key, and returns whether it existed.
    pub async fn evict(&self, key: &str) -> bool {
        self.redis.delete(key).await
    }

    /// Every key with its value. Panics if one is not a string; claims store only strings.
    pub async fn strings(&self) -> BTreeMap<String, Vec<u8>> {
        let values = self.redis.for_all_keys::<Option<Vec<u8>>>(&["GET"]).await;
        values
            .into_iter()
            // A key may have expired since it was listed.
            .filter_map(|(key, value)| Some((String::from_utf8(key).unwrap(), value?)))
            .collect()
    }

    /// The keys whose value contains these bytes.
    pub async fn keys_with(&self, bytes: &[u8]) -> Vec<String> {
        let contains = |value: &[u8]| value.windows(bytes.len()).any(|window| window == bytes);
        let strings = self.strings().await;
        strings
            .into_iter()
            .filter(|(_, value)| contains(value))
            .map(|(key, _)| key)
            .collect()
    }
}

/// The series of a quorum member's metric.
pub fn member_series(metric: &str, member: &RedisServer) -> String {
    let name = member.socket_path().display().to_string();
    format!("claimlock_lock_quorum_member_{metric}{{member=\"{name}\"}}")
}

pub async fn wait_for_vote(service: &Service, member: &RedisServer, is_voting: bool) {
    Scrape::wait_for(
        service,
        &member_series("voting", member),
        u32::from(is_voting),
    )
    .await;
}

/// Waits until a member's quarantine has started, and ends it early.
pub async fn skip_quarantine(member: &RedisServer) {
    eventually("a quarantine", async || {
        let voting: Option<String> = member.query("HGET cl:q voting").await;
        voting.filter(|voting| voting == "0")
    })
    .await;
    member.run("HSET cl:q quarantine_end 0").await;
}
