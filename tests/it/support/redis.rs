//! A real Redis server of a test's own.
//!
//! Whoever comes without a name may do no more on it than the service needs, as the service's own user: what `claimlock doctor
//! --acl` prints is all that the suite ever runs with. Tests look on as another user.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, FromRedisValue, RedisResult};
use tempfile::TempDir;

use super::topology::cluster;
use futures_util::future::join_all;

use super::faketime::{clean_up_after, clock_environment, offset, standing, write_clock};
use super::{eventually, free_port};

const SCAN_PAGE: usize = 1000;
/// The service's user, and the one that tests look on as.
pub const SERVICE: &str = "claimlock";
pub const ADMIN: &str = "admin";
/// Of both.
pub const PASSWORD: &str = "s3rvice-and-t3st";
/// The folder of the append-only files in a server's own.
const APPEND_ONLY: &str = "appendonlydir";

/// How to start a [`RedisServer`]; the default keeps nothing on disk and listens on its socket
/// alone.
#[derive(Debug, Clone, Default)]
pub struct RedisOptions {
    /// Keep an append-only file, so that a restart finds the data again.
    pub appendonly: bool,
    /// Listen on a free port of 127.0.0.1 too.
    pub tcp: bool,
    /// The same with TLS; `args` name the certificates.
    pub tls: bool,
    /// Run on a clock that [`RedisServer::set_clock_offset`] moves.
    pub movable_clock: bool,
    /// More of the server's own arguments, as in `["--maxmemory", "10mb"]`.
    pub args: Vec<String>,
    pub mode: ServerMode,
    /// Grant what `doctor --acl` prints for this URL, and disable the default user.
    pub acl_url: Option<String>,
}

#[derive(Debug, Clone, Default)]
pub enum ServerMode {
    #[default]
    Standalone,
    /// A Cluster node without slots or peers.
    Cluster,
    /// A Sentinel with this configuration, which must define its users.
    Sentinel(String),
}

/// A server in a temporary folder; ended with the value.
#[derive(Debug)]
pub struct RedisServer {
    options: RedisOptions,
    port: u16,
    bus_port: u16,
    folder: TempDir,
    child: Child,
    /// The other shards of a cluster. Faults, clocks and counters apply to all shards.
    peers: Vec<RedisServer>,
    /// Whether it caches a ledger; see [`RedisServer::dump`].
    pub is_cache: bool,
}

/// Everything in a server: per key what DUMP gives, and when it expires (PEXPIRETIME, −1 for
/// never).
pub type Dump = BTreeMap<Vec<u8>, (Vec<u8>, i64)>;

impl RedisServer {
    /// A server as [`RedisOptions::default`] has it, ready to answer.
    pub async fn start() -> Self {
        Self::with(RedisOptions::default()).await
    }

    /// One that keeps all it has answered, whatever becomes of it.
    pub async fn durable() -> Self {
        Self::with(RedisOptions {
            appendonly: true,
            args: vec!["--appendfsync".to_owned(), "always".to_owned()],
            ..RedisOptions::default()
        })
        .await
    }

    /// A Redis Cluster of three shards.
    pub async fn cluster(options: RedisOptions) -> Self {
        let options = RedisOptions {
            tcp: true,
            mode: ServerMode::Cluster,
            acl_url: Some("redis+cluster://127.0.0.1".to_owned()),
            ..options
        };
        let mut shards = join_all((0..3).map(|_| Self::with(options.clone()))).await;
        cluster::form(&shards, 3).await;
        let mut first = shards.remove(0);
        first.peers = shards;
        first
    }

    /// Starts one process and waits until it responds.
    pub async fn with(options: RedisOptions) -> Self {
        // The port is free when it is asked for, but nothing keeps it for us until the server has
        // it.
        for _ in 0..10 {
            let folder = tempfile::Builder::new()
                .prefix("redis-")
                .tempdir()
                .expect("a temporary folder");
            let listens = options.tcp || options.tls;
            let port = if listens { free_port() } else { 0 };
            write_clock(folder.path(), &offset(0.0));
            let has_bus = matches!(options.mode, ServerMode::Cluster);
            let bus_port = if has_bus { free_port() } else { 0 };
            let child = spawn(&options, port, bus_port, folder.path());
            let mut server = Self {
                options: options.clone(),
                port,
                bus_port,
                folder,
                child,
                peers: Vec::new(),
                is_cache: false,
            };
            if server.answers_at_last().await {
                return server;
            }
            let log = server.log();
            assert!(
                log.contains("in use"),
                "the server ended at its start:\n{log}"
            );
        }
        panic!("no free port in ten tries");
    }

