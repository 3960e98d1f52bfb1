//! A real Redis server for one test.
//!
//! The default user and the server's user have only the permissions that `claimlock doctor --acl`
//! prints, so the whole suite tests that ACL. Tests inspect Redis as the admin user.

mod inspect;
mod process;
pub mod rewriter;

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::OnceLock;
use std::time::Duration;

use claimlock_conformance::child::print_on_failure;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, FromRedisValue, RedisResult};
use tempfile::TempDir;

use super::topology::cluster;
use futures_util::future::join_all;
pub use process::movable_clock;
use process::spawn;

use super::faketime::{clean_up_after, frozen, offset, write_clock};
use super::{eventually, free_port, saw};

/// User names.
pub const SERVICE: &str = "claimlock";
pub const ADMIN: &str = "admin";
/// The password of both users.
pub const PASSWORD: &str = "s3rvice-and-t3st";
const APPEND_ONLY: &str = "appendonlydir";

/// By default, a server has no persistence and listens only on a Unix socket.
#[derive(Debug, Clone, Default)]
pub struct RedisOptions {
    pub appendonly: bool,
    /// Also listen on a free TCP port.
    pub tcp: bool,
    /// Also listen on a free TLS port; `args` must name the certificates.
    pub tls: bool,
    /// Enables [`RedisServer::set_clock_offset`].
    pub movable_clock: bool,
    /// Extra arguments, such as `["--maxmemory", "10mb"]`.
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

/// Runs in a temporary directory, and is killed on drop.
#[derive(Debug)]
pub struct RedisServer {
    options: RedisOptions,
    port: u16,
    bus_port: u16,
    directory: TempDir,
    child: Child,
    /// The other shards of a cluster. Faults, clocks and counters apply to all shards.
    peers: Vec<RedisServer>,
    /// Whether it caches a ledger; see [`RedisServer::dump`].
    pub is_cache: bool,
}

/// Each key's serialised value and PEXPIRETIME.
pub type Dump = BTreeMap<Vec<u8>, (Vec<u8>, i64)>;

impl RedisServer {
    pub async fn start() -> Self {
        Self::with(RedisOptions::default()).await
    }

    /// A server that fsyncs every write.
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
        let directory = tempfile::Builder::new().prefix("redis-").tempdir().unwrap();
        let listens = options.tcp || options.tls;
        let port = if listens { free_port() } else { 0 };
        let has_bus = matches!(options.mode, ServerMode::Cluster);
        // See `skip_startup_delay`.
        write_clock(directory.path(), &offset(if has_bus { -2.0 } else { 0.0 }));
        let bus_port = if has_bus { free_port() } else { 0 };
        let mut server = Self {
            child: spawn(&options, port, bus_port, directory.path()),
            options,
            port,
            bus_port,
            directory,
            peers: Vec::new(),
            is_cache: false,
        };
        server.wait_for_startup().await;
        if matches!(server.options.mode, ServerMode::Standalone) {
            server.list_no_instances().await;
        }
        server
    }

    /// On a Redis without a list of instances, the first one waits 3 s for any others.
    pub async fn list_no_instances(&self) {
        for key in (0..).map(|tag| format!("cl:i{{{tag}}}")) {
            match self.try_query(&format!("HSET {key} !paused 0")).await {
                Ok(()) => return self.query(&format!("EXPIRE {key} 604800")).await,
                Err(error) if error.code() == Some("MOVED") => {}
                // A test of a Redis that refuses writes.
                Err(_) => return,
            }
        }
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
        self.shards().nth(shard).unwrap()
    }

    /// The socket's URL for the admin user.
    pub fn admin_url(&self) -> String {
        as_admin(&self.address())
    }

    /// The socket's URL without credentials.
    pub fn address(&self) -> String {
        format!("unix://{}", self.socket_path().display())
    }

    pub fn tcp_url(&self) -> String {
        let address = format!("redis://{}", self.tcp_addr());
        as_user(&address, SERVICE, PASSWORD)
    }

