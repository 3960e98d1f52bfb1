//! Streams a command's output and captures it up to a size limit.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::process::{ChildStderr, ChildStdout};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::signals::{READER_GRACE, Signals};
use crate::terminal::output::note;

/// A background process can keep the pipe open after the command exits. From then on, this much
/// idle time counts as the end of the output.
const IDLE_TIMEOUT: Duration = Duration::from_millis(200);
/// A background process can also write forever. This limits the total wait for more output, and the
/// elapsed time once more than a full pipe has been read.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_PIPE_CAPACITY: usize = 1024 * 1024;
const BUFFER_SIZE: usize = 64 * 1024;

#[derive(Debug, Default)]
pub(super) struct CapturedOutput {
    pub(super) stdout: Vec<u8>,
    pub(super) stderr: Vec<u8>,
    /// The output exceeded the limit, so both buffers are empty.
    pub(super) over_limit: bool,
}

/// Forwards one stream and returns the captured bytes.
type CopyTask = JoinHandle<Vec<u8>>;

/// A capture in progress.
pub(super) struct Capture {
    copies: Option<(CopyTask, CopyTask)>,
    control: CopyControl,
    limit: usize,
    total: Arc<AtomicUsize>,
}

/// Notifications for the copy tasks.
#[derive(Clone, Default)]
struct CopyControl {
    /// The command has exited.
    ended: CancellationToken,
    /// Stop waiting for a blocked reader.
    stop_forwarding: CancellationToken,
}

impl Capture {
    pub(super) fn start(output: Option<(ChildStdout, ChildStderr)>, limit: usize) -> Self {
        let control = CopyControl::default();
        let total = Arc::new(AtomicUsize::new(0));
        let copies = output.map(|(stdout, stderr)| {
            let copy = |from, to| pass_through(from, to, limit, total.clone(), control.clone());
            (
                tokio::spawn(copy(
                    Box::new(stdout) as Source,
                    Box::new(tokio::io::stdout()) as Target,
                )),
                tokio::spawn(copy(Box::new(stderr), Box::new(tokio::io::stderr()))),
            )
        });
        Self {
            copies,
            control,
            limit,
            total,
        }
    }

    /// Drains the pipes after the command has exited. Forwarding stops after `limit`, or soon
    /// after a signal, so that a blocked reader cannot prevent the exit.
    pub(super) async fn finish(
        self,
        signals: &mut Signals,
        limit: Option<Duration>,
    ) -> CapturedOutput {
        self.control.ended.cancel();
        let copies = async {
            match self.copies {
                Some((stdout, stderr)) => tokio::join!(stdout, stderr),
                None => (Ok(Vec::new()), Ok(Vec::new())),
            }
        };
        let give_up = async {
            let signalled = async {
                signals.next().await;
                tokio::time::sleep(READER_GRACE).await;
            };
            let limit = limit.unwrap_or(Duration::MAX).max(READER_GRACE);
            let _ = tokio::time::timeout(limit, signalled).await;
            self.control.stop_forwarding.cancel();
            std::future::pending().await
        };
        let (stdout, stderr) = tokio::select! {
            copies = copies => copies,
            never = give_up => never,
        };
        if self.control.stop_forwarding.is_cancelled() {
            note("interrupted while forwarding the command's output; its end may be missing");
        }
        if self.total.load(Ordering::Relaxed) > self.limit {
            return CapturedOutput {
                over_limit: true,
                ..CapturedOutput::default()
            };
        }
        CapturedOutput {
            stdout: stdout.unwrap_or_default(),
            stderr: stderr.unwrap_or_default(),
            over_limit: false,
        }
    }
}

type Source = Box<dyn AsyncRead + Send + Unpin>;
type Target = Box<dyn AsyncWrite + Send + Unpin>;

async fn pass_through(
    mut from: Source,
    mut to: Target,
    limit: usize,
    total: Arc<AtomicUsize>,
    control: CopyControl,
) -> Vec<u8> {
    let mut kept = Vec::new();
    let mut buffer = vec![0; BUFFER_SIZE];
    let mut pipe_open = true;
    let mut drain = None;
    loop {
        let read = from.read(&mut buffer);
        let read = if control.ended.is_cancelled() {
            drain.get_or_insert_with(Drain::new).next(read).await
        } else {
            tokio::select! {
                biased;
                read = read => read.ok(),
                () = control.ended.cancelled() => continue,
            }
        };
        let Some(length @ 1..) = read else { break };
        let printed = &buffer[..length];
        if pipe_open {
            // Keep capturing after the reader closes, because the result must still be stored.
            pipe_open = tokio::select! {
                is_written = write(&mut to, printed) => is_written,
                () = control.stop_forwarding.cancelled() => false,
            };
        }
        if total.fetch_add(length, Ordering::Relaxed) + length > limit {
            kept = Vec::new();
        } else {
            kept.extend_from_slice(printed);
        }
    }
    kept
}

async fn write(to: &mut Target, printed: &[u8]) -> bool {
    let written = async {
        to.write_all(printed).await?;
        to.flush().await
    };
    match written.await {
        Ok(()) => true,
        Err(error) => {
            // A reader such as `head` may close the pipe early.
            if error.kind() != io::ErrorKind::BrokenPipe {
                note(format_args!("cannot forward the command's output: {error}"));
            }
            false
        }
    }
}

/// Limits reads after the command has exited, when background processes may still be writing.
struct Drain {
    since: Instant,
    bytes_read: usize,
    waited: Duration,
}

impl Drain {
    fn new() -> Self {
        Self {
            since: Instant::now(),
            bytes_read: 0,
            waited: Duration::ZERO,
        }
    }

    /// Returns the length of the next read, or `None` once a limit is reached.
    async fn next(&mut self, read: impl Future<Output = io::Result<usize>>) -> Option<usize> {
        let is_enough = self.bytes_read > MAX_PIPE_CAPACITY && self.since.elapsed() > DRAIN_TIMEOUT;
        if is_enough || self.waited > DRAIN_TIMEOUT {
            return None;
        }
        let waits_since = Instant::now();
        let length = tokio::time::timeout(IDLE_TIMEOUT, read).await.ok()?.ok()?;
        self.waited += waits_since.elapsed();
        self.bytes_read += length;
        Some(length)
    }
}
