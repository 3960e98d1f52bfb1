//! The cost of the lock scripts, counted in the Redis commands that they call.

use super::*;
use crate::support::scripts::{Common, assemble, pack};
use redis::Value;
use std::collections::BTreeMap;

/// Each is at most logarithmic in the size of its key. HGETALL reads at most 127 spent tokens.
const ALLOWED: &str = "time exists hget hmget hset hdel hlen hgetall zadd zrem zcount zscore zmscore \
                       zrange zrevrange zrangebyscore zrevrangebyscore pexpireat unlink publish eval";
/// The most commands of a call that clears expired holders.
const STEP: u64 = 1200;

type Commands = BTreeMap<String, u64>;

fn waiter(token: &str) -> Request {
    request(token).with_policy("join")
}

impl LockScripts {
    /// Sends many requests like this one, with the tokens `{token}-0` and so on.
    async fn acquire_many(&mut self, like: &Request, count: usize, kind: &str) -> Vec<Request> {
        let script = assemble("lock", ACQUIRE);
        let sha: String = self.query(&["SCRIPT", "LOAD", &script]).await;
        let mut requests = vec![like.clone(); count];
        let mut pipeline = redis::pipe();
        for (index, request) in requests.iter_mut().enumerate() {
            request.token = format!("{}-{index}", like.token);
            request.nonce.clone_from(&request.token);
            let arguments = pack(Common::default(), &request.arguments(false));
            pipeline
                .cmd("EVALSHA")
                .arg(&sha)
                .arg(8)
                .arg(keys("r"))
                .arg(arguments);
        }
        let mut connection = self.scripts.redis.connection();
        let replies: Vec<Vec<Vec<Value>>> = pipeline.query_async(&mut connection).await.unwrap();
        for (request, reply) in requests.iter_mut().zip(replies.concat()) {
            assert_eq!(reply[1], Value::BulkString(kind.into()));
            if let Some(Value::Int(ticket)) = reply.get(6) {
                request.ticket = *ticket;
            }
        }
        requests
    }

    /// Queues many waiters of the instance "there".
    async fn crowd(&mut self, count: usize) -> Vec<Request> {
        let mut like = waiter("there");
        like.instance = "there".to_owned();
        self.acquire_many(&like, count, "queued").await
    }

    async fn enqueue(&mut self, mut request: Request) -> Request {
        request.ticket = number(&self.acquire(&request).await, 4);
        request
    }

    async fn measure(&mut self, script: &str, arguments: &[String]) -> (Reply, Commands) {
        let () = self.query(&["CONFIG", "RESETSTAT"]).await;
        let reply = self.scripts.run(script, "r", arguments).await;
        let info: String = self.query(&["INFO", "commandstats"]).await;
        let counts = info.lines().filter_map(|line| {
            let (name, counts) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
            Some((name.to_owned(), counts.split_once(',')?.0.parse().unwrap()))
        });
        (
            reply,
            counts
                .filter(|(name, _)| name != "config|resetstat")
                .collect(),
        )
    }

    /// Runs a script that may call at most `limit` commands.
    async fn within(&mut self, limit: u64, (script, arguments): Call) -> Reply {
        let (reply, commands) = self.measure(script, &arguments).await;
        assert!(commands.values().sum::<u64>() <= limit, "{commands:?}");
        reply
    }

    async fn measure_all(&mut self, calls: Vec<(Call, &str)>) -> Vec<Commands> {
        let mut all = Vec::new();
        for ((script, arguments), kind) in calls {
            let (reply, commands) = self.measure(script, &arguments).await;
            assert_eq!(reply.kind, kind, "{script} {arguments:?}");
            assert!(
                (2..=60).contains(&commands.values().sum::<u64>()),
                "{commands:?}"
            );
            let is_allowed = |name: &String| ALLOWED.split(' ').any(|allowed| allowed == name);
            assert!(commands.keys().all(is_allowed), "{commands:?}");
            all.push(commands);
        }
        all
    }
}

