//! A real PgBouncer in front of a test's PostgreSQL.

use super::postgres::{Postgres, chown_to_postgres, connect, unprivileged};
use super::{eventually, free_port};
use claimlock_conformance::child::print_on_failure;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Stdio};

/// Kills the pooler and removes its directory when standard input closes.
const WATCHDOG: &str = r#"
trap '' INT TERM HUP
cat >/dev/null
kill -KILL "$(cat "$1/pid" 2>/dev/null)" 2>/dev/null
rm -rf "$1"
"#;

/// Killed on drop, or when this process exits.
#[derive(Debug)]
pub struct Pgbouncer {
    directory: PathBuf,
    port: u16,
    child: Option<Child>,
    watchdog: Child,
}

impl Pgbouncer {
    /// In transaction mode, with this many server connections per database.
    pub async fn start(server: &Postgres, connections: u32) -> Self {
        Self::with_mode(server, "transaction", connections).await
    }

    /// `mode` is `transaction`, `statement` or `session`.
    pub async fn with_mode(server: &Postgres, mode: &str, connections: u32) -> Self {
        let directory = tempfile::Builder::new()
            .prefix("pgbouncer-")
            .tempdir()
            .unwrap()
            .keep();
        let watchdog = unprivileged("sh")
            .args(["-c", WATCHDOG, "watchdog"])
            .arg(&directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .unwrap();
        let mut pooler = Self {
            directory,
            port: free_port(),
            child: None,
            watchdog,
        };
        pooler.configure(server, mode, connections);
        pooler.start_again().await;
        pooler
    }

    fn configure(&self, server: &Postgres, mode: &str, connections: u32) {
        let directory = self.directory.display();
        let mut conf = format!(
            "[databases]\n\
             * = host={server} port={server_port}\n\
             [pgbouncer]\n\
             listen_addr = 127.0.0.1\n\
             listen_port = {port}\n\
             unix_socket_dir =\n\
             auth_type = trust\n\
             auth_file = {directory}/users\n\
             pidfile = {directory}/pid\n\
             pool_mode = {mode}\n\
             default_pool_size = {connections}\n\
             server_login_retry = 1\n\
             max_client_conn = 500\n",
            server = server.directory().display(),
            server_port = server.port(),
            port = self.port,
        );
        // Since 1.24, it hides a change of backend from prepared statements by default.
        if version() >= vec![1, 24] {
            conf += "max_prepared_statements = 0\n";
        }
        for (name, text) in [("conf", conf.as_str()), ("users", "\"postgres\" \"\"\n")] {
            let path = self.directory.join(name);
            fs::write(&path, text).unwrap();
            chown_to_postgres(&path);
        }
        chown_to_postgres(&self.directory);
    }

    /// Starts a killed pooler on the same port.
    pub async fn start_again(&mut self) {
        let log = fs::File::options()
            .append(true)
            .create(true)
            .open(self.directory.join("log"))
            .unwrap();
        let child = unprivileged(program())
            .arg(self.directory.join("conf"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .process_group(0)
            .spawn();
        self.child = Some(child.expect("PgBouncer is missing: scripts/install-needs.sh pgbouncer"));
        eventually("the pooler to respond", async || {
            connect(&self.url("postgres")).await.ok().map(|_| ())
        })
        .await;
    }

    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
        let _ = fs::remove_file(self.directory.join("pid"));
    }

    pub fn url(&self, database: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{database}", self.port)
    }
}

impl Drop for Pgbouncer {
    fn drop(&mut self) {
        print_on_failure("PgBouncer", &self.directory.join("log"));
        self.kill();
        drop(self.watchdog.stdin.take());
        let _ = self.watchdog.wait();
    }
}

/// On Debian, it is not on most users' PATH.
fn program() -> &'static str {
    ["/usr/sbin/pgbouncer", "/usr/bin/pgbouncer"]
        .into_iter()
        .find(|path| fs::exists(path).is_ok_and(|exists| exists))
        .unwrap_or("pgbouncer")
}

fn version() -> Vec<u32> {
    let output = unprivileged(program()).arg("--version").output();
    let output = output.expect("PgBouncer is missing: scripts/install-needs.sh pgbouncer");
    let text = String::from_utf8(output.stdout).unwrap();
    let parts = text.split([' ', '.', '\n']).skip(1);
    parts.map_while(|part| part.parse().ok()).collect()
}
