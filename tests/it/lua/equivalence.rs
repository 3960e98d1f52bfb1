//! Seeded random calls must produce the same replies, records, expiries and notifications from the
//! batched scripts as from a reference that runs one call at a time.

mod calls;

use crate::support::redis::RedisServer;
use crate::support::scripts::{Common, as_text, assemble, assemble_from, pack, read_lua};
use crate::support::{Backend, Fixture};
use bytes::Bytes;
use calls::{Call, DIGEST, Generator};
use redis::aio::MultiplexedConnection;
use redis::{Script, Value};
use std::collections::{BTreeMap, BTreeSet};

const STEPS: usize = 900;
/// Far in the future, so that only `ADVANCE` expires keys.
const START: i64 = 4_000_000_000_000_000;

/// Sets the scripts' clock to `ARGV[1]`, expires keys by it, and evicts the key `ARGV[2]`.
const ADVANCE: &str = "
    redis.call('HSET', 'clock', 'seconds', ARGV[1]:sub(1, -7), 'micros', ARGV[1]:sub(-6))
    for _, key in ipairs(redis.call('KEYS', 'cl:*')) do
      local expiry = redis.call('PEXPIRETIME', key)
      if key == ARGV[2] or key:find('^cl:w:') or (expiry > 0 and expiry * 1000 < tonumber(ARGV[1])) then redis.call('DEL', key) end
    end";