type Call = (&'static str, Vec<String>);

fn acquire(request: &Request) -> Call {
    (ACQUIRE, request.arguments(false))
}

fn call(script: &'static str, arguments: &[&str]) -> Call {
    (script, strings(arguments))
}

async fn cost_with_holders(count: usize) -> Vec<Commands> {
    let mut lock = LockScripts::start().await;
    let other = request("other").shared(20_000);
    lock.acquire_many(&other, count, "acquired").await;
    lock.measure_all(vec![
        (acquire(&request("a").shared(20_000)), "acquired"),
        (call(RENEW, &["a", "200000", "", "0"]), "renewed"),
        (call(GET, &["10"]), "lock"),
        (call(RELEASE, &["a"]), "released"),
        (call(RELEASE, &["unknown"]), "lost"),
        (call(UNDO, &["other-3", "other-3"]), "undone"),
        (acquire(&request("x")), "held"),
        (acquire(&request("x").shared(3)), "held"),
    ])
    .await
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_independent_of_holders() {
    assert_eq!(cost_with_holders(10_000).await, cost_with_holders(20).await);
}

/// Also returns the number of commands that drop half of the waiters.
async fn cost_with_waiters(count: usize) -> (Vec<Commands>, u64) {
    let mut lock = LockScripts::start().await;
    lock.acquire(&request("holder")).await;
    let mut own = vec![lock.enqueue(waiter("a")).await];
    own.push(lock.enqueue(waiter("b").shared(0)).await);
    let crowd = lock.crowd(count).await;
    for token in ["c", "d", "e", "f"] {
        lock.enqueue(waiter(token).shared(0)).await;
    }
    let mut retry = waiter("c").shared(0);
    retry.nonce = "retry".to_owned();
    let calls = vec![
        (acquire(&request("x")), "held"),
        (acquire(&waiter("x")), "queued"),
        (acquire(&waiter("x")), "queued"),
        (acquire(&request("x").with_policy("last")), "held"),
        (acquire(&retry), "queued"),
        (call(RENEW, &["holder", "", "", "0"]), "renewed"),
        (call(GET, &["10"]), "lock"),
        (call(UNDO, &["d", "d"]), "undone"),
        (call(RELEASE, &["e"]), "lost"),
        ((HEARTBEAT, heartbeat("here", false, &own)), "waiting"),
        (call(RELEASE, &["holder"]), "released"),
        (acquire(&own[0]), "acquired"),
        (call(UNDO, &["a", "a"]), "undone"),
        (acquire(&own[1]), "acquired"),
        (call(RELEASE, &["b"]), "released"),
    ];
    let commands = lock.measure_all(calls).await;

    lock.advance(2000);
    for alive in Vec::from_iter(crowd.into_iter().step_by(2)).chunks(500) {
        lock.heartbeat("there", alive).await;
    }
    lock.advance(1000);
    let (_, dropping) = lock.measure(ACQUIRE, &waiter("x").arguments(false)).await;
    (commands, dropping.values().sum())
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_independent_of_waiters() {
    let (few, dropping_few) = cost_with_waiters(20).await;
    let (many, dropping_many) = cost_with_waiters(10_000).await;
    assert_eq!(many, few);
    // Dead waiters are dropped a thousand at a time.
    assert!((dropping_few + 1..dropping_few + 40).contains(&dropping_many));
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_heartbeat_is_linear() {
    let mut lock = LockScripts::start().await;
    lock.acquire(&request("holder")).await;
    let own = lock.acquire_many(&waiter("here"), 500, "queued").await;
    lock.crowd(5000).await;
    let beat = |count: usize| (HEARTBEAT, heartbeat("here", false, &own[..count]));
    for count in [1, 100, 500] {
        lock.within(count as u64 + 30, beat(count)).await;
    }
    let () = lock.query(&["DEL", &key("q"), &key("w"), &key("d")]).await;
    assert_eq!(
        lock.within(6 * 500 + 30, beat(500)).await.fields[0],
        "here-0"
    );
    assert_eq!(lock.query::<usize>(&["ZCARD", &key("q")]).await, 500);
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_dead_crowd_delays_once() {
    let mut lock = LockScripts::start().await;
    lock.acquire(&request("holder")).await;
    lock.crowd(3000).await;
    let alive = [lock.enqueue(waiter("alive")).await];
    lock.run(RELEASE, &["holder"]).await;
    for _ in 0..4 {
        lock.advance(800);
        lock.heartbeat("here", &alive).await;
    }
    assert_eq!(lock.acquire(&alive[0]).await.kind, "acquired");
    assert_eq!(
        lock.query::<usize>(&["EXISTS", &key("q"), &key("w"), &key("d")])
            .await,
        0
    );
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_mass_expiry_in_steps() {
    let mut lock = LockScripts::start().await;
    let like = request("gone").shared(10_000);
    lock.acquire_many(&like, 10_000, "acquired").await;
    assert_eq!(lock.acquire(&like).await.kind, "held");
    lock.advance(200_000);
    assert_eq!(lock.run(GET, &["10"]).await.kind, "free");
    let renewal = lock.run(RENEW, &["gone-9999", "", "", "0"]).await;
    assert_eq!(renewal.row(), ["lost", "LEASE_OVER"]);

    let (mut granted, mut stored) = (0, 10_000);
    while stored > granted {
        let newcomer = request(&format!("new-{granted}")).shared(3);
        let reply = lock.within(STEP, acquire(&newcomer)).await;
        assert_eq!(reply.kind, if granted < 3 { "acquired" } else { "held" });
        granted = (granted + 1).min(3);
        let refusal = lock.within(STEP, acquire(&request("x"))).await;
        assert_eq!(list(&refusal, 2).len(), granted * 5);
        assert_eq!(list(&lock.run(GET, &["10"]).await, 3).len(), granted * 5);

        let before = std::mem::replace(&mut stored, lock.query(&["HLEN", &key("h")]).await);
        assert!(stored < before);
        if stored > granted {
            let [next]: [String; 1] = lock.query(&["ZRANGE", &key("e"), "0", "0"]).await;
            assert_eq!(
                lock.run(RELEASE, &[&next]).await.row(),
                ["lost", "TAKEN_OVER"]
            );
        }
    }
    for suffix in ["e", "m", "l"] {
        assert_eq!(lock.query::<usize>(&["ZCARD", &key(suffix)]).await, 3);
    }
    lock.assert_keys_expire().await;
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_forced_release_in_steps() {
    let mut lock = LockScripts::start().await;
    let holders = lock
        .acquire_many(&request("a").shared(0), 10_000, "acquired")
        .await;
    let (mut cursor, mut newest, mut released) = ("0".to_owned(), "0".to_owned(), 0);
    loop {
        // HSCAN reads 500 buckets, and a bucket may hold several holders.
        let step = call(FORCE, &["0", &cursor, &newest]);
        let step = lock.within(4 * 1500 + STEP, step).await;
        released += number(&step, 2);
        (cursor, newest) = (step.fields[0].clone(), step.fields[1].clone());
        if cursor == "0" {
            break;
        }
        let newcomer = request(&format!("new-{cursor}")).shared(0);
        assert_eq!(lock.acquire(&newcomer).await.kind, "acquired");
    }
    assert_eq!(released, 10_000);
    assert!(
        !list(&lock.run(GET, &["10"]).await, 3).is_empty(),
        "newcomers remain"
    );

    let mut retained = 0;
    for holder in holders {
        let renewal = lock.run(RENEW, &[&holder.token, "", "", "0"]).await;
        retained += usize::from(renewal.row() == ["lost", "FORCED"]);
    }
    assert!((100..=126).contains(&retained), "{retained}");
    lock.assert_keys_expire().await;
}
