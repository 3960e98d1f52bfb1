//! Replays random walks of `tests/spin/quorum.pml` on three members, and compares every vote.

use crate::support::builders::{ms, secs};
use crate::support::scripts::{Common, assemble, pack};
use crate::support::{Backend, Stores};
use futures_util::future::join_all;
use redis::aio::MultiplexedConnection;
use redis::{Script, Value, from_redis_value_ref};
use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

const PARAMETERS: &str = "ACQUIRES_B=1 IN_TURN=0 LEASE_A=2 LEASE_B=1 TIMEOUT=5 RESTARTS=2 STRAYS=1 \
    RELEASE=1 UNDO=1 AHEAD=2 WITHOUT=NOTHING";
const ACQUISITIONS: &str = "ACQUIRES_A=3 RENEWALS=2 TRANSFERS_C=0 TRANSFERS_D=0 ROLL_BACK=0";
const TRANSFERS: &str = "ACQUIRES_A=1 RENEWALS=1 TRANSFERS_C=2 TRANSFERS_D=1 ROLL_BACK=1";
/// In microseconds.
const TICK: i64 = 10_000_000;
const MAX_LEASE: i64 = 3 * TICK;
/// The model's fence 0. It is ahead of the clocks, so proposals depend only on the marks.
const BASE_FENCE: i64 = 1 << 52;
const RECORD: &str = "cl:l:{default/r}:g";

/// The conditions under which a commit is refused, each with the value that disables it.
const REFUSALS: [(&str, &str); 13] = [
    ("reason and not may_revive", "false"),
    ("grant[IS_SEALED] == 0", "true"),
    ("fence < grant[FENCE]", "false"),
    ("fence == grant[FENCE] and not is_repeat", "false"),
    ("or is_undone", ""),
    ("is_reserved or", ""),
    ("or now < blocks_until()", ""),
    ("or is_rival", ""),
    ("or is_overtaken", ""),
    ("began < quarantine_end and quarantine_end <= now", "false"),
    ("ARGV[12] ~= 2", "false"),
    ("or predates_loss", ""),
    // In the fast path.
    ("voting == 0 or began < quarantine_end", "false"),
];

const TRANSFER_REFUSALS: [(&str, &str); 6] = [
    (
        "if not is_holder() then return vote(spent()",
        "if not grant then return vote(spent()",
    ),
    ("reservation and not is_own(reservation)", "false"),
    ("attempt_undone or", ""),
    ("or is_overtaken", ""),
    ("or is_rival", ""),
    // Not a refusal, but it makes the rollback refuse.
    ("grant[NONCE] = RETRIED", ""),
];

/// Each walk is its number, followed by one step per line.
fn walks(requests: &str, count: usize) -> Vec<String> {
    let max_lease = MAX_LEASE / TICK;
    let parameters = format!("{PARAMETERS} {requests} WALKS={count} MAX_LEASE={max_lease}");
    let directory = tempfile::tempdir().unwrap();
    let output = Command::new("spin")
        .current_dir(&directory)
        .args(
            parameters
                .split(' ')
                .map(|parameter| format!("-D{parameter}")),
        )
        // The seed, no indentation, and no final state.
        .args(["-n1", "-T", "-B"])
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/spin/quorum.pml"
        ))
        .output();
    let output = String::from_utf8(output.expect("spin is on PATH").stdout).unwrap();
    let walks = Vec::from_iter(output.split("walk ").skip(1).map(str::to_owned));
    assert_eq!(walks.len(), count, "{}", walks.last().unwrap_or(&output));
    walks
}

struct Replay {
    stores: Stores,
    members: Vec<MultiplexedConnection>,
    scripts: BTreeMap<&'static str, Script>,
    now: i64,
    /// By request.
    began: BTreeMap<i64, i64>,
}

impl Replay {
    async fn start() -> Self {
        let stores = Stores::start(Backend::Quorum).await;
        let names = "reserve commit undo transfer undo_transfer lease release member".split(' ');
        let scripts = names.map(|name| {
            let family = if name == "member" { name } else { "quorum" };
            (
                name,
                Script::new(&assemble(family, &format!("quorum_{name}"))),
            )
        });
        Self {
            members: join_all(stores.members.iter().map(|member| member.connect())).await,
            stores,
            scripts: scripts.collect(),
            now: 0,
            began: BTreeMap::new(),
        }
    }

