//! What the lock scripts do that the API does not show: notifications, rollback, heartbeats,
//! damaged keys and cost.

mod cost;
mod headers;
mod heartbeats;
mod invariants;
mod lost_queue;
mod queue;
mod scenario;
mod streams;
mod undo;
mod wake_ups;

use crate::support::channel::Channel;
use crate::support::scripts::{Reply, Scripts};

const ACQUIRE: &str = "acquire_lock";
const RENEW: &str = "renew_lock";
const RELEASE: &str = "release_lock";
const UNDO: &str = "undo_lock";
const GET: &str = "get_lock";
const FORCE: &str = "force_release_lock";
const HEARTBEAT: &str = "keep_waiting";

/// The arguments of `acquire_lock.lua`. Durations are in milliseconds.
#[derive(Clone, Debug)]
struct Request {
    token: String,
    nonce: String,
    mode: &'static str,
    lease: i64,
    max_holders: i64,
    hold_at_least: i64,
    lock_delay: i64,
    /// "no", "join" or "last".
    policy: &'static str,
    instance: String,
    /// 0 until it has been queued.
    ticket: i64,
}

/// An exclusive request that does not wait. Its nonce is its token.
fn request(token: &str) -> Request {
    Request {
        token: token.to_owned(),
        nonce: token.to_owned(),
        mode: "EXCLUSIVE",
        lease: 100_000,
        max_holders: 0,
        hold_at_least: 0,
        lock_delay: 0,
        policy: "no",
        instance: "here".to_owned(),
        ticket: 0,
    }
}

impl Request {
    fn shared(mut self, max_holders: i64) -> Self {
        (self.mode, self.max_holders) = ("SHARED", max_holders);
        self
    }

    /// Only a request that stays in the queue sends its ticket.
    fn with_policy(mut self, policy: &'static str) -> Self {
        self.policy = policy;
        self.ticket *= i64::from(policy == "join");
        self
    }

    fn arguments(&self, after_outage: bool) -> Vec<String> {
        vec![
            self.token.clone(),
            self.nonce.clone(),
            self.token.clone(),
            self.lease.to_string(),
            self.mode.to_owned(),
            self.max_holders.to_string(),
            self.hold_at_least.to_string(),
            self.lock_delay.to_string(),
            self.policy.to_owned(),
            self.instance.clone(),
            self.ticket.to_string(),
            u8::from(after_outage).to_string(),
        ]
    }
}

/// The arguments of `keep_waiting.lua`.
fn heartbeat(instance: &str, after_outage: bool, waiters: &[Request]) -> Vec<String> {
    let mut arguments = vec![instance.to_owned(), u8::from(after_outage).to_string()];
    for w in waiters {
        arguments.extend([w.token.clone(), w.nonce.clone(), w.ticket.to_string()]);
        arguments.extend([w.mode.to_owned(), w.max_holders.to_string()]);
    }
    arguments
}

fn key(suffix: &str) -> String {
    format!("cl:l:{{default/r}}:{suffix}")
}

fn keys(_resource: &str) -> Vec<String> {
    ["h", "e", "m", "s", "l", "q", "w", "d"].map(key).to_vec()
}

fn strings(arguments: &[&str]) -> Vec<String> {
    arguments.iter().map(|text| (*text).to_owned()).collect()
}

#[track_caller]
fn number(reply: &Reply, field: usize) -> i64 {
    reply.fields[field].parse().unwrap()
}

fn list(reply: &Reply, field: usize) -> Vec<&str> {
    let items = reply.fields[field].trim_matches(['[', ']']).split(", ");
    items.filter(|item| !item.is_empty()).collect()
}

/// The scripts of one lock, on a frozen clock.
struct LockScripts {
    scripts: Scripts,
    channel: Channel,
    /// Whether the calling instance has just seen Redis unavailable.
    after_outage: bool,
}

impl LockScripts {
    async fn start() -> Self {
        let mut scripts = Scripts::start("lock", keys).await;
        scripts.redis.freeze();
        Self {
            channel: Channel::listen(&scripts.redis.redis).await,
            scripts,
            after_outage: false,
        }
    }

    async fn run(&mut self, script: &str, arguments: &[&str]) -> Reply {
        self.scripts.run(script, "r", &strings(arguments)).await
    }

    async fn acquire(&mut self, request: &Request) -> Reply {
        let arguments = request.arguments(self.after_outage);
        self.scripts.run(ACQUIRE, "r", &arguments).await
    }

    async fn heartbeat(&mut self, instance: &str, waiters: &[Request]) -> Reply {
        let arguments = heartbeat(instance, self.after_outage, waiters);
        self.scripts.run(HEARTBEAT, "r", &arguments).await
    }

    async fn query<T: redis::FromRedisValue>(&self, command: &[&str]) -> T {
        let (mut query, mut connection) = (redis::cmd(command[0]), self.scripts.redis.connection());
        let reply = query.arg(&command[1..]).query_async(&mut connection);
        reply.await.unwrap()
    }

    fn advance(&mut self, millis: u64) {
        let time = std::time::Duration::from_millis(millis);
        self.scripts.redis.advance(time);
    }

    /// The notifications since the last call, as `instance: words` without the lock's name.
    async fn notifications(&mut self) -> Vec<String> {
        let received = self
            .channel
            .notifications(self.scripts.redis.connection())
            .await;
        let lock = format!(" {} ", key("e"));
        Vec::from_iter(received.into_iter().map(|notification| {
            let message = String::from_utf8(notification.message).unwrap();
            assert_eq!(message.matches(&lock).count(), 1, "{message}");
            format!("{}: {}", notification.service, message.replace(&lock, " "))
        }))
    }

    async fn assert_keys_expire(&self) {
        let script = "for _, key in ipairs(redis.call('KEYS', '*')) do
                        if redis.call('PTTL', key) == -1 then return key end
                      end";
        let key: Option<String> = self.query(&["EVAL", script, "0"]).await;
        assert_eq!(key, None, "a key without expiry");
    }
}
