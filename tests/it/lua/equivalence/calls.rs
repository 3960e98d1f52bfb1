//! Generates random script calls that often meet an interesting state.

use crate::support::scripts::Common;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;

const SECOND: i64 = 1_000_000;

#[derive(Debug)]
pub struct Call {
    pub script: &'static str,
    pub keys: Vec<String>,
    pub common: Common,
    pub arguments: Vec<String>,
}

impl Call {
    /// `arguments` are separated by commas.
    pub fn new(script: &'static str, keys: Vec<String>, common: Common, arguments: &str) -> Self {
        Self {
            script,
            keys,
            common,
            arguments: arguments.split(',').map(str::to_owned).collect(),
        }
    }
}

pub fn keys(family: &str, number: usize) -> Vec<String> {
    let suffixes = match family {
        "lock" => &[":h", ":e", ":m", ":s", ":l", ":q", ":w", ":d"][..],
        "quorum" => &[":g"],
        _ => &["", ":r"],
    };
    let key = |suffix| format!("cl:{{{number}}}{suffix}");
    suffixes.iter().map(key).collect()
}

/// Each script, its relative frequency, and the choices for each argument after the token. The
/// first choice is the most likely.
type Table = &'static [(&'static str, u32, &'static str)];

#[rustfmt::skip]
const CLAIM_CALLS: Table = &[
    ("claim", 10, "n|m,print|other,op,holder,50|500|3000,4000|1|100|900000,0|1|1|2,9000,origin,|here|there"),
    ("complete", 6, "digest|other,1|0,body|LARGE,200,4,|100|900000,|50|900000,0|1,9000000000000000,NOW,1,4000,print"),
    ("renew_claim", 2, "|2000,0|1,checkpoint,0|1|2,9000,|here.1,NOW"),
    ("abandon", 1, "NONE|UNKNOWN,0|1,reason,9000"),
    ("undo_claim", 1, "n|m"),
    ("end_claim", 1, "here.1,9000"),
];

/// Here the choices include the token. Numbers differ between fields, so that a swap shows.
#[rustfmt::skip]
const CACHE_CALLS: Table = &[
    ("mirror_claim", 6, "|here,|here.1,NOW,#NOW|#5,#NOW|#7,#3,#1|#2|#2|#2|#0|#3|#4,a|b,#11,#12,#13,#1|#2,#14,#15,\
        #900000|#-16,#17,#18,|19,#700000000|#-20,#21,print,op,holder,#0|#1,checkpoint,#22,0|1,reason,origin,digest,\
        1|0|0|2,body|LARGE,#700000001|#50000,#201,#4,#NOW,#9|#8|#0"),
    // A completion, usually after a takeover.
    ("mirror_claim", 2, ",,0,#NOW,#NOW,#3,#2,b|a,#11,#12,#13,#1,#14,#15,#0,#17,#18,19,#700000000,#21,\
        print,op,holder,#1,,#0,0,,origin,digest,1,body,#700000000,#201,#4,#NOW,#9"),
    ("peek_claim", 2, "c|a,1|2,|here,3|4,9,print|other"),
];
/// What may follow the arguments of `mirror_claim`: a spent token, or options.
const CACHE_SUFFIXES: &str = "|,b,TAKEN_OVER,900000,1,|,5000000|,brief";

#[rustfmt::skip]
const LOCK_CALLS: Table = &[
    ("acquire_lock", 24, "n|m,holder,900|50|3000,EXCLUSIVE|SHARED,0|2,0|300,0|200,join|no|last,here|there,0|NOW,0|1"),
    ("release_lock", 12, ""),
    ("renew_lock", 4, "|2000,here.1||there.2,NOW|5"),
    ("undo_lock", 1, "n|m"),
    ("end_lock", 1, "here.1"),
    ("detach_lock", 1, "here.1,NOW"),
    ("keep_waiting", 1, "n|m,NOW,EXCLUSIVE|SHARED,0"),
];

/// Lock pairs without waiting, which spend a token each.
#[rustfmt::skip]
const SPENDING_CALLS: Table = &[
    ("acquire_lock", 1, "n,holder,200,EXCLUSIVE|SHARED,0,0,0,no,here,0,0"),
    ("release_lock", 1, ""),
];

#[rustfmt::skip]
const QUORUM_CALLS: Table = &[
    ("quorum_reserve", 12, "n|m,#1|#2,no|join|last,#NOW,#0|#1"),
    ("quorum_commit", 12, "n|m|,#1|#2,#0|#1,#NOW|#5,holder|,#900000,#900000|#50000|#3000000,#0|#7,#0|#300000,#0|#200000,#0|#NOW"),
    ("quorum_release", 12, "RELEASED|FORCED"),
    ("quorum_lease", 3, "renew|read|detach|end|confirm,#0|#3000000,#5"),
    ("quorum_undo", 1, "n|m,#1|#0"),
    ("quorum_wait", 1, "t1|t9,n,#NOW"),
];

/// The digest of the quorum settings "same".
pub const DIGEST: &str = "ff3390557335ba88";

/// The arguments of a quorum script before the token.
const QUORUM_PREFIX: [&str; 5] = ["run", DIGEST, "here|there", "|here.1", "NOW"];

pub struct Generator {
    family: &'static str,
    random: SmallRng,
    now: i64,
    memory: Duration,
    /// Single calls on one long-lived resource, so that spent tokens pile up and are trimmed. In a
    /// batch they would expire together, and then a trim may keep either.
    fills_spent_tokens: bool,
    steps_per_eviction: u32,
    /// The resource that most calls use.
    resource: usize,
    tokens: usize,
    holder: String,
    queue: Vec<String>,
}

