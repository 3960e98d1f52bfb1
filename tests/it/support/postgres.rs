//! Real PostgreSQL servers: pooled ones, and private ones that a test can configure, stop and kill.

mod data;
mod pool;
mod process;

pub use process::{chown_to_postgres, program, run, unprivileged};

use super::faketime::{frozen, install_library, offset, write_clock};
use super::{eventually, free_port};
use claimlock::testing::{LedgerSettings, Schema};
use claimlock_conformance::child::print_on_failure;
use claimlock_domain::duration::{Millis, Retention};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use process::{is_running, pid, watchdog};
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;
use tokio_postgres::{Client, NoTls};

const SUPERUSER: &str = "postgres";
/// The migrated database that a pooled server copies for each test.
const TEMPLATE: &str = "claimlock_template";

/// How to start a [`Postgres`].
#[derive(Debug, Clone, Default)]
pub struct PostgresOptions {
    /// Makes commits durable.
    pub fsync: bool,
    /// Enables TLS with the `server.pem`, `server.key` and `ca.pem` in this directory.
    pub tls: Option<PathBuf>,
    /// Enables [`Postgres::set_clock_offset`].
    pub movable_clock: bool,
    /// Lines of `pg_hba.conf` that precede the `trust` rules.
    pub hba: Vec<String>,
    /// Lines of `postgresql.conf`.
    pub conf: Vec<String>,
}

/// A private server is stopped on drop, or when this process exits.
#[derive(Debug)]
pub struct Postgres {
    options: PostgresOptions,
    directory: PathBuf,
    port: u16,
    child: Option<Child>,
    watchdog: Option<Child>,
    pool_lock: Option<File>,
}

impl Postgres {
    /// Starts a private server.
    pub async fn start() -> Self {
        Self::with(PostgresOptions::default()).await
    }

    pub async fn with(options: PostgresOptions) -> Self {
        Self::created_by(options, Self::create).await
    }

    /// Starts an asynchronous standby.
    pub async fn standby(&self) -> Self {
        Self::created_by(self.options.clone(), |standby| {
            run(program("pg_basebackup")
                .args(["--dbname", &self.url("postgres"), "--pgdata"])
                .arg(standby.data())
                .args(["--write-recovery-conf", "--checkpoint=fast", "--no-sync"]));
        })
        .await
    }

    /// Kills this server, starts the standby at its address and promotes it.
    pub async fn fail_over_to(&mut self, mut standby: Self) {
        self.kill();
        standby.stop();
        fs::remove_dir_all(self.data()).unwrap();
        fs::rename(standby.data(), self.data()).unwrap();
        self.start_again().await;
        let sql = self.connect("postgres").await;
        sql.batch_execute("SELECT pg_promote()").await.unwrap();
    }

    /// Starts a standby, and makes this server's commits wait for it.
    pub async fn synchronous_standby(&self) -> Self {
        let primary = self.connect("postgres").await;
        let set = async |setting| {
            let alter = format!("ALTER SYSTEM SET {setting}");
            primary.batch_execute(&alter).await.unwrap();
        };
        set("wal_keep_size = '256MB'").await;
        set("synchronous_commit = on").await;
        let standby = self.standby().await;
        set("synchronous_standby_names = '*'").await;
        let reload = primary.batch_execute("SELECT pg_reload_conf()").await;
        reload.unwrap();
        eventually("the standby to be synchronous", async || {
            let synchronous = "SELECT FROM pg_stat_replication WHERE sync_state = 'sync'";
            primary.query_opt(synchronous, &[]).await.unwrap()
        })
        .await;
        standby
    }

    async fn created_by(options: PostgresOptions, create: impl FnOnce(&Self)) -> Self {
        let directory = tempfile::Builder::new()
            .prefix("postgres-")
            .tempdir()
            .unwrap()
            .keep();
        chown_to_postgres(&directory);
        let watchdog = watchdog(&directory);
        let mut server = Self {
            options,
            directory,
            port: free_port(),
            child: None,
            watchdog: Some(watchdog),
            pool_lock: None,
        };
        create(&server);
        server.start_again().await;
        server
    }