/// Lists every key with its expiry and contents.
const DUMP: &str = "
    local dump = {}
    for _, key in ipairs(redis.call('KEYS', 'cl:*')) do
      local kind = redis.call('TYPE', key).ok
      local values = kind == 'string' and {redis.call('GET', key)}
        or kind == 'list' and redis.call('LRANGE', key, 0, -1)
        or kind == 'zset' and redis.call('ZRANGE', key, 0, -1, 'WITHSCORES')
        or redis.call('HKEYS', key)
      if kind == 'hash' then
        table.sort(values)
        for i, field in ipairs(values) do values[i] = field .. '=' .. redis.call('HGET', key, field) end
      end
      dump[#dump + 1] = key
      dump[#dump + 1] = string.format('%.0f ', redis.call('PEXPIRETIME', key)) .. table.concat(values, ' ')
    end
    return dump";

/// Returns a script's text by family and name.
pub type Source = fn(&str, &str) -> String;

/// One version of the scripts, on its own database.
struct Side {
    connection: MultiplexedConnection,
    source: Source,
    scripts: BTreeMap<&'static str, Script>,
}

impl Side {
    async fn open(redis: &RedisServer, database: u8, source: Source) -> Self {
        let mut connection = redis.connect().await;
        let mut reset = redis::pipe();
        reset.cmd("SELECT").arg(database).cmd("FLUSHDB");
        let marker = "cl:q run_id run settings same voting 1 mark 0 max_lease 3000000";
        reset.cmd("HSET").arg(Vec::from_iter(marker.split(' ')));
        let reset = reset.exec_async(&mut connection).await;
        reset.unwrap();
        Self {
            connection,
            source,
            scripts: BTreeMap::new(),
        }
    }

    async fn eval<T: redis::FromRedisValue>(&mut self, script: &str, arguments: &[&str]) -> T {
        let mut command = redis::cmd("EVAL");
        command.arg(script).arg(0).arg(arguments);
        let reply = command.query_async(&mut self.connection).await;
        reply.unwrap()
    }

    async fn dump(&mut self) -> BTreeMap<String, Bytes> {
        let dump: BTreeMap<String, Vec<u8>> = self.eval(DUMP, &[]).await;
        // `Bytes` prints as text.
        let readable = |(key, value): (_, Vec<u8>)| (key, value.into());
        dump.into_iter().map(readable).collect()
    }

    /// Runs calls of one script as a batch.
    async fn run(&mut self, family: &str, calls: &[Call]) -> Vec<Vec<String>> {
        let name = calls[0].script;
        let script = self.scripts.entry(name).or_insert_with(|| {
            let clock = "redis.call('HMGET', 'clock', 'seconds', 'micros')";
            let text = (self.source)(family, name).replace("redis.call('TIME')", clock);
            Script::new(&text.replace("'PUBLISH'", "'RPUSH'"))
        });
        let mut invocation = script.prepare_invoke();
        for call in calls {
            invocation
                .key(&call.keys)
                .arg(pack(call.common, &call.arguments));
        }
        let replies = invocation.invoke_async(&mut self.connection).await;
        let replies: Vec<Value> = replies.unwrap();
        let lossless = |field: &Value| match field {
            Value::BulkString(bytes) => bytes.escape_ascii().to_string(),
            other => as_text(other),
        };
        let fields = |reply| match reply {
            Value::Array(fields) => fields.iter().map(lossless).collect(),
            error => panic!("{name} failed: {error:?}"),
        };
        replies.into_iter().map(fields).collect()
    }
}

/// Compares two versions of a family's scripts, with one history per seed.
pub async fn compare(family: &'static str, source: Source, reference: Source, seeds: u64) {
    compare_histories(
        family,
        source,
        reference,
        (0..seeds).map(|seed| (seed, STEPS)),
    )
    .await;
}

/// Each history is a seed and a number of steps.
async fn compare_histories(
    family: &'static str,
    source: Source,
    reference: Source,
    histories: impl IntoIterator<Item = (u64, usize)>,
) {
    let redis = RedisServer::start().await;
    let mut outcomes = BTreeSet::new();
    for (seed, steps) in histories {
        let mut actual = Side::open(&redis, 1, source).await;
        let mut expected = Side::open(&redis, 2, reference).await;
        let mut generator = Generator::new(family, seed, START);
        for step in 0..steps {
            let (now, evicted) = generator.advance();
            let batch = generator.batch();
            for side in [&mut actual, &mut expected] {
                let () = side.eval(ADVANCE, &[&now.to_string(), &evicted]).await;
            }
            let mut replies = Vec::new();
            for call in batch.chunks(1) {
                replies.extend(expected.run(family, call).await);
            }
            let context = || format!("seed {seed}, step {step}: {batch:?}");
            assert_eq!(actual.run(family, &batch).await, replies, "{}", context());
            assert_eq!(actual.dump().await, expected.dump().await, "{}", context());
            for (call, reply) in batch.iter().zip(replies) {
                generator.observe(call, &reply[1]);
                outcomes.insert(reply[1].clone());
            }
        }
    }
    let required = match family {
        "lock" => "acquired held queued renewed released undone waiting other_mode lost late",
        "quorum" => "accepted holding blocked contended freed RELEASED FORCED TAKEN_OVER late",
        "cache" => "mirrored older foreign ask in_flight replay late",
        _ => "claimed in_flight replay mismatch uncertain completed other abandoned lost late",
    };
    for outcome in required.split(' ') {
        assert!(outcomes.contains(outcome), "no call returned {outcome}");
    }
}

fn family_of(script: &str) -> &'static str {
    match script {
        "quorum_member" => "member",
        _ if script.starts_with("quorum_") => "quorum",
        "undo_transfer" => "lock",
        _ if script.ends_with("_lock") || script.contains("_wait") => "lock",
        _ => "claim",
    }
}

fn general_path(family: &str, name: &str) -> String {
    assemble_from(family, &read_lua(&format!("{name}.lua")), "")
}

#[tokio::test]
async fn claim_scripts() {
    compare_histories("claim", assemble, general_path, [(0, 350), (1, 350)]).await;
}

#[tokio::test]
async fn cache_scripts() {
    compare("cache", assemble, general_path, 2).await;
}

#[tokio::test]
async fn lock_scripts() {
    // Seed 3 is long enough to trim the spent tokens.
    let histories = [(0, 250), (1, 250), (3, 550)];
    compare_histories("lock", assemble, general_path, histories).await;
}

#[tokio::test]
async fn quorum_scripts() {
    compare_histories("quorum", assemble, general_path, [(0, STEPS), (1, STEPS)]).await;
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_claim_scripts() {
    compare("claim", assemble, general_path, 8).await;
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_cache_scripts() {
    compare("cache", assemble, general_path, 12).await;
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_lock_scripts() {
    compare("lock", assemble, general_path, 12).await;
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_quorum_scripts() {
    compare("quorum", assemble, general_path, 8).await;
}

#[tokio::test]
async fn common_calls_take_fast_path() {
    let fast_path: Source = |family, name| {
        let fast = read_lua(&format!("fast/{name}.lua"));
        assemble_from(family, "return {now, 'general path'}", &fast)
    };
    let redis = RedisServer::start().await;
    let mut side = Side::open(&redis, 1, fast_path).await;
    let () = side.eval(ADVANCE, &[&START.to_string(), ""]).await;
    let claim = |token| format!("{token},n,print,op,h,1000,900000,1,900000,origin,");
    let acquire = |token| format!("{token},n,h,1000,EXCLUSIVE,0,0,0,join,here,0,0");
    let member = |token, rest| format!("run,{DIGEST},here,,0,{token},{rest}");
    let commit = |token, fence| {
        let rest = format!("n,#1,#0,#{fence},h,#1000,#1000,#0,#0,#0,#0,#0");
        format!("run,{DIGEST},here,,0,{token},{rest}")
    };
    // The state doubles as the version.
    let mirror = |state, response| {
        let times = "#1000,#900000,#1000000,#0,#0,,#900000000,#0";
        let row = format!("#{state},#1,#{state},a,#1,#1,#1,#1,{times},print,op,h,#0,,#0,0,,,");
        format!(",,0,#{START},{row},{response},#{START},#9")
    };
    for (script, arguments, outcome) in [
        ("peek_claim", "a,1,,1,9,print".to_owned(), "ask"),
        ("mirror_claim", mirror(1, "0,,0,0,0"), "mirrored"),
        (
            "mirror_claim",
            mirror(2, "1,ok,#900000000,#0,#2"),
            "mirrored",
        ),
        ("quorum_reserve", member("a", "n,#1,no,#1,#0"), "accepted"),
        ("quorum_commit", commit("a", 1), "holding"),
        ("quorum_release", member("a", "RELEASED"), "freed"),
        ("quorum_reserve", member("b", "n,#1,join,#1,#1"), "accepted"),
        ("quorum_commit", commit("b", 2), "holding"),
        ("claim", claim("a"), "claimed"),
        ("complete", "a,d,1,body,200,4,,,0".to_owned(), "completed"),
        ("claim", claim("b"), "replay"),
        ("acquire_lock", acquire("a"), "acquired"),
        ("renew_lock", "a,,here.1,1".to_owned(), "renewed"),
        ("acquire_lock", acquire("b"), "queued"),
        ("release_lock", "a".to_owned(), "released"),
        ("acquire_lock", acquire("c"), "queued"),
        ("acquire_lock", acquire("b"), "acquired"),
        ("release_lock", "b".to_owned(), "released"),
        ("acquire_lock", acquire("c"), "acquired"),
        ("release_lock", "c".to_owned(), "released"),
    ] {
        let family = family_of(script);
        let call = Call::new(
            script,
            calls::keys(family, (script == "mirror_claim").into()),
            Common::default(),
            &arguments,
        );
        assert_eq!(
            side.run(family, &[call]).await[0][1],
            outcome,
            "{arguments}"
        );
    }
}

#[tokio::test]
async fn member_trims_spent_tokens() {
    let redis = RedisServer::start().await;
    let mut side = Side::open(&redis, 1, assemble).await;
    let () = side.eval(ADVANCE, &[&START.to_string(), ""]).await;
    let unknown_field = "redis.call('HSET', 'cl:{0}:g', 'grant', 'of another format')";
    let () = side.eval(unknown_field, &[]).await;
    let mut run = async |script, token: &str, rest: &str| {
        let arguments = format!("run,{DIGEST},here,,0,{token},{rest}");
        let keys = calls::keys("quorum", 0);
        let call = Call::new(script, keys, Common::default(), &arguments);
        side.run("quorum", &[call]).await.remove(0).remove(1)
    };
    for number in 0..300 {
        let token = format!("granted-{number}");
        run("quorum_reserve", &token, "n,#1,no,#1,#0").await;
        let grant = format!("n,#1,#0,#{number},h,#1000,#1000,#0,#0,#0,#0,#0");
        assert_eq!(run("quorum_commit", &token, &grant).await, "holding");
        run("quorum_release", &token, "RELEASED").await;
    }
    for number in 0..300 {
        run("quorum_release", &format!("unseen-{number}"), "FORCED").await;
    }
    for (token, expected) in [
        ("granted-135", "NOT_FOUND"),
        ("granted-199", "RELEASED"),
        ("unseen-135", "NOT_FOUND"),
        ("unseen-200", "FORCED"),
    ] {
        let kind = run("quorum_lease", token, "read,#0").await;
        assert_eq!(kind, expected, "{token}");
    }
}

#[tokio::test]
async fn server_loads_these_scripts() {
    let f = Fixture::start(Backend::Redis).await;
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/lua"));
    for file in files.unwrap() {
        let file = file.unwrap().file_name();
        let Some(name) = file.to_str().and_then(|file| file.strip_suffix(".lua")) else {
            continue;
        };
        let script = Script::new(&assemble(family_of(name), name));
        let command = format!("SCRIPT EXISTS {}", script.get_hash());
        assert_eq!(f.redis.query::<Vec<bool>>(&command).await, [true], "{name}");
    }
}
