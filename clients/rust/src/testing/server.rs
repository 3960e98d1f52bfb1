//! A throwaway server for an application's tests.

use crate::{BadSettings, Client, Settings};
use std::io::{self, BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Cleans up when its input closes, which also happens if the test process is killed.
const SUPERVISOR: &str = r#"
directory=$(mktemp -d) || exit
exec 3<&0
env -i PATH="$PATH" HOME="$directory" CLAIMLOCK_REFUSE_CLAIMS_AFTER_DATA_LOSS=false \
  CLAIMLOCK_EMBEDDED_FSYNC=everysec CLAIMLOCK_EXIT_ON_STDIN_CLOSE=true \
  "${1:-${CLAIMLOCK_BIN:-claimlock}}" serve --data-dir "$directory/data" \
  --grpc-addr 127.0.0.1:0 --http-addr 127.0.0.1:0 --store-timeout 10s --drain-grace 0s --log-level error <&3 &
exec >/dev/null 2>&1
trap '' INT TERM
wait
rm -rf "$directory"
"#;

/// `claimlock serve` on free ports with an empty store. Dropping it stops it and deletes its data.
#[derive(Debug)]
pub struct TestServer {
    supervisor: Child,
    endpoint: String,
}

impl TestServer {
    /// Starts the binary that `CLAIMLOCK_BIN` names, or else `claimlock` from `PATH`.
    ///
    /// # Errors
    ///
    /// Fails if the server does not start. The cause is written to standard error.
    pub fn start() -> io::Result<Self> {
        Self::start_binary("")
    }

    /// Starts the given binary.
    ///
    /// # Errors
    ///
    /// See [`Self::start`].
    pub fn start_binary(path: impl AsRef<Path>) -> io::Result<Self> {
        let mut command = Command::new("sh");
        command
            .args(["-c", SUPERVISOR, "sh"])
            .arg(path.as_ref())
            .stdin(Stdio::piped());
        let mut server = Self {
            supervisor: command.stdout(Stdio::piped()).spawn()?,
            endpoint: String::new(),
        };
        let mut line = String::new();
        if let Some(output) = &mut server.supervisor.stdout {
            BufReader::new(output).read_line(&mut line)?;
        }
        let address = line.split(' ').find(|word| word.starts_with("127.0.0.1:"));
        let failure = "claimlock did not start; it needs to be in PATH or CLAIMLOCK_BIN";
        server.endpoint = format!("http://{}", address.ok_or(io::Error::other(failure))?);
        Ok(server)
    }

    /// Creates a client of this server's default tenant, whatever `CLAIMLOCK_TENANT` says.
    ///
    /// # Errors
    ///
    /// See [`Client::new`].
    pub fn client(&self) -> Result<Client, BadSettings> {
        Client::new(Settings {
            endpoint: self.endpoint.clone(),
            allow_empty_tenant: true,
            ..Settings::default()
        })
    }

    /// The URL for [`Settings::endpoint`].
    #[must_use]
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        // This closes the supervisor's input first.
        let _ = self.supervisor.wait();
    }
}