    fn spawn(&mut self) {
        let log = File::options()
            .append(true)
            .create(true)
            .open(self.directory.join("log"))
            .unwrap();
        let mut command = program("postgres");
        command
            .arg("-D")
            .arg(self.data())
            .args(["-p", &self.port.to_string(), "-k"])
            .arg(&self.directory)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            // Ctrl-C must not stop the server before its watchdog does.
            .process_group(0);
        if self.options.movable_clock {
            let library = install_library(include_str!("postgres/clock.c"), &self.directory);
            command.env("LD_PRELOAD", library);
            command.env("CLOCK_FILE", self.directory.join("clock"));
        }
        self.child = Some(command.spawn().unwrap());
    }

    async fn wait_for_startup(&mut self) {
        let url = self.url("postgres");
        eventually("the server to respond", async || {
            let child = self.child.as_mut().unwrap();
            assert_eq!(child.try_wait().unwrap(), None, "the server exited");
            let (client, connection) = tokio_postgres::connect(&url, NoTls).await.ok()?;
            let driver = tokio::spawn(connection);
            let result = client.simple_query("SELECT 1").await;
            driver.abort();
            result.ok()
        })
        .await;
    }

    fn data(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// Contains `data/`, the socket and the log.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// A URL for the Unix socket.
    pub fn url(&self, database: &str) -> String {
        let directory = self.directory.display().to_string().replace('/', "%2F");
        format!(
            "postgres://{SUPERUSER}@{directory}:{}/{database}",
            self.port
        )
    }

    pub fn tcp_url(&self, database: &str) -> String {
        format!("postgres://{SUPERUSER}@127.0.0.1:{}/{database}", self.port)
    }

    /// Connects as the superuser.
    pub async fn connect(&self, database: &str) -> Client {
        connect(&self.url(database)).await.unwrap()
    }

    /// Creates a migrated database.
    pub async fn database(&self) -> Database<'_> {
        if self.pool_lock.is_some() {
            return self.new_database(TEMPLATE).await;
        }
        let database = self.empty_database().await;
        migrate(&database.url()).await;
        database
    }

    pub async fn empty_database(&self) -> Database<'_> {
        self.new_database("template0").await
    }

    /// Creates a migrated database and returns its URL.
    pub async fn new_url(&self) -> String {
        self.database().await.url()
    }

    /// Migrates the `postgres` database of a private server, which is cheaper than a new one.
    pub async fn migrated(self) -> Self {
        migrate(&self.url("postgres")).await;
        self
    }

    async fn new_database(&self, template: &str) -> Database<'_> {
        let number = rand::random::<u32>();
        let name = format!("test_{number}");
        self.create_database(&name, template).await;
        Database { server: self, name }
    }

    async fn create_database(&self, name: &str, template: &str) {
        self.connect("postgres")
            .await
            .batch_execute(&format!("CREATE DATABASE {name} TEMPLATE {template}"))
            .await
            .unwrap();
    }

    /// The log, across restarts.
    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.join("log")).unwrap_or_default()
    }

    /// A fast shutdown, which closes all connections. Waits for the server to exit.
    pub fn stop(&mut self) {
        self.end(Signal::SIGINT);
    }

    /// Sends SIGKILL to all processes and waits for them to exit.
    pub fn kill(&mut self) {
        let processes = self.processes();
        for process in &processes {
            // It may have exited already.
            let _ = kill(*process, Signal::SIGKILL);
        }
        self.end(Signal::SIGKILL);
        // A new server does not start while the old shared memory is in use.
        while processes.iter().any(|process| is_running(*process)) {
            std::thread::yield_now();
        }
    }

    fn end(&mut self, signal: Signal) {
        if let Some(mut child) = self.child.take() {
            let _ = kill(pid(&child), signal);
            child.wait().unwrap();
        }
    }

    /// Starts a stopped or killed server on the same port.
    pub async fn start_again(&mut self) {
        assert!(self.child.is_none(), "already running");
        self.spawn();
        self.wait_for_startup().await;
    }

    pub async fn restart(&mut self) {
        self.stop();
        self.start_again().await;
    }

    /// SIGSTOP: the kernel still accepts connections and buffers statements.
    pub fn stop_processes(&self) {
        self.signal(Signal::SIGSTOP);
    }

    /// SIGCONT.
    pub fn resume_processes(&self) {
        self.signal(Signal::SIGCONT);
    }

    fn signal(&self, signal: Signal) {
        for process in self.processes() {
            let _ = kill(process, signal);
        }
    }

    /// Stops the postmaster, so that it cannot fork, and lists it and its children.
    fn processes(&self) -> Vec<Pid> {
        let Some(child) = &self.child else {
            return vec![];
        };
        let postmaster = pid(child);
        let _ = kill(postmaster, Signal::SIGSTOP);
        let running = fs::read_dir("/proc").unwrap().flatten();
        let mut processes = vec![postmaster];
        processes.extend(running.filter_map(|entry| {
            let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
            // The command name can contain any character.
            let mut rest = stat.rsplit_once(") ")?.1.split(' ');
            let parent: i32 = rest.nth(1)?.parse().ok()?;
            let process: i32 = entry.file_name().to_str()?.parse().ok()?;
            (parent == postmaster.as_raw()).then(|| Pid::from_raw(process))
        }));
        processes
    }

    pub fn set_clock_offset(&self, seconds: f64) {
        assert!(
            self.options.movable_clock,
            "the server was started without `movable_clock`"
        );
        write_clock(&self.directory, &offset(seconds));
    }

    /// Freezes the clock at this time of a future day.
    pub fn freeze_clock(&self, time_of_day: Duration) {
        assert!(
            self.options.movable_clock,
            "the server was started without `movable_clock`"
        );
        write_clock(&self.directory, &frozen(time_of_day));
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        print_on_failure("PostgreSQL", &self.directory.join("log"));
        self.resume_processes();
        let Some(mut watchdog) = self.watchdog.take() else {
            return;
        };
        drop(watchdog.stdin.take());
        if let Some(mut child) = self.child.take() {
            let _ = child.wait();
        }
        let _ = watchdog.wait();
    }
}