    pub fn tls_url(&self) -> String {
        assert!(self.options.tls, "the server was started without `tls`");
        let address = format!("rediss://127.0.0.1:{}", self.port);
        as_user(&address, SERVICE, PASSWORD)
    }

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
        self.directory.path().join("redis.sock")
    }

    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id().try_into().unwrap())
    }

    /// Connects as the admin user.
    pub async fn connect(&self) -> MultiplexedConnection {
        connect(&self.admin_url()).await.unwrap()
    }

    /// Runs a command as the admin user. Spaces separate its arguments.
    pub async fn try_query<T: FromRedisValue>(&self, command: &str) -> RedisResult<T> {
        let words: Vec<_> = command.split(' ').collect();
        let mut connection = self.connect().await;
        let reply: RedisResult<redis::Value> = redis::cmd(words[0])
            .arg(&words[1..])
            .query_async(&mut connection)
            .await;
        Ok(T::from_redis_value(saw(command, reply)?)?)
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

    /// SIGSTOP: the kernel still accepts connections and buffers commands.
    pub fn stop_process(&self) {
        self.signal(Signal::SIGSTOP);
    }

    /// SIGCONT.
    pub fn resume_process(&self) {
        self.signal(Signal::SIGCONT);
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.peers.iter_mut().for_each(Self::kill);
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        clean_up_after(self.child.id());
    }

    /// Kills the server if it is running, and starts it with the same directory, socket and port.
    pub async fn restart(&mut self) {
        self.kill();
        self.child = spawn(
            &self.options,
            self.port,
            self.bus_port,
            self.directory.path(),
        );
        self.wait_for_startup().await;
        for peer in &mut self.peers {
            Box::pin(peer.restart()).await;
        }
        for peer in &self.peers {
            cluster::wait_until_up(peer).await;
        }
    }

    /// Copies the append-only files, for [`RedisServer::restore`].
    pub fn snapshot(&self) -> TempDir {
        let copy = TempDir::new().unwrap();
        copy_files(&self.directory.path().join(APPEND_ONLY), copy.path());
        copy
    }

    /// Restarts from a snapshot, like a failover to a lagging replica.
    pub async fn restore(&mut self, snapshot: &TempDir) {
        self.kill();
        let directory = self.directory.path().join(APPEND_ONLY);
        fs::remove_dir_all(&directory).unwrap();
        fs::create_dir(&directory).unwrap();
        copy_files(snapshot.path(), &directory);
        self.restart().await;
    }

    /// A new Cluster primary rejects commands for 2 s, so a movable clock starts that far behind.
    pub(super) fn skip_startup_delay(&self) {
        write_clock(self.directory.path(), &offset(0.0));
    }

    pub fn set_clock_offset(&self, seconds: f64) {
        assert!(
            self.options.movable_clock,
            "the server was started without `movable_clock`"
        );
        for shard in self.shards() {
            write_clock(shard.directory.path(), &offset(seconds));
        }
        wait_for_valkey();
    }

    /// Freezes the clock at this time of a future day.
    pub fn freeze_clock(&self, time_of_day: Duration) {
        assert!(
            self.options.movable_clock,
            "the server was started without `movable_clock`"
        );
        for shard in self.shards() {
            write_clock(shard.directory.path(), &frozen(time_of_day));
        }
        wait_for_valkey();
    }

    fn signal(&self, signal: Signal) {
        for shard in self.shards() {
            kill(shard.pid(), signal).unwrap();
        }
    }

    async fn wait_for_startup(&mut self) {
        let url = self.admin_url();
        eventually("the server to respond", async || {
            assert_eq!(self.child.try_wait().unwrap(), None, "the server exited");
            let mut connection = saw("connect", connect(&url).await).ok()?;
            saw("PING", redis::cmd("PING").exec_async(&mut connection).await).ok()
        })
        .await;
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        // SIGKILL also ends a stopped process.
        let _ = self.child.kill();
        let _ = self.child.wait();
        clean_up_after(self.child.id());
        print_on_failure(&self.address(), &self.directory.path().join("log"));
    }
}

/// The ACL rules that `doctor --acl` prints.
pub fn minimal_acl_rules() -> &'static [String] {
    static RULES: OnceLock<Vec<String>> = OnceLock::new();
    RULES.get_or_init(|| rules_for(None))
}

fn rules_for(url: Option<&str>) -> Vec<String> {
    let acl = claimlock::testing::minimal_acl(None, url.map(Into::into));
    let acl = acl.unwrap();
    let rules = acl
        .lines()
        .find_map(|line| line.strip_prefix("ACL SETUSER claimlock "))
        .unwrap_or_else(|| panic!("unexpected ACL: {acl:?}"));
    rules.split(' ').map(str::to_owned).collect()
}

pub fn as_user(address: &str, user: &str, password: &str) -> String {
    match address.split_once("://") {
        Some(("unix", _)) => format!("{address}?user={user}&pass={password}"),
        Some((scheme, server)) => format!("{scheme}://{user}:{password}@{server}"),
        None => panic!("invalid URL: {address}"),
    }
}

pub fn as_admin(address: &str) -> String {
    as_user(address, ADMIN, PASSWORD)
}

/// An inline AUTH command, for raw connections.
pub fn admin_auth_command() -> String {
    format!("AUTH {ADMIN} {PASSWORD}\r\n")
}

pub async fn connect(url: &str) -> RedisResult<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(Duration::from_secs(10)))
        .set_response_timeout(Some(super::BOUND));
    redis::Client::open(url)?
        .get_multiplexed_async_connection_with_config(&config)
        .await
}

fn copy_files(from: &Path, to: &Path) {
    for file in fs::read_dir(from).unwrap().flatten() {
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

/// The Redis key of a claim in the default tenant.
pub fn claim_redis_key(key: &str) -> String {
    format!("cl:c:{{default//{key}}}")
}

/// Valkey caches the time for about 1 ms.
#[expect(clippy::disallowed_methods, reason = "5 ms, and only on Valkey")]
fn wait_for_valkey() {
    if is_valkey() {
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Whether the `redis-server` on PATH is Valkey.
fn is_valkey() -> bool {
    static IS_VALKEY: OnceLock<bool> = OnceLock::new();
    *IS_VALKEY.get_or_init(|| {
        let version = Command::new("redis-server").arg("--version").output();
        version
            .expect("redis-server is on PATH")
            .stdout
            .starts_with(b"Valkey")
    })
}
