//! Reads the keys, files and counters of a server.

use super::{APPEND_ONLY, Dump, RedisServer};
use crate::support::eventually;
use redis::FromRedisValue;
use redis::aio::MultiplexedConnection;
use std::collections::BTreeMap;
use std::fs;

const SCAN_PAGE: usize = 1000;
/// DUMP, except for a hash, where even a read can change the order of the fields by advancing a rehash.
const SERIALISE: &str = "
    if redis.call('TYPE', KEYS[1]).ok ~= 'hash' then return redis.call('DUMP', KEYS[1]) end
    local fields = redis.call('HKEYS', KEYS[1])
    table.sort(fields)
    for i, field in ipairs(fields) do fields[i] = {field, redis.call('HGET', KEYS[1], field)} end
    return cmsgpack.pack(fields)";

impl RedisServer {
    pub async fn keys_without_expiry(&self) -> Vec<String> {
        let mut expiries = self.for_all_keys::<i64>(&["PTTL"]).await;
        expiries.retain(|_, expiry| *expiry == -1);
        let keys = expiries.keys().map(|key| String::from_utf8_lossy(key));
        keys.map(String::from).collect()
    }

    /// All keys and values, to detect changes. With a ledger, a cached
    /// claim is represented by its version, because any call may refresh the times in an old entry.
    pub async fn dump(&self) -> Dump {
        let serialise = ["EVAL", SERIALISE, "1"];
        let values = self.for_all_keys::<Option<Vec<u8>>>(&serialise).await;
        let expiries = self.for_all_keys::<i64>(&["PEXPIRETIME"]).await;
        let mut dump: Dump = values
            .into_iter()
            // A key may have expired since the SCAN.
            .filter_map(|(key, value)| Some((key.clone(), (value?, *expiries.get(&key)?))))
            .collect();
        if self.is_cache {
            let mut connection = self.connect().await;
            for (key, entry) in &mut dump {
                if let Some(version) = cached_version(&mut connection, key).await {
                    *entry = (format!("version {version}").into_bytes(), 0);
                }
            }
        }
        dump
    }

    /// The reply to a single-key command for every key of every shard.
    pub async fn for_all_keys<T: FromRedisValue>(&self, command: &[&str]) -> BTreeMap<Vec<u8>, T> {
        let mut all = BTreeMap::new();
        for shard in self.shards() {
            let mut connection = shard.connect().await;
            let keys = all_keys(&mut connection).await;
            let replies = for_each_key(&mut connection, command, &keys).await;
            all.extend(keys.into_iter().zip(replies));
        }
        all
    }

    /// The concatenated append-only files.
    pub fn append_only_file(&self) -> Vec<u8> {
        let directory = self.directory.path().join(APPEND_ONLY);
        let files = fs::read_dir(directory).unwrap();
        files
            .flat_map(|file| fs::read(file.unwrap().path()).unwrap_or_default())
            .collect()
    }

    /// Runs the first BGREWRITEAOF, and waits until the old files are deleted.
    pub async fn rewrite_append_only_file(&self) {
        self.run("BGREWRITEAOF").await;
        eventually("the file to be rewritten", async || {
            let info: String = self.query("INFO persistence").await;
            let is_done = info.contains("aof_rewrite_in_progress:0\r")
                && info.contains("aof_rewrite_scheduled:0\r")
                && info.contains("aof_rewrites:1\r");
            let files = fs::read_dir(self.directory.path().join(APPEND_ONLY));
            // The base file, the incremental file and the manifest.
            (is_done && files.unwrap().count() == 3).then_some(())
        })
        .await;
    }

    /// How often a command was called since the last start. Scripts count as `evalsha`.
    pub async fn calls(&self, command: &str) -> u64 {
        self.info_counter("commandstats", &format!("cmdstat_{command}:calls="))
            .await
    }

    /// The number of socket reads.
    pub async fn reads(&self) -> u64 {
        self.info_counter("stats", "total_reads_processed:").await
    }

    /// The number that follows `start` in a section of INFO, summed over the shards.
    pub async fn info_counter(&self, section: &str, start: &str) -> u64 {
        let info = self.list(&format!("INFO {section}")).await;
        let lines = info.iter().flat_map(|info| info.lines());
        let numbers = lines.filter_map(|line| line.strip_prefix(start)?.split(',').next());
        numbers
            .filter_map(|number| number.parse::<u64>().ok())
            .sum()
    }
}

async fn all_keys(connection: &mut MultiplexedConnection) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    let mut cursor = 0_u64;
    loop {
        let (next, page): (u64, Vec<Vec<u8>>) = redis::cmd("SCAN")
            .arg(cursor)
            .arg("COUNT")
            .arg(SCAN_PAGE)
            .query_async(connection)
            .await
            .unwrap();
        keys.extend(page);
        cursor = next;
        if cursor == 0 {
            break;
        }
    }
    // SCAN may repeat a key.
    keys.sort_unstable();
    keys.dedup();
    // Servers maintain the keys that reveal a data loss, and the index of open claims, in the background.
    let background = [b"cl:i", b"cl:m", b"cl:s", b"cl:u"];
    keys.retain(|key| !background.iter().any(|start| key.starts_with(*start)));
    keys
}

async fn for_each_key<T: FromRedisValue>(
    connection: &mut MultiplexedConnection,
    command: &[&str],
    keys: &[Vec<u8>],
) -> Vec<T> {
    let mut replies = Vec::with_capacity(keys.len());
    for page in keys.chunks(SCAN_PAGE) {
        let mut pipeline = redis::pipe();
        for key in page {
            pipeline.cmd(command[0]).arg(&command[1..]).arg(key);
        }
        let page: Vec<T> = pipeline.query_async(connection).await.unwrap();
        replies.extend(page);
    }
    replies
}

/// The version of the ledger row that a key caches, if any.
async fn cached_version(connection: &mut MultiplexedConnection, key: &[u8]) -> Option<i64> {
    if !(key.starts_with(b"cl:c:") && key.ends_with(b"}")) {
        return None;
    }
    // VERSION in lua/shared/claim.lua.
    let script = "local record = redis.call('GET', KEYS[1]) \
                  return record and cmsgpack.unpack(record)[35]";
    let mut eval = redis::cmd("EVAL");
    let version = eval.arg(script).arg(1).arg(key).query_async(connection);
    let version: Option<i64> = version.await.unwrap();
    version.filter(|version| *version > 0)
}
