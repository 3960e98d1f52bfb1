//! The invariants of a queue hold after each step of a random sequence of calls, crashes and pauses.

use super::*;
use crate::support::scripts::assemble_from;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

const INSTANCES: [&str; 3] = ["here", "there", "elsewhere"];

/// Returns the violated invariants, the live holders, the queue, and the wait of its first.
const INSPECT: &str = "
    local violations, live, has_exclusive = {}, {}, false
    local function check(holds, what) if not holds then violations[#violations + 1] = what end end
    for _, t in ipairs(redis.call('HKEYS', HOLDERS)) do
      local h = holder_of(t)
      if is_live(h) then live[#live + 1], has_exclusive = t, has_exclusive or h[MODE] == EXCLUSIVE end
    end
    check(#live == 1 or not has_exclusive, 'an exclusive holder is not alone')
    local order = redis.call('ZRANGE', QUEUE, 0, -1)
    for _, t in ipairs(order) do
      check(not spent(t, holder_of(t)) and not is_live(holder_of(t)), t .. ' waits in vain')
      check(waiter_of(t) and redis.call('ZSCORE', DEADLINES, t), t .. ' is incomplete')
    end
    local deadlines = redis.call('ZCOUNT', DEADLINES, '-inf', '+inf') - (redis.call('ZSCORE', DEADLINES, GRACE_MARK) and 1 or 0)
    check(redis.call('HLEN', WAITERS) == #order and deadlines == #order, 'a waiter is not in the queue')
    for _, key in ipairs(KEYS) do check(redis.call('PTTL', key) ~= -1, key .. ' has no expiry') end
    local first, wait = order[1] and waiter_of(order[1]), 0
    if first and not is_free_for(first[WANTED_MODE], first[WANTED_LIMIT]) then wait = changes_at(first[WANTED_MODE]) - now end
    return {now, 'state', violations, live, order, wait}";

#[tokio::test]
async fn random_walks() {
    walks(2).await;
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_random_walks() {
    walks(20).await;
}

async fn walks(count: usize) {
    for _ in 0..count {
        let seed = rand::random();
        eprintln!("seed {seed}");
        let mut walk = Walk {
            lock: LockScripts::start().await,
            inspect: assemble_from("lock", INSPECT, ""),
            random: SmallRng::seed_from_u64(seed),
            calls: 0,
            waiters: BTreeMap::new(),
            try_at: BTreeMap::new(),
            fence: 0,
            live: Vec::new(),
            order: Vec::new(),
        };
        for _ in 0..250 {
            walk.step().await;
        }
    }
}

struct Walk {
    lock: LockScripts,
    inspect: String,
    random: SmallRng,
    calls: u32,
    /// The waiters that each instance knows, by instance and token.
    waiters: BTreeMap<(String, String), Request>,
    /// When each token was last asked to try, on the Redis clock.
    try_at: BTreeMap<String, i64>,
    fence: i64,
    /// The holders and the queue after the previous step.
    live: Vec<String>,
    order: Vec<String>,
}

impl Walk {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.random).unwrap()
    }

    fn new_request(&mut self, token: &str) -> Request {
        self.calls += 1;
        let request = Request {
            nonce: format!("call-{}", self.calls),
            lease: self.pick(&[300, 2000, 5000, 60_000]),
            hold_at_least: self.pick(&[0, 0, 0, 1500]),
            lock_delay: self.pick(&[0, 0, 0, 700]),
            policy: self.pick(&["no", "join", "join", "join"]),
            instance: self.pick(&INSTANCES).to_owned(),
            ..request(token)
        };
        match self.random.random_range(0..6) {
            limit @ 0..3 => request.shared(limit),
            _ => request,
        }
    }

    async fn step(&mut self) {
        let token = format!("t{}", self.random.random_range(0..10) + self.calls / 20);
        let waiters = Vec::from_iter(self.waiters.values().cloned());
        let waiter = waiters.choose(&mut self.random).cloned();
        let holder = self.live.choose(&mut self.random).cloned();
        match (self.random.random_range(0..100), waiter, holder) {
            (30..55, Some(waiter), _) => self.acquire(waiter).await,
            (55..60, Some(waiter), _) => self.acquire(waiter.with_policy("last")).await,
            (60..65, Some(waiter), _) => {
                self.forget(&waiter);
                self.run(UNDO, &[&waiter.token, &waiter.nonce]).await;
            }
            (0..65, ..) => {
                let request = self.new_request(&token);
                self.acquire(request).await;
            }
            (65..72, _, Some(holder)) => self.run(RELEASE, &[&holder]).await,
            (65..75, ..) => self.run(RELEASE, &[&token]).await,
            (75..77, ..) => self.run(FORCE, &["0", "0", "0"]).await,
            (77..80, ..) => self.run(RENEW, &[&token, "", "", "0"]).await,
            (80..82, ..) => {
                let crashed = self.pick(&INSTANCES);
                self.waiters.retain(|(instance, _), _| instance != crashed);
            }
            (82..94, ..) => {
                let time = self.random.random_range(1..=700);
                self.advance(time).await;
                for instance in INSTANCES {
                    self.heartbeat(instance).await;
                }
            }
            (choice, ..) => {
                self.lock.after_outage = choice >= 98;
                self.advance(if choice >= 98 { 8000 } else { 1000 }).await;
            }
        }
    }

    async fn advance(&mut self, millis: u64) {
        eprintln!("sleep {millis}");
        self.lock.advance(millis);
        self.check(None).await;
    }

    fn forget(&mut self, request: &Request) {
        self.waiters.retain(|_, known| known.nonce != request.nonce);
    }

    async fn run(&mut self, script: &str, arguments: &[&str]) {
        let reply = self.lock.run(script, arguments).await;
        eprintln!("{script} {arguments:?}: {reply:?}");
        self.check(None).await;
    }

    async fn acquire(&mut self, mut request: Request) {
        let reply = self.lock.acquire(&request).await;
        eprintln!("{request:?}: {reply:?}");
        let token = request.token.clone();
        let mut granted = None;
        match reply.kind.as_str() {
            "queued" => {
                // A token that was dropped for lack of heartbeats rejoins at the end.
                if request.ticket == 0 && number(&reply, 4) >= reply.now {
                    self.order.retain(|queued| *queued != token);
                }
                if number(&reply, 5) == 1 {
                    self.try_at.insert(token.clone(), number(&reply, 1));
                }
                request.ticket = number(&reply, 4);
                self.waiters
                    .insert((request.instance.clone(), token), request);
            }
            "acquired" if !self.live.contains(&token) => {
                let previous = std::mem::replace(&mut self.fence, number(&reply, 1));
                assert!(self.fence > previous);
                self.forget(&request);
                granted = Some(token);
            }
            "other_mode" => {}
            _ => self.forget(&request),
        }
        self.check(granted).await;
    }

    async fn heartbeat(&mut self, instance: &str) {
        let own = self.waiters.values().filter(|w| w.instance == instance);
        let waiters = Vec::from_iter(own.cloned());
        if waiters.is_empty() {
            return;
        }
        let reply = self.lock.heartbeat(instance, &waiters).await;
        eprintln!("heartbeat {waiters:?}: {reply:?}");
        for (position, waiter) in (1..).zip(&waiters) {
            let is_superseded = list(&reply, 2).contains(&&*format!("{position}"));
            if is_superseded || list(&reply, 3).contains(&&*waiter.token) {
                self.forget(waiter);
            }
        }
        self.try_at
            .insert(reply.fields[0].clone(), reply.now + number(&reply, 1));
        self.check(None).await;
    }

    async fn check(&mut self, granted: Option<String>) {
        let (now, state) = self.lock.scripts.inspect("r", &self.inspect).await;
        for notification in self.lock.notifications().await {
            eprintln!("{notification}");
            if let [_, "turn", token, wait] = Vec::from_iter(notification.split(' '))[..] {
                self.try_at
                    .insert(token.to_owned(), now + wait.parse::<i64>().unwrap());
            }
        }
        let [violations, live, order, wait] = state.try_into().unwrap();
        assert_eq!(violations, [""; 0]);

        let before = std::mem::replace(&mut self.order, order.clone());
        let stayed = before.iter().filter(|token| order.contains(token));
        let reordered = order.iter().filter(|token| before.contains(token));
        assert!(stayed.eq(reordered), "{before:?} became {order:?}");
        if let Some(token) = granted {
            let mut ahead = before.iter().take_while(|queued| **queued != token);
            assert!(
                !ahead.any(|queued| order.contains(queued)),
                "{token} bypassed the queue"
            );
        }
        if let Some(first) = order.first() {
            let free_at = now + wait[0].parse::<i64>().unwrap();
            assert!(self.try_at[first] <= free_at, "{first} will try too late");
        }
        self.live = live;
    }
}