    /// Describes the first step on which a member disagrees with the model.
    async fn disagreement(&mut self, walks: &[String]) -> Option<String> {
        for walk in walks {
            self.stores.freeze();
            self.now = self.stores.now().await;
            for member in 0..3 {
                self.step(&format!("restart {member}")).await;
                self.step(&format!("admit {member} 0")).await;
            }
            self.advance(secs(3600));
            for (index, line) in walk.lines().enumerate().skip(1) {
                let (step, expected) = line.split_once(" = ").unwrap_or((line, ""));
                let actual = self.step(step).await;
                // The scripts compare these times, so their order within a tick must show.
                let is_dated = step.starts_with("begin") || step.starts_with("undo_transfer");
                if is_dated || actual.starts_with("holding") {
                    self.advance(ms(1));
                }
                if actual != expected {
                    let steps = Vec::from_iter(walk.lines().take(index + 1)).join("\n");
                    return Some(format!("walk {steps}\nbut the member returned {actual}"));
                }
            }
        }
        None
    }

    fn advance(&mut self, time: Duration) {
        self.stores.advance(time);
        self.now += i64::try_from(time.as_micros()).unwrap();
    }

    /// Returns the step's result as the model prints it.
    async fn step(&mut self, step: &str) -> String {
        let mut words = step.split(' ');
        let action = words.next().unwrap();
        let numbers = Vec::from_iter(words.map(|word| word.parse::<i64>().expect(step)));
        match (action, &numbers[..]) {
            ("tick", []) => self.advance(Duration::from_micros(TICK.unsigned_abs())),
            ("begin", &[request]) => _ = self.began.insert(request, self.now),
            ("deliver", _) => {}
            // The model expires a record as early as it can, so the real one must still exist.
            ("expire", &[member]) => return self.query(member, "DEL", &[RECORD]).await,
            ("restart", &[member]) => {
                self.query(member, "FLUSHALL", &[]).await;
                return self.marker(member, "check,#0,#0").await;
            }
            ("admit", &[member, mark]) => {
                let end = self
                    .query(member, "HGET", &["cl:q", "quarantine_end"])
                    .await;
                let action = format!("admit,#{end},#{}", BASE_FENCE + mark);
                return self.marker(member, &action).await;
            }
            (_, &[member, request, token, ref rest @ ..]) => {
                return self.vote(action, [member, request, token], rest).await;
            }
            _ => panic!("unknown step {step}"),
        }
        String::new()
    }

    async fn vote(
        &mut self,
        action: &str,
        [member, request, token]: [i64; 3],
        rest: &[i64],
    ) -> String {
        let began = self.began.get(&request).copied().unwrap_or_default();
        let mut common = Common {
            memory: secs(1),
            ..Common::default()
        };
        let (script, arguments) = match (action, rest) {
            ("reserve" | "reserve_transfer", &[ahead]) => {
                (common.not_after, common.highest_seen) = (began + MAX_LEASE, BASE_FENCE + ahead);
                match action {
                    "reserve" => (action, format!("{request},#1,no,#1,#0,holder")),
                    _ => ("transfer", format!("0,{request},#1,reserve,#0")),
                }
            }
            ("commit_transfer", &[fence, seen]) => {
                let [fence, seen] = [fence, seen].map(|fence| BASE_FENCE + fence);
                let grant = format!("#0,#{fence},#{seen},holder,#0,#{began}");
                ("transfer", format!("0,{request},#1,commit,{grant}"))
            }
            ("undo_transfer", [0]) => (action, format!("0,{request},#1,#1")),
            ("undo_transfer", [1]) => (action, "0,,#0,#1".to_owned()),
            ("commit", &[nonce, kind, fence, seen, lease, left, held_for, earlier]) => {
                let attempt = match nonce {
                    0 => ",#0".to_owned(),
                    _ => format!("{request},#1"),
                };
                let [fence, seen] = [fence, seen].map(|fence| BASE_FENCE + fence);
                let [lease, left, held_for] = [lease, left, held_for].map(|ticks| ticks * TICK);
                let grant = format!("#{fence},holder,#{lease},#{left},#{held_for},#0,#0");
                let began = began - earlier * TICK;
                (
                    action,
                    format!("{attempt},#{kind},{grant},#{seen},#{began}"),
                )
            }
            ("renew", &[lease]) => ("lease", format!("renew,#{}", lease * TICK)),
            ("confirm", &[fence, lease]) => {
                let (lease, fence) = (lease * TICK, BASE_FENCE + fence);
                ("lease", format!("confirm,#{lease},#{fence},#{began}"))
            }
            ("undo", []) => (action, format!("{request},#1")),
            ("release", []) => (action, "RELEASED".to_owned()),
            _ => panic!("unknown call {action} {rest:?}"),
        };
        let settings = Script::new("settings");
        let digest = &settings.get_hash()[..16];
        let arguments = format!("run,{digest},instance,,0,{token},{arguments}");
        let (kind, packed) = self.run(member, script, common, &arguments).await;
        let packed: Vec<u8> = from_redis_value_ref(&packed).unwrap();
        format!("{kind} {}", describe(script, &packed, self.now))
    }