    /// The URL for the server's user.
    pub fn url(&self) -> String {
        let address = if self.peers.is_empty() {
            self.address()
        } else {
            format!("redis+cluster://{}", self.host())
        };
        as_user(&address, SERVICE, PASSWORD)
    }

    pub fn shards(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.peers)
    }

    /// The shard that stores a key.
    pub async fn owner(&self, key: &str) -> &Self {
        if self.peers.is_empty() {
            return self;
        }
        let shard = cluster::shard(self, key, self.shards().count()).await;
        self.shards().nth(shard).expect("every slot is assigned")
    }

    /// The socket, for a user that may do everything.
    pub fn admin_url(&self) -> String {
        as_admin(&self.address())
    }

    /// The socket, for nobody yet.
    pub fn address(&self) -> String {
        format!("unix://{}", self.socket_path().display())
    }

    /// The TCP port, for the service's user.
    pub fn tcp_url(&self) -> String {
        let address = format!("redis://{}", self.tcp_addr());
        as_user(&address, SERVICE, PASSWORD)
    }

    /// The TLS port, for the service's user.
    pub fn tls_url(&self) -> String {
        assert!(self.options.tls, "the server was started without `tls`");
        let address = format!("rediss://127.0.0.1:{}", self.port);
        as_user(&address, SERVICE, PASSWORD)
    }

    /// The TCP port; panics if none was asked for.
    pub fn tcp_addr(&self) -> SocketAddr {
        assert!(self.options.tcp, "the server was started without `tcp`");
        SocketAddr::from((Ipv4Addr::LOCALHOST, self.port))
    }

    /// The TCP or TLS port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The `host:port` of the TCP or TLS listener.
    pub fn host(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub fn bus_port(&self) -> u16 {
        self.bus_port
    }

    pub fn socket_path(&self) -> PathBuf {
        self.folder.path().join("redis.sock")
    }

    pub fn pid(&self) -> Pid {
        Pid::from_raw(
            self.child
                .id()
                .try_into()
                .expect("the kernel's ids are positive i32"),
        )
    }

    /// What the server has logged since it was started first.
    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    /// A connection that may do everything, and waits for its answers as long as a test may take.
    pub async fn connect(&self) -> MultiplexedConnection {
        connect(&self.admin_url())
            .await
            .expect("the server takes connections")
    }

    /// Runs a command as the admin user. Spaces separate its arguments.
    pub async fn try_query<T: FromRedisValue>(&self, command: &str) -> RedisResult<T> {
        let words: Vec<_> = command.split(' ').collect();
        let mut connection = self.connect().await;
        redis::cmd(words[0])
            .arg(&words[1..])
            .query_async(&mut connection)
            .await
    }

    pub async fn query<T: FromRedisValue>(&self, command: &str) -> T {
        let reply = self.try_query(command).await;
        reply.unwrap_or_else(|error| panic!("{command}: {error}"))
    }

    /// Runs a command on every shard.
    pub async fn run(&self, command: &str) {
        join_all(self.shards().map(|shard| shard.query::<()>(command))).await;
    }

    /// Concatenates every shard's reply to a command such as KEYS.
    pub async fn list(&self, command: &str) -> Vec<String> {
        let replies = self
            .shards()
            .map(|shard| shard.query::<Vec<String>>(command));
        join_all(replies).await.concat()
    }

    /// Deletes a key, and returns whether it existed.
    pub async fn delete(&self, key: &str) -> bool {
        self.owner(key).await.query(&format!("DEL {key}")).await
    }

    /// SIGSTOP: connections are taken by the kernel, and nothing is answered.
    pub fn stop_process(&self) {
        self.signal(Signal::SIGSTOP);
    }

    /// SIGCONT: goes on, with all that was sent in between.
    pub fn resume_process(&self) {
        self.signal(Signal::SIGCONT);
    }

    /// SIGKILL, and returns when the process is gone.
    pub fn kill(&mut self) {
        self.peers.iter_mut().for_each(Self::kill);
        self.child.kill().expect("our own child can be killed");
        self.child.wait().expect("our own child can be waited for");
        clean_up_after(self.child.id());
    }

    /// Starts the server again after [`RedisServer::kill`] or its own end, with the same folder,
    /// socket and port.
    pub async fn restart(&mut self) {
        self.kill();
        self.child = spawn(&self.options, self.port, self.bus_port, self.folder.path());
        assert!(
            self.answers_at_last().await,
            "the server ended at its restart:\n{}",
            self.log()
        );
        for peer in &mut self.peers {
            Box::pin(peer.restart()).await;
        }
        for peer in &self.peers {
            cluster::wait_until_up(peer).await;
        }
    }

    /// A copy of its append-only files, for [`RedisServer::go_back_to`].
    pub fn snapshot(&self) -> TempDir {
        let copy = TempDir::new().expect("a temporary folder");
        copy_files(&self.folder.path().join(APPEND_ONLY), copy.path());
        copy
    }

    /// Starts the server again on what it had when the copy was made, as after a failover that lost the rest.
    pub async fn go_back_to(&mut self, snapshot: &TempDir) {
        self.kill();
        let folder = self.folder.path().join(APPEND_ONLY);
        fs::remove_dir_all(&folder).expect("it keeps files");
        fs::create_dir(&folder).expect("it is gone");
        copy_files(snapshot.path(), &folder);
        self.restart().await;
    }

    /// Sets the server's clock off from the machine's by so many seconds, at once.
    pub fn set_clock_offset(&self, seconds: f64) {
        assert!(
            self.options.movable_clock,
            "the server was started without `movable_clock`"
        );
        for shard in self.shards() {
            write_clock(shard.folder.path(), &offset(seconds));
        }
        wait_for_valkey();
    }

    /// Stops the server's clock so long into a day to come, at once.
    pub fn stop_clock(&self, into_the_day: Duration) {
        assert!(
            self.options.movable_clock,
            "the server was started without `movable_clock`"
        );
        for shard in self.shards() {
            write_clock(shard.folder.path(), &standing(into_the_day));
        }
        wait_for_valkey();
    }

    /// The keys that would stay for ever. There must never be any.
    pub async fn keys_without_expiry(&self) -> Vec<String> {
        let mut expiries = self.for_all_keys::<i64>("PTTL").await;
        expiries.retain(|_, expiry| *expiry == -1);
        let keys = expiries.keys().map(|key| String::from_utf8_lossy(key));
        keys.map(String::from).collect()
    }

    /// Everything in the server, to find out whether anything changed. With a ledger, a cached
    /// claim is represented by its version, because any call may refresh the times in an old entry.
    pub async fn dump(&self) -> Dump {
        let values = self.for_all_keys::<Option<Vec<u8>>>("DUMP").await;
        let expiries = self.for_all_keys::<i64>("PEXPIRETIME").await;
        let mut dump: Dump = values
            .into_iter()
            // A key that expired since the SCAN is not there.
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
    pub async fn for_all_keys<T: FromRedisValue>(&self, command: &str) -> BTreeMap<Vec<u8>, T> {
        let mut all = BTreeMap::new();
        for shard in self.shards() {
            let mut connection = shard.connect().await;
            let keys = all_keys(&mut connection).await;
            let replies = for_each_key(&mut connection, command, &keys).await;
            all.extend(keys.into_iter().zip(replies));
        }
        all
    }

    /// What is in its append-only files.
    pub fn append_only_file(&self) -> Vec<u8> {
        let folder = self.folder.path().join(APPEND_ONLY);
        let files = fs::read_dir(folder).expect("it keeps a file");
        files
            .flat_map(|file| fs::read(file.expect("it can be listed").path()).unwrap_or_default())
            .collect()
    }

    /// Rewrites them without what is no longer needed, and returns when the old ones are gone.
    pub async fn rewrite_append_only_file(&self) {
        let mut connection = self.connect().await;
        let asked = redis::cmd("BGREWRITEAOF").exec_async(&mut connection).await;
        asked.expect("BGREWRITEAOF is answered");
        eventually("the file to be rewritten", async || {
            let info: String = redis::cmd("INFO")
                .arg("persistence")
                .query_async(&mut connection)
                .await
                .expect("INFO is answered");
            let is_over = info.contains("aof_rewrite_in_progress:0\r")
                && info.contains("aof_rewrite_scheduled:0\r")
                && info.contains("aof_rewrites:1\r");
            let files = fs::read_dir(self.folder.path().join(APPEND_ONLY));
            // The new base and file, and the list of both.
            (is_over && files.expect("it keeps files").count() == 3).then_some(())
        })
        .await;
    }

    /// How often a command was called since the server was started last; a script counts as `evalsha`.
    pub async fn calls(&self, command: &str) -> u64 {
        self.counted("commandstats", &format!("cmdstat_{command}:calls="))
            .await
    }

    /// How often the server read from a connection, however much there was to read.
    pub async fn reads(&self) -> u64 {
        self.counted("stats", "total_reads_processed:").await
    }

    /// The number that follows `start` in a section of INFO, summed over the shards.
    pub async fn counted(&self, section: &str, start: &str) -> u64 {
        let info = self.list(&format!("INFO {section}")).await;
        let lines = info.iter().flat_map(|info| info.lines());
        let numbers = lines.filter_map(|line| line.strip_prefix(start)?.split(',').next());
        numbers
            .filter_map(|number| number.parse::<u64>().ok())
            .sum()
    }

    fn signal(&self, signal: Signal) {
        for shard in self.shards() {
            kill(shard.pid(), signal).expect("our own child takes signals");
        }
    }

    /// Whether the server answers PING; false if it ended.
    async fn answers_at_last(&mut self) -> bool {
        let url = self.admin_url();
        eventually("the server's first answer", async || {
            if self
                .child
                .try_wait()
                .expect("our own child can be waited for")
                .is_some()
            {
                return Some(false);
            }
            let mut connection = connect(&url).await.ok()?;
            redis::cmd("PING").exec_async(&mut connection).await.ok()?;
            Some(true)
        })
        .await
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        // SIGKILL ends a stopped process too. A child that ended already is no failure.
        let _ = self.child.kill();
        let _ = self.child.wait();
        clean_up_after(self.child.id());
    }
}

/// The rules of a user that may do what the service does and no more, in the program's own words.
pub fn least_rules() -> &'static [String] {
    static RULES: OnceLock<Vec<String>> = OnceLock::new();
    RULES.get_or_init(|| rules_for(None))
}

