//! Creates and configures a data directory.

use super::{Postgres, SUPERUSER, chown_to_postgres, program, run};
use crate::support::faketime::{offset, write_clock};
use nix::unistd::geteuid;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

impl Postgres {
    /// Fills the data directory. `initdb` runs once per PostgreSQL version; later servers copy its output.
    fn initialize(&self) {
        let version = run(program("initdb").arg("--version"));
        let version = version.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{version}{}", geteuid()));
        let copy = |from: &Path, to: &Path| run(Command::new("cp").arg("-a").args([from, to]));
        if cache.exists() {
            copy(&cache, &self.data());
            return;
        }
        run(program("initdb")
            .arg("--pgdata")
            .arg(self.data())
            .args(["--username", SUPERUSER, "--auth", "trust", "--encoding"])
            .args(["UTF8", "--locale", "C.UTF-8", "--no-sync"])
            .args(["--no-instructions", "--wal-segsize=1"]));
        let staging = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let staged = staging.path().join("data");
        copy(&self.data(), &staged);
        // The rename is atomic, and fails harmlessly if another test filled the cache first.
        let _ = fs::rename(staged, cache);
    }

    pub(super) fn create(&self) {
        self.initialize();

        let on = |is_on| if is_on { "on" } else { "off" };
        let mut conf = format!(
            "listen_addresses = '127.0.0.1'\n\
             max_connections = 300\n\
             shared_buffers = 64MB\n\
             max_wal_size = 64MB\n\
             timezone = 'UTC'\n\
             fsync = {fsync}\n\
             full_page_writes = {fsync}\n\
             synchronous_commit = {fsync}\n",
            fsync = on(self.options.fsync),
        );
        if let Some(certificates) = &self.options.tls {
            self.install_certificates(certificates);
            conf.push_str(
                "ssl = on\nssl_cert_file = 'server.pem'\nssl_key_file = 'server.key'\n\
                 ssl_ca_file = 'ca.pem'\n",
            );
        }
        for line in &self.options.conf {
            conf.push_str(line);
            conf.push('\n');
        }
        let append = |name: &str, text: &str| {
            let file = File::options().append(true).open(self.data().join(name));
            let mut file = file.unwrap();
            file.write_all(text.as_bytes()).unwrap();
        };
        append("postgresql.conf", &conf);
        let hba = self.data().join("pg_hba.conf");
        let rest = fs::read_to_string(&hba).unwrap();
        fs::write(hba, format!("{}\n{rest}", self.options.hba.join("\n"))).unwrap();
        write_clock(&self.directory, &offset(0.0));
    }

    /// A running server uses them after a restart.
    pub fn install_certificates(&self, certificates: &Path) {
        for name in ["server.pem", "server.key", "ca.pem"] {
            let copy = self.data().join(name);
            fs::copy(certificates.join(name), &copy).unwrap();
            fs::set_permissions(&copy, fs::Permissions::from_mode(0o600)).unwrap();
            chown_to_postgres(&copy);
        }
    }
}