    async fn marker(&mut self, member: i64, action: &str) -> String {
        let arguments = format!("run,settings,#{MAX_LEASE},#{MAX_LEASE},{action},#0");
        self.run(member, "member", Common::default(), &arguments)
            .await
            .0
    }

    async fn run(
        &mut self,
        member: i64,
        script: &str,
        common: Common,
        arguments: &str,
    ) -> (String, Value) {
        let arguments = Vec::from_iter(arguments.split(',').map(str::to_owned));
        let mut call = self.scripts[script].key(RECORD);
        call.arg(pack(common, &arguments));
        let reply = call.invoke_async(&mut self.members[member as usize]).await;
        let [reply]: [Vec<Value>; 1] = reply.unwrap();
        (from_redis_value_ref(&reply[1]).unwrap(), reply[2].clone())
    }

    async fn query(&mut self, member: i64, name: &str, arguments: &[&str]) -> String {
        let (mut command, member) = (redis::cmd(name), &mut self.members[member as usize]);
        command.arg(arguments).query_async(member).await.unwrap()
    }
}

/// Unpacks a vote (`lua/shared/quorum_record.lua`) into the numbers of the model's `print_vote`.
fn describe(script: &str, packed: &[u8], now: i64) -> String {
    let number = |at: usize| f64::from_le_bytes(packed[at..at + 8].try_into().unwrap()) as i64;
    let ticks = |micros: i64| (micros.max(0) + TICK / 2) / TICK;
    let value = match script {
        "reserve" | "transfer" => (number(8) - BASE_FENCE).max(0),
        "lease" => ticks(number(8)),
        _ => 0,
    };
    // In a grant, the holder's name follows the fence and the state, and precedes the lease.
    let position = |text: &str| {
        packed
            .windows(text.len())
            .position(|w| w == text.as_bytes())
    };
    let state = ["HELD", "RELEASED", "UNDONE"]
        .into_iter()
        .find_map(position);
    let [fence, lease, first_lease] =
        state
            .zip(position("holder"))
            .map_or([0; 3], |(state, holder)| {
                let (blocks_until, lease, acquired_at) =
                    (number(24), number(holder + 6), number(holder + 14));
                [
                    number(state - 8) - BASE_FENCE,
                    ticks(blocks_until - now),
                    ticks(acquired_at + lease - now),
                ]
            });
    format!("{} {value} {fence} {lease} {first_lease}", number(0))
}

#[tokio::test]
#[ignore = "make test-model"]
async fn scripts_agree_with_model() {
    check(&walks(ACQUISITIONS, 1000), "commit", &REFUSALS).await;
}

#[tokio::test]
#[ignore = "make test-model"]
async fn transfers_agree_with_model() {
    check(&walks(TRANSFERS, 500), "transfer", &TRANSFER_REFUSALS).await;
}

/// Replays the walks, and then again without each of the script's refusals, which must show.
async fn check(walks: &[String], script: &'static str, refusals: &[(&str, &str)]) {
    let mut replay = Replay::start().await;
    if let Some(disagreement) = replay.disagreement(walks).await {
        panic!("{disagreement}");
    }
    let source = assemble("quorum", &format!("quorum_{script}"));
    for (refusal, disabled) in refusals {
        assert_eq!(source.matches(refusal).count(), 1, "{refusal}");
        let mutant = Script::new(&source.replace(refusal, disabled));
        replay.scripts.insert(script, mutant);
        let found = replay.disagreement(walks).await;
        let found = found.unwrap_or_else(|| panic!("no walk needs `{refusal}`"));
        eprintln!("{} needs `{refusal}`", found.lines().next().unwrap());
    }
}
