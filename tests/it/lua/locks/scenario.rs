//! Runs scenarios with one step per line: `command => reply | notification | …`.
//!
//! The reply is compared with the start of the actual one, and `(no write)` after it asserts that
//! nothing changed. A scenario that expects any notification must list them all. Times are in
//! milliseconds from now, except in notifications. Every key must have an expiry after each step.
//!
//! | Command | Script or action |
//! |---|---|
//! | `try`, `join`, `last` CALL… | `acquire_lock` with this queue policy; options are in [`Scenario::request`] |
//! | `heartbeat` INSTANCE CALL… | `keep_waiting` |
//! | `undo` CALL, `release` TOKEN, `force` \[TOKEN], `get` | the script of that name |
//! | `renew`, `detach` TOKEN \[STREAM TIME] | the same |
//! | `end`, `check` TOKEN STREAM | `end_lock`, `look_at_lock` |
//! | `transfer`, `return` TOKEN CALL | `transfer_lock` from the token, and `undo_transfer`; `cancel` is the client's rollback |
//! | `late` COMMAND | runs it after its deadline |
//! | `sleep` MS, `clock` SECOND, `outage` on/off, `retention` MS | sets the conditions |
//! | `flush`, `evict` SUFFIX, `eval` LUA | changes the lock's keys |
//! | `queue` | lists the queue; `none` if all its keys are gone |
//!
//! The calls `a`, `a'` and `a''` have the same token and different nonces. A call keeps its options
//! and ticket from step to step.

use super::*;
use crate::support::scripts::Common;
use std::collections::BTreeMap;
use std::time::Duration;

pub struct Scenario {
    lock: LockScripts,
    calls: BTreeMap<String, Request>,
    fences: BTreeMap<String, i64>,
    highest_seen: i64,
    is_late: bool,
}

/// Runs a scenario on a new Redis.
pub async fn run(steps: &str) -> Scenario {
    let mut scenario = Scenario {
        lock: LockScripts::start().await,
        calls: BTreeMap::new(),
        fences: BTreeMap::new(),
        highest_seen: 0,
        is_late: false,
    };
    scenario.then(steps).await;
    scenario
}

impl Scenario {
    /// Runs another scenario on the same Redis, emptied.
    pub async fn restart(&mut self, steps: &str) {
        self.calls.clear();
        self.then("flush\n outage off").await;
        self.then(steps).await;
    }

