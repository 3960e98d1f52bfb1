//! `--count-command`, the only evidence of how often the work ran.

use std::process::Stdio;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::terminal::humanize::short;

const POLL: Duration = Duration::from_millis(100);
const MAX_OUTPUT: u64 = 4096;

#[derive(Default)]
pub(super) struct Counter {
    command: String,
    settle: Duration,
    timeout: Duration,
    last: usize,
    /// Executions since the start.
    pub(super) total: usize,
}

impl Counter {
    pub(super) async fn start(
        command: String,
        settle: Duration,
        timeout: Duration,
    ) -> Result<Self, String> {
        let mut counter = Self {
            command,
            settle,
            timeout,
            ..Self::default()
        };
        counter.last = counter.read().await?;
        sleep(settle).await;
        if counter.read().await? != counter.last {
            return Err("changed without a request; exclude other traffic".into());
        }
        Ok(counter)
    }

    /// Waits for the expected executions and any late ones. Returns how many are new.
    pub(super) async fn added(&mut self, expected: usize) -> Result<usize, String> {
        let start = Instant::now();
        let (mut count, mut lag) = (self.read().await?, Duration::ZERO);
        while count - self.last < expected && lag < self.timeout {
            sleep(POLL).await;
            lag = start.elapsed();
            count = self.read().await?;
        }
        if count - self.last >= expected {
            // A duplicate's background job may be queued behind the expected one.
            self.settle = self.settle.max(2 * lag);
        }
        loop {
            sleep(self.settle).await;
            let previous = std::mem::replace(&mut count, self.read().await?);
            if count == previous || start.elapsed() > self.timeout {
                break;
            }
        }
        let added = count - std::mem::replace(&mut self.last, count);
        self.total += added;
        Ok(added)
    }

    async fn read(&self) -> Result<usize, String> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &self.command]).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut output = Vec::new();
        let finished = async {
            let mut group = ProcessGroup(command.spawn()?);
            let stdout = group.0.stdout.take().expect("standard output is piped");
            stdout.take(MAX_OUTPUT).read_to_end(&mut output).await?;
            group.0.wait().await
        };
        let status = timeout(self.timeout, finished).await;
        let status = status.map_err(|_| format!("timed out after {}", short(self.timeout)))?;
        let status = status.map_err(|error| format!("could not be run: {error}"))?;
        match (
            status.code(),
            String::from_utf8_lossy(&output).trim().parse(),
        ) {
            // `grep -c` exits with 1 when it prints 0.
            (Some(0), Ok(count)) | (Some(1), Ok(count @ 0)) => match count < self.last {
                true => Err(format!("fell from {} to {count}", self.last)),
                false => Ok(count),
            },
            (Some(0), Err(_)) => Err("must print only a whole number, like `wc -l < FILE`".into()),
            _ => Err(format!("failed with {status}")),
        }
    }
}

/// Kills an unfinished shell and its children on drop.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(id) = self.0.id() {
            let _ = killpg(Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
        }
    }
}