fn rules_for(url: Option<&str>) -> Vec<String> {
    let acl = claimlock::store::doctor::minimal_acl(None, url.map(Into::into));
    let acl = acl.expect("a valid URL");
    let rules = acl
        .lines()
        .find_map(|line| line.strip_prefix("ACL SETUSER claimlock "))
        .unwrap_or_else(|| panic!("it printed {acl:?}"));
    rules.split(' ').map(str::to_owned).collect()
}

/// The URL of a server for one of its users.
pub fn as_user(address: &str, user: &str, password: &str) -> String {
    match address.split_once("://") {
        Some(("unix", _)) => format!("{address}?user={user}&pass={password}"),
        Some((scheme, server)) => format!("{scheme}://{user}:{password}@{server}"),
        None => panic!("{address} is no URL"),
    }
}

/// The same for the user that may do everything on a [`RedisServer`].
pub fn as_admin(address: &str) -> String {
    as_user(address, ADMIN, PASSWORD)
}

/// What the user that may do everything says first, where a test speaks for itself.
pub fn login_of_admin() -> String {
    format!("AUTH {ADMIN} {PASSWORD}\r\n")
}

/// A connection to any server of a test's, the embedded one too.
pub async fn connect(url: &str) -> RedisResult<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(Duration::from_secs(10)))
        .set_response_timeout(Some(super::BOUND));
    redis::Client::open(url)?
        .get_multiplexed_async_connection_with_config(&config)
        .await
}

