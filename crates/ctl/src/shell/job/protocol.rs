//! Messages between the wrapper and the supervisor: lines of JSON over two pipes.

use std::fs::OpenOptions;
use std::io;
use std::marker::PhantomData;
use std::os::fd::{OwnedFd, RawFd};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use rustix::time::{ClockId, clock_gettime};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::unix::pipe::{Receiver, Sender};

/// The time allowed for finding and killing the processes of a job.
pub(crate) const KILL_MARGIN: Duration = Duration::from_millis(250);

/// The monotonic clock, which both processes share. `Instant` cannot be sent to another process.
pub(super) fn now() -> Duration {
    let time = clock_gettime(ClockId::Monotonic);
    time.try_into()
        .expect("the monotonic clock is not negative")
}

/// Converts to the clock of [`now`]. A stall between the two readings makes the result earlier, which is safe.
pub(super) fn to_shared(instant: Instant) -> Duration {
    let (shared, local) = (now(), Instant::now());
    (shared + instant.saturating_duration_since(local))
        .saturating_sub(local.saturating_duration_since(instant))
}

/// When and how a job is stopped.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(crate) struct Terms {
    pub(crate) lease: Duration,
    /// The longest time between SIGTERM and SIGKILL.
    pub(crate) kill_after: Duration,
    pub(crate) on_expiry: OnExpiry,
}

impl Terms {
    /// How long before the next holder could start the job must be stopped. Also the interval between lease updates.
    pub(super) fn margin(&self) -> Duration {
        (self.lease / 10).min(KILL_MARGIN)
    }
}

/// What happens to a job whose lease has not been renewed in time.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum OnExpiry {
    /// An expired lock cannot be renewed, and has no other holder for this long.
    Terminate { lock_delay: Duration },
    /// An expired claim can be taken over at once, but can be renewed if it was not.
    Pause,
    /// An uncertain claim is never taken over.
    Continue,
}

/// From the wrapper to the supervisor.
#[derive(Deserialize, Serialize)]
pub(super) enum Control {
    /// The first message, with the expiry time of the lease.
    Start(Terms, Duration),
    /// The lease expires at this time.
    Lease(Duration),
    /// The wrapper received a signal, alone or with its whole process group.
    Signal {
        number: i32,
        to_group: bool,
    },
    /// Send SIGTERM now and SIGKILL later.
    Terminate,
    Kill,
    /// The command exited by itself: leave its background processes running.
    Detach,
}

/// From the supervisor to the wrapper.
#[derive(Deserialize, Serialize)]
pub(super) enum Event {
    /// With the `errno`. The last message.
    NotStarted(i32),
    /// With the command's wait status. Other processes may remain.
    Exited(i32),
    /// The job is being terminated because its lease expired.
    Expired,
    Killing,
    /// The last message.
    Done,
}

/// One side of the connection.
pub(super) struct Channel<Out, In> {
    sender: Sender,
    receiver: Lines<BufReader<Receiver>>,
    messages: PhantomData<(Out, In)>,
}

impl<Out: Serialize, In: DeserializeOwned> Channel<Out, In> {
    /// Returns one side, and the read and write descriptors of the other, which child processes inherit.
    pub(super) fn open() -> io::Result<(Self, [OwnedFd; 2])> {
        let (reader, remote_writer) = io::pipe()?;
        let (remote_reader, writer) = io::pipe()?;
        let remote: [OwnedFd; 2] = [remote_reader.into(), remote_writer.into()];
        for descriptor in &remote {
            fcntl(descriptor, FcntlArg::F_SETFD(FdFlag::empty()))?;
        }
        Ok((Self::new(reader.into(), writer.into())?, remote))
    }

    /// Reopens the inherited descriptors, which needs no unsafe code and keeps them from the job.
    pub(super) fn inherit(reader: RawFd, writer: RawFd) -> io::Result<Self> {
        let directory = if cfg!(target_os = "linux") {
            "/proc/self/fd"
        } else {
            "/dev/fd"
        };
        let reopen = |descriptor: RawFd, write: bool| -> io::Result<OwnedFd> {
            let path = format!("{directory}/{descriptor}");
            let file = OpenOptions::new().read(!write).write(write).open(path)?;
            nix::unistd::close(descriptor)?;
            Ok(file.into())
        };
        Self::new(reopen(reader, false)?, reopen(writer, true)?)
    }

    fn new(reader: OwnedFd, writer: OwnedFd) -> io::Result<Self> {
        Ok(Self {
            sender: Sender::from_owned_fd(writer)?,
            receiver: BufReader::new(Receiver::from_owned_fd(reader)?).lines(),
            messages: PhantomData,
        })
    }

    /// Ignores a failure: [`Self::receive`] reports that the other side has exited.
    pub(super) async fn send(&mut self, message: &Out) {
        let line = serde_json::to_string(message).expect("messages are plain data") + "\n";
        let _ = self.sender.write_all(line.as_bytes()).await;
    }

    /// `None` once the other side has exited. Cancel safe.
    pub(super) async fn receive(&mut self) -> Option<In> {
        serde_json::from_str(&self.receiver.next_line().await.ok()??).ok()
    }
}
