//! Servers that outlive a test, so that the next test of the run need not start one.
//!
//! Each has a file with its address. A test holds an exclusive lock on that file while it uses the server.

use super::{Postgres, PostgresOptions, TEMPLATE, migrate};
use std::cell::Cell;
use std::fs::{self, File, TryLockError};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use tokio::sync::OnceCell;

// Each test has its own thread.
thread_local! {
    static SHARED: &'static OnceCell<Postgres> = Box::leak(Box::default());
    static SHARED_LOCK: Cell<Option<File>> = const { Cell::new(None) };
}

impl Postgres {
    /// The pooled server that this test holds until it ends. Do not change its settings.
    pub async fn shared() -> &'static Self {
        let take = async || {
            let mut server = Self::pooled(false).await;
            SHARED_LOCK.set(server.pool_lock.take());
            server
        };
        SHARED.with(|cell| *cell).get_or_init(take).await
    }

    /// An idle server of this run, or a new one. Do not stop it or change its settings.
    pub async fn pooled(movable_clock: bool) -> Self {
        let options = PostgresOptions {
            movable_clock,
            ..PostgresOptions::default()
        };
        let (run, runner) = current_run();
        let (path, lock) = lock_a_slot(&format!("postgres-{run}-{movable_clock}"));
        let entry = serde_json::from_slice::<(PathBuf, u16)>(&fs::read(&path).unwrap());
        let (directory, port) = match entry {
            Ok(address) => address,
            _ => Self::start_for(runner, options.clone()).await,
        };
        fs::write(path, serde_json::to_vec(&(&directory, port)).unwrap()).unwrap();
        let server = Self {
            options,
            directory,
            port,
            child: None,
            watchdog: None,
            pool_lock: Some(lock),
        };
        server.reset().await;
        server
    }

    /// Starts a server that runs until the process `runner` exits.
    #[expect(clippy::zombie_processes, reason = "it outlives this process")]
    async fn start_for(runner: u32, options: PostgresOptions) -> (PathBuf, u16) {
        let mut server = Self::with(options).await;
        server.create_database(TEMPLATE, "template0").await;
        migrate(&server.url(TEMPLATE)).await;
        let watchdog = server.watchdog.take().unwrap();
        writeln!(watchdog.stdin.unwrap(), "{runner}").unwrap();
        server.child = None;
        (server.directory.clone(), server.port)
    }

    /// Removes what the last test left behind.
    async fn reset(&self) {
        if self.options.movable_clock {
            self.set_clock_offset(0.0);
        }
        let client = self.connect("postgres").await;
        let list = "SELECT datname FROM pg_database WHERE starts_with(datname, 'test_')";
        for row in client.query(list, &[]).await.unwrap() {
            let drop = format!("DROP DATABASE {} WITH (FORCE)", row.get::<_, &str>(0));
            client.batch_execute(&drop).await.unwrap();
        }
    }
}

fn lock_a_slot(pool: &str) -> (PathBuf, File) {
    let try_lock = |slot| {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{pool}-{slot}"));
        let file = File::options()
            .append(true)
            .create(true)
            .open(&path)
            .unwrap();
        match file.try_lock() {
            Ok(()) => Some((path, file)),
            Err(TryLockError::WouldBlock) => None,
            Err(error) => panic!("{}: {error}", path.display()),
        }
    };
    (0..).find_map(try_lock).unwrap()
}

/// An id for this run, and the process that lasts as long as it: nextest, or this one under `cargo test`.
fn current_run() -> (String, u32) {
    static OWN_ID: std::sync::LazyLock<String> =
        std::sync::LazyLock::new(claimlock_client::new_token);
    match std::env::var_os("NEXTEST_RUN_ID") {
        Some(id) => (
            id.into_string().unwrap(),
            std::os::unix::process::parent_id(),
        ),
        None => (OWN_ID.clone(), std::process::id()),
    }
}