fn copy_files(from: &Path, to: &Path) {
    for file in fs::read_dir(from).expect("it can be listed").flatten() {
        fs::copy(file.path(), to.join(file.file_name())).expect("it can be copied");
    }
}

fn spawn(options: &RedisOptions, port: u16, bus_port: u16, folder: &Path) -> Child {
    let log = File::options()
        .append(true)
        .create(true)
        .open(folder.join("log"))
        .expect("a log file");
    let port_text = port.to_string();
    let mut command = Command::new("redis-server");
    match &options.mode {
        ServerMode::Standalone => command.args(users(options)),
        ServerMode::Cluster => command
            .args(users(options))
            .args(["--cluster-enabled", "yes"])
            .args(["--cluster-port", &bus_port.to_string()])
            .args(["--cluster-require-full-coverage", "no"])
            // 300 years, so that neither a stall nor a clock jump marks a node as failed.
            .args(["--cluster-node-timeout", "10000000000000"]),
        ServerMode::Sentinel(config) => {
            let file = folder.join("sentinel.conf");
            fs::write(&file, config).expect("a writable directory");
            command.arg(file).arg("--sentinel")
        }
    };
    command
        .args(["--port", if options.tls { "0" } else { &port_text }])
        .args(["--tls-port", if options.tls { &port_text } else { "0" }])
        .args(["--bind", "127.0.0.1"])
        .args([
            "--unixsocket",
            "redis.sock",
            "--unixsocketperm",
            "700",
            "--save",
            "",
        ])
        .args([
            "--appendonly",
            if options.appendonly { "yes" } else { "no" },
        ])
        .arg("--dir")
        .arg(folder)
        .args(&options.args)
        .stdin(Stdio::null())
        .stderr(log.try_clone().expect("a log file"))
        .stdout(log);
    if options.movable_clock {
        command.envs(clock_environment(folder));
    }
    command.spawn().expect("redis-server is on PATH")
}