#[derive(Debug)]
pub struct Database<'a> {
    server: &'a Postgres,
    name: String,
}

impl Database<'static> {
    /// A migrated database on the pooled server.
    pub async fn create() -> Self {
        Postgres::shared().await.database().await
    }

    pub async fn empty() -> Self {
        Postgres::shared().await.empty_database().await
    }
}

impl<'a> Database<'a> {
    /// Copies the database once all its connections have closed.
    pub async fn backup(&self) -> Database<'a> {
        // CREATE DATABASE would wait too, but blocks new connections meanwhile. A stopped service's
        // pool that is still connecting then keeps its other connections open until the wait fails.
        let sql = self.server.connect("postgres").await;
        eventually("all connections to close", async || {
            let sessions = "SELECT FROM pg_stat_activity WHERE datname = $1";
            let sessions = sql.query(sessions, &[&self.name]).await.unwrap();
            sessions.is_empty().then_some(())
        })
        .await;
        self.server.new_database(&self.name).await
    }
}

impl Database<'_> {
    pub fn url(&self) -> String {
        self.server.url(&self.name)
    }

    pub fn tcp_url(&self) -> String {
        self.server.tcp_url(&self.name)
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub async fn connect(&self) -> Client {
        self.server.connect(&self.name).await
    }
}

pub async fn connect(url: &str) -> Result<Client, tokio_postgres::Error> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

pub fn ledger_settings(url: &str) -> LedgerSettings {
    LedgerSettings {
        url: url.to_owned(),
        password: None,
        connections: 4,
        timeout: Duration::from_secs(10),
        memory: Millis::rounded_up(Duration::from_secs(600)),
        max_retention: Retention::largest(Millis::rounded_up(Duration::from_secs(30 * 86_400)))
            .into(),
    }
}

async fn migrate(url: &str) {
    let schema = Schema::at(&ledger_settings(url)).unwrap();
    schema.migrate().await.unwrap();
}

/// Makes a ledger that lacks migration V14 and those after it.
pub const UNDO_V14: &str = "DROP FUNCTION claimlock.check_timeline, claimlock.end_claim;
    DROP TABLE claimlock.timeline;
    DELETE FROM claimlock.schema_additions WHERE version >= 14";

/// Creates a role with the grants that docs/ledger.md lists.
pub async fn create_worker(sql: &Client, name: &str) {
    let page = crate::support::pages::page("ledger.md");
    let grants: String = page
        .lines()
        .filter(|line| line.starts_with("GRANT "))
        .collect();
    let create = format!("CREATE ROLE worker LOGIN; {grants}").replace("worker", name);
    sql.batch_execute(&create).await.unwrap();
}