impl Generator {
    pub fn new(family: &'static str, seed: u64, now: i64) -> Self {
        Self {
            family,
            random: SmallRng::seed_from_u64(seed),
            now,
            memory: Duration::from_secs(if seed.is_multiple_of(2) { 2 } else { 600 }),
            fills_spent_tokens: family == "lock" && seed % 4 == 3,
            steps_per_eviction: if seed % 4 == 1 { 3 } else { 20 },
            resource: 0,
            tokens: 0,
            holder: "t0".to_owned(),
            queue: Vec::new(),
        }
    }

    /// Moves the clock, sometimes backward. Returns the time, and a key to evict or "".
    pub fn advance(&mut self) -> (i64, String) {
        self.now += match self.random.random_range(0..100) {
            0 => -self.random.random_range(0..4 * SECOND),
            1..4 => self.random.random_range(0..4 * SECOND),
            _ => self.random.random_range(1..SECOND / 20),
        };
        let steps_per_resource = match self.family {
            "claim" | "cache" => 8,
            _ => 60,
        };
        if !self.fills_spent_tokens && self.random.random_ratio(1, steps_per_resource) {
            self.resource = self.random.random_range(0..12);
            self.queue.clear();
        }
        let mut keys = keys(self.family, self.resource);
        let key = keys.swap_remove(self.random.random_range(0..keys.len()));
        // A quorum member must not evict.
        let evicts = !self.fills_spent_tokens
            && self.family != "quorum"
            && self.random.random_ratio(1, self.steps_per_eviction);
        (self.now, if evicts { key } else { String::new() })
    }

    /// Returns calls of one script.
    pub fn batch(&mut self) -> Vec<Call> {
        let table = match self.family {
            "lock" if self.fills_spent_tokens => SPENDING_CALLS,
            "lock" => LOCK_CALLS,
            "quorum" => QUORUM_CALLS,
            "cache" => CACHE_CALLS,
            _ => CLAIM_CALLS,
        };
        let weighted: Vec<_> = (table.iter())
            .flat_map(|row| (0..row.1).map(move |_| row))
            .collect();
        let (script, _, choices) = weighted[self.random.random_range(0..weighted.len())];
        let is_single = self.fills_spent_tokens || self.random.random_ratio(3, 4);
        let size = if is_single { 1 } else { 3 };
        (0..size).map(|_| self.call(script, choices)).collect()
    }

    /// Tracks the holder and the queue, roughly.
    pub fn observe(&mut self, call: &Call, outcome: &str) {
        let is_quorum = self.family == "quorum";
        let token = &call.arguments[if is_quorum { QUORUM_PREFIX.len() } else { 0 }];
        if outcome != "queued" {
            self.queue.retain(|waiter| waiter != token);
        } else if !self.queue.contains(token) {
            self.queue.push(token.clone());
        }
        if matches!(outcome, "acquired" | "claimed" | "accepted") {
            self.holder.clone_from(token);
        }
    }

    fn call(&mut self, script: &'static str, choices: &str) -> Call {
        let mut arguments = match script {
            "keep_waiting" => vec![self.choose("here|there"), self.choose("0|1")],
            _ if self.family == "quorum" => QUORUM_PREFIX.map(|c| self.choose(c)).to_vec(),
            _ => Vec::new(),
        };
        if self.family != "cache" {
            arguments.push(self.token(script));
        }
        for choices in choices.split_terminator(',') {
            arguments.push(self.choose(choices));
        }
        if script == "mirror_claim" {
            *arguments.last_mut().unwrap() += &self.choose(CACHE_SUFFIXES);
        }
        if matches!(script, "quorum_commit" | "quorum_lease") {
            // When the request began. `lua::quorum` replays older requests.
            arguments.push(format!("#{}", self.now - 1));
        }
        let is_late = self.random.random_ratio(1, 50);
        let is_ahead = self.random.random_ratio(1, 10);
        // A reservation lasts until its call's deadline.
        let timeout = if script == "quorum_reserve" {
            SECOND / 10
        } else {
            0
        };
        let common = Common {
            not_after: self.now + if is_late { -1 } else { timeout },
            highest_seen: if is_ahead { self.now + SECOND } else { 0 },
            memory: self.memory,
        };
        let is_other = !self.fills_spent_tokens && self.random.random_ratio(1, 8);
        let keys = keys(self.family, self.resource + usize::from(is_other));
        Call::new(script, keys, common, &arguments.join(","))
    }

    fn token(&mut self, script: &str) -> String {
        let grants = matches!(script, "claim" | "acquire_lock" | "quorum_reserve");
        match (self.random.random_range(0..10), self.queue.first()) {
            (0..2, _) => {
                let age = self.random.random_range(0..5);
                format!("t{}", self.tokens.saturating_sub(age))
            }
            (2..7, Some(first)) if grants || script == "keep_waiting" => first.clone(),
            (2..9, _) if !grants => self.holder.clone(),
            _ => {
                self.tokens += 1;
                format!("t{}", self.tokens)
            }
        }
    }

    fn choose(&mut self, choices: &str) -> String {
        let choices: Vec<_> = choices.split('|').collect();
        let any = self.random.random_range(0..choices.len());
        let is_usual = self.random.random_ratio(3, 4);
        match choices[if is_usual { 0 } else { any }] {
            "NOW" => self.now.to_string(),
            "#NOW" => format!("#{}", self.now),
            "LARGE" => "x".repeat(4097),
            choice => choice.to_owned(),
        }
    }
}