/// The admin, the server's user, and the default user for URLs without credentials.
fn users(options: &RedisOptions) -> Vec<String> {
    let rules = rules_for(options.acl_url.as_deref()).join(" ");
    let service = rules.replace("PASSWORD", PASSWORD);
    let default = match options.acl_url {
        // As in docs/deployment.md: some versions load the AOF with this user's permissions.
        Some(_) => "off ~* +@all".to_owned(),
        None => rules.replace(">PASSWORD", "nopass"),
    };
    let admin = format!("on ~* &* +@all >{PASSWORD}");
    let users =
        format!("--user {ADMIN} {admin} --user {SERVICE} {service} --user default {default}");
    users.split(' ').map(str::to_owned).collect()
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
            .expect("SCAN is answered");
        keys.extend(page);
        cursor = next;
        if cursor == 0 {
            break;
        }
    }
    // SCAN may repeat a key.
    keys.sort_unstable();
    keys.dedup();
    // Servers maintain their data loss markers and the index of open claims in the background.
    keys.retain(|key| !key.starts_with(b"cl:m") && !key.starts_with(b"cl:u"));
    keys
}

async fn for_each_key<T: FromRedisValue>(
    connection: &mut MultiplexedConnection,
    command: &str,
    keys: &[Vec<u8>],
) -> Vec<T> {
    let mut answers = Vec::with_capacity(keys.len());
    for page in keys.chunks(SCAN_PAGE) {
        let mut pipeline = redis::pipe();
        for key in page {
            pipeline.cmd(command).arg(key);
        }
        let page: Vec<T> = pipeline
            .query_async(connection)
            .await
            .expect("a read command is answered");
        answers.extend(page);
    }
    answers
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
    let version: Option<i64> = version.await.expect("a claim record");
    version.filter(|version| *version > 0)
}

/// What a claim is stored as.
pub fn name_of_claim(key: &str) -> String {
    format!("cl:c:{{default//{key}}}")
}

/// Valkey looks at its clock about once a millisecond, however often it is asked. What is called `redis-server` may be one.
#[expect(
    clippy::disallowed_methods,
    reason = "for a moment, and on Valkey alone"
)]
fn wait_for_valkey() {
    if is_valkey() {
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Whether the `redis-server` on PATH is Valkey.
pub fn is_valkey() -> bool {
    static IS_VALKEY: OnceLock<bool> = OnceLock::new();
    *IS_VALKEY.get_or_init(|| {
        let version = Command::new("redis-server").arg("--version").output();
        version
            .expect("redis-server is on PATH")
            .stdout
            .starts_with(b"Valkey")
    })
}