    pub async fn then(&mut self, steps: &str) {
        let mut failures = Vec::new();
        for line in steps.lines().map(str::trim) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let (command, expected) = line.split_once("=>").unwrap_or((line, ""));
            let mut expected = expected.split('|').map(str::trim);
            let reply = expected.next().unwrap();
            let is_read_only = reply.ends_with("(no write)") || reply == "late";
            let prefix = Vec::from_iter(reply.trim_end_matches("(no write)").split_whitespace());
            let before = self.dump_if(is_read_only).await;
            let words = Vec::from_iter(command.split_whitespace());
            for actual in self.step(&words).await {
                if prefix.is_empty() || !Vec::from_iter(actual.split(' ')).starts_with(&prefix) {
                    failures.push(format!("{line}\n    returned {actual}"));
                }
            }
            if self.dump_if(is_read_only).await != before {
                failures.push(format!("{line}\n    changed the lock"));
            }
            let notifications = self.lock.notifications().await;
            if steps.contains('|') && notifications != Vec::from_iter(expected) {
                failures.push(format!("{line}\n    notified {notifications:?}"));
            }
            self.lock.assert_keys_expire().await;
        }
        assert!(failures.is_empty(), "{}\nin:{steps}", failures.join("\n"));
    }

    /// Asserts that the script has returned every reply that its header documents.
    pub fn assert_covers_header(&self, script: &str) {
        self.lock.scripts.assert_header_was_seen(script);
    }

    async fn dump_if(&self, is_needed: bool) -> Option<crate::support::redis::Dump> {
        match is_needed {
            true => Some(self.lock.scripts.redis.redis.dump().await),
            false => None,
        }
    }

    /// Returns one reply per script call.
    async fn step(&mut self, words: &[&str]) -> Vec<String> {
        self.is_late = words[0] == "late";
        let words = &words[usize::from(self.is_late)..];
        let now = self.lock.scripts.redis.now().await;
        let time = |word: &str| match word.strip_prefix("now") {
            Some(offset) => (now + offset.parse().unwrap_or(0)).to_string(),
            None => word.to_owned(),
        };
        let (script, arguments) = match *words {
            [verb @ ("try" | "join" | "last"), ..] => return self.acquire(verb, &words[1..]).await,
            ["heartbeat", instance, ref calls @ ..] => {
                let waiters = Vec::from_iter(calls.iter().map(|call| self.calls[*call].clone()));
                let arguments = heartbeat(instance, self.lock.after_outage, &waiters);
                (HEARTBEAT, arguments)
            }
            ["undo", call] => (UNDO, strings(&[call.trim_end_matches('\''), call])),
            ["transfer", from, call] => {
                let token = call.trim_end_matches('\'');
                let arguments = strings(&[from, token, call, token, "", "", "0"]);
                ("transfer_lock", arguments)
            }
            [verb @ ("return" | "cancel"), from, call] => {
                let nonce = if verb == "return" { call } else { "" };
                let arguments = strings(&[from, call.trim_end_matches('\''), nonce]);
                ("undo_transfer", arguments)
            }
            ["release", token] => (RELEASE, strings(&[token])),
            ["force"] => (FORCE, strings(&["0", "0", "0"])),
            ["force", token] => (FORCE, strings(&[&self.fences[token].to_string(), "0", "0"])),
            ["get"] => (GET, strings(&["10"])),
            ["renew", token] => (RENEW, strings(&[token, "", "", "0"])),
            ["renew", token, lease] => (RENEW, strings(&[token, lease, "", "0"])),
            ["renew", token, stream, at] => (RENEW, strings(&[token, "", stream, &time(at)])),
            ["detach", token, stream, at] => ("detach_lock", strings(&[token, stream, &time(at)])),
            ["end", token, stream] => ("end_lock", strings(&[token, stream])),
            ["check", token, stream] => ("look_at_lock", strings(&[token, stream])),
            ["queue"] => return vec![self.queue().await],
            _ => {
                self.act(words).await;
                return Vec::new();
            }
        };
        vec![render(script, &self.call(script, &arguments).await)]
    }

    async fn act(&mut self, words: &[&str]) {
        let scripts = &mut self.lock.scripts;
        match *words {
            ["sleep", time] => self.lock.advance(time.parse().unwrap()),
            ["clock", second] => scripts.redis.freeze_at(second.parse().unwrap()),
            ["outage", state] => self.lock.after_outage = state == "on",
            ["retention", time] => scripts.memory = Duration::from_millis(time.parse().unwrap()),
            ["flush"] => self.lock.query(&["FLUSHALL"]).await,
            ["evict", suffix] => self.lock.query(&["DEL", &key(suffix)]).await,
            ["eval", ref lua @ ..] => {
                let command = ["EVAL", &lua.join(" "), "1", &key("h")];
                self.lock.query(&command).await
            }
            _ => panic!("unknown command {words:?}"),
        }
    }

    async fn queue(&self) -> String {
        let [queue, waiters, deadlines] = ["q", "w", "d"].map(key);
        let tokens: Vec<String> = self.lock.query(&["ZRANGE", &queue, "0", "-1"]).await;
        match self
            .lock
            .query(&["EXISTS", &queue, &waiters, &deadlines])
            .await
        {
            0 => "none".to_owned(),
            _ => format!("[{}]", tokens.join(",")),
        }
    }

    async fn call(&mut self, script: &str, arguments: &[String]) -> Reply {
        let scripts = &mut self.lock.scripts;
        let common = Common {
            not_after: if self.is_late { 1 } else { 1 << 53 },
            highest_seen: std::mem::take(&mut self.highest_seen),
            memory: scripts.memory,
        };
        scripts.run_with(common, script, "r", arguments).await
    }

    fn request(&mut self, call: &str, options: &[&str]) -> Request {
        let token = call.trim_end_matches('\'');
        let mut r = self.calls.get(call).cloned().unwrap_or(request(token));
        r.nonce = call.to_owned();
        for option in options {
            let (name, value) = option.split_once('=').unwrap();
            let number = || value.parse().unwrap();
            match name {
                "at" => r.instance = value.to_owned(),
                "share" => r = r.shared(number()),
                "lease" => r.lease = number(),
                "hold" => r.hold_at_least = number(),
                "delay" => r.lock_delay = number(),
                "ticket" => r.ticket = number(),
                "seen" => self.highest_seen = number(),
                _ => panic!("unknown option {option}"),
            }
        }
        r
    }

    async fn acquire(&mut self, verb: &str, words: &[&str]) -> Vec<String> {
        let policy = ["join", "last"].into_iter().find(|policy| *policy == verb);
        let (options, calls): (Vec<&str>, Vec<&str>) = words.iter().partition(|w| w.contains('='));
        let mut replies = Vec::new();
        for call in calls {
            let mut request = self.request(call, &options);
            let sent = request.clone().with_policy(policy.unwrap_or("no"));
            let arguments = sent.arguments(self.lock.after_outage);
            let reply = self.call(ACQUIRE, &arguments).await;
            match reply.kind.as_str() {
                "queued" => request.ticket = number(&reply, 4),
                "acquired" => _ = self.fences.insert(sent.token, number(&reply, 1)),
                _ => {}
            }
            self.calls.insert(call.to_owned(), request);
            replies.push(render(ACQUIRE, &reply));
        }
        replies
    }
}

/// A reply as words, with the most commonly checked first.
fn render(script: &str, reply: &Reply) -> String {
    let field = |index: usize| reply.fields[index].replace(' ', "");
    let time = |index| (number(reply, index) - reply.now) / 1000;
    let holders = |index| {
        let mut names = Vec::from_iter(list(reply, index).into_iter().step_by(5));
        names.sort_unstable();
        format!("[{}]", names.join(","))
    };
    match (script, reply.kind.as_str()) {
        (_, "acquired") => {
            let kind = ["new", "again"][usize::from(field(0) == "1")];
            let fence = match number(reply, 1) - reply.now {
                0 => "now".to_owned(),
                _ => field(1),
            };
            format!("acquired {kind} for {} fence {fence}", time(2))
        }
        (_, "held") => format!("held {} for {} by {}", field(0), time(1), holders(2)),
        (_, "queued") => {
            let place = ["behind", "first"][usize::from(field(5) == "1")];
            let (length, by) = (field(0), holders(2));
            format!("queued {place} of {length} for {} by {by}", time(1))
        }
        (_, "waiting") => {
            let first = match field(0).as_str() {
                "" => "elsewhere".to_owned(),
                token => format!("{token} in {}", number(reply, 1) / 1000),
            };
            format!("first {first} superseded {} spent {}", field(2), field(3))
        }
        (_, "lock") => format!("lock {} by {}", field(1), holders(3)),
        (FORCE, "released") => {
            let mut held = list(reply, 4);
            held.sort_unstable();
            format!(
                "forced {} of {} held {}",
                field(2),
                holders(3),
                held.join(",")
            )
        }
        (_, "renewed") | ("look_at_lock", "kept") => format!("{} for {}", reply.kind, time(0)),
        _ => reply.row().join(" "),
    }
}
