//! Signal handling. Signals are forwarded to a running job; otherwise they interrupt the CLI.

use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fs, io};

use nix::unistd::{Pid, getsid};
use signal_hook::consts::{
    SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGTTIN, SIGTTOU, SIGUSR1, SIGUSR2,
};
use signal_hook::iterator::exfiltrator::WithOrigin;
use signal_hook::iterator::{Handle, SignalsInfo};
use signal_hook::low_level::siginfo::Cause;
use tokio::sync::mpsc;

use super::exit;

const FORWARDED: [i32; 6] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2];
/// The signals that request a process to stop.
pub(super) const STOP_SIGNALS: [i32; 4] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM];

/// The message for a request cancelled by [`Signals::unless_interrupted`].
pub(super) const INTERRUPTED: &str = "interrupted before the server responded";
/// Time to keep waiting for a response after a signal.
const RESPONSE_GRACE: Duration = Duration::from_secs(2);
/// Time allowed for a blocked reader of our output after a signal.
pub(super) const READER_GRACE: Duration = Duration::from_secs(1);

/// Set to the signal's number by the handlers of [`STOP_SIGNALS`], which remain installed until the process exits.
static STOP_REQUESTED: OnceLock<Arc<AtomicUsize>> = OnceLock::new();

/// A signal and its origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Received {
    pub(super) signal: i32,
    /// The terminal sent it to every process in the foreground group.
    pub(super) to_group: bool,
    pub(super) sender: Option<Pid>,
}

impl Received {
    /// The exit code of a process killed by this signal.
    pub(super) fn exit_code(self) -> ExitCode {
        exit::from_signal(self.signal)
    }
}

/// Intercepts signals. Those ignored at startup, as under `nohup` or after `&` in a script, stay
/// ignored here and in the command.
pub(super) struct Signals {
    received: mpsc::Receiver<Received>,
    handle: Handle,
    stop_requested: Arc<AtomicUsize>,
    ctrl_c: bool,
    sigterm: bool,
}

impl Signals {
    pub(super) fn listen() -> io::Result<Self> {
        let ignored = ignored();
        let handled = FORWARDED.iter().filter(|signal| !ignored.contains(signal));
        let mut signals = SignalsInfo::<WithOrigin>::new(handled)?;
        let handle = signals.handle();
        let stop_requested = STOP_REQUESTED.get_or_init(Arc::default).clone();
        for signal in STOP_SIGNALS
            .iter()
            .filter(|signal| !ignored.contains(signal))
        {
            signal_hook::flag::register_usize(*signal, stop_requested.clone(), *signal as usize)?;
        }
        // Signals beyond this backlog are redundant and can be dropped.
        let (queue, received) = mpsc::channel(64);
        std::thread::Builder::new()
            .name("signals".to_owned())
            .spawn(move || {
                for origin in signals.forever() {
                    let sender = origin.process.map(|process| Pid::from_raw(process.pid));
                    let received = Received {
                        signal: origin.signal,
                        // A hang-up goes only to the session leader.
                        to_group: matches!(origin.cause, Cause::Kernel)
                            && !(origin.signal == SIGHUP && getsid(None) == Ok(Pid::this())),
                        sender,
                    };
                    let _ = queue.try_send(received);
                }
            })?;
        Ok(Self {
            received,
            handle,
            stop_requested,
            ctrl_c: false,
            sigterm: false,
        })
    }

    /// Whether one of [`STOP_SIGNALS`] has arrived. The signal handler sets this; [`Self::next`] can lag behind the exit of
    /// a job that received the same Ctrl-C.
    pub(super) fn stop_requested(&self) -> bool {
        self.stop_signal().is_some()
    }

    /// The last of [`STOP_SIGNALS`] that has arrived.
    pub(super) fn stop_signal(&self) -> Option<i32> {
        let signal = self.stop_requested.load(Ordering::SeqCst);
        i32::try_from(signal).ok().filter(|signal| *signal != 0)
    }

    /// Whether [`Self::next`] has returned SIGTERM.
    pub(super) fn received_sigterm(&self) -> bool {
        self.sigterm
    }

    /// Awaits a request, or returns `None` shortly after a signal. The grace period matters because
    /// the same signal may have made the command finish, and its result should still be stored.
    pub(super) async fn unless_interrupted<T>(
        &mut self,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let interrupted = async {
            self.next().await;
            tokio::time::sleep(RESPONSE_GRACE).await;
        };
        tokio::select! {
            biased;
            response = request => Some(response),
            () = interrupted => None,
        }
    }

    /// Dies of SIGINT if Ctrl-C caused this exit code. A calling script continues after a plain exit with 130.
    pub(super) fn propagate_ctrl_c(&self, code: ExitCode) {
        // PID 1 cannot die of its own signal.
        if self.ctrl_c && code == exit::from_signal(SIGINT) && std::process::id() != 1 {
            let _ = signal_hook::low_level::emulate_default_handler(SIGINT);
        }
    }

    /// Waits for the next signal. Cancel safe.
    pub(super) async fn next(&mut self) -> Received {
        match self.received.recv().await {
            Some(received) => {
                self.ctrl_c |= received.signal == SIGINT && received.to_group;
                self.sigterm |= received.signal == SIGTERM;
                received
            }
            // The thread exits only when `self` is dropped.
            None => std::future::pending().await,
        }
    }
}

impl Drop for Signals {
    fn drop(&mut self) {
        self.handle.close();
    }
}

/// Runs a write that may block on a full pipe. An intercepted stop signal cannot end the process, so it ends the wait.
pub(super) fn write_unless_stopped(write: impl FnOnce() + Clone + Send + 'static) {
    let Some(stop_requested) = STOP_REQUESTED.get() else {
        return write();
    };
    let (done, finished) = std::sync::mpsc::channel();
    let in_thread = write.clone();
    let spawned = std::thread::Builder::new().spawn(move || {
        in_thread();
        let _ = done.send(());
    });
    if spawned.is_err() {
        return write();
    }
    while finished.recv_timeout(READER_GRACE) == Err(RecvTimeoutError::Timeout)
        && stop_requested.load(Ordering::SeqCst) == 0
    {}
}

/// Keeps the terminal from suspending this process. Unlike an ignored signal, a handler is not passed on to a command.
pub(super) fn prevent_suspension() -> io::Result<()> {
    let ignored = ignored();
    for signal in [SIGTSTP, SIGTTIN, SIGTTOU] {
        if !ignored.contains(&signal) {
            signal_hook::flag::register(signal, Arc::default())?;
        }
    }
    Ok(())
}

/// The signals that this process ignores. Empty without `/proc`.
fn ignored() -> Vec<i32> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    let mask = mask.unwrap_or_default();
    (1..=64)
        .filter(|signal| mask >> (signal - 1) & 1 == 1)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::signal::{Signal, raise};

    #[tokio::test]
    async fn signal_allows_a_grace_period() {
        let mut signals = Signals::listen().expect("handlers are installed");
        raise(Signal::SIGUSR2).expect("the signal is raised");
        let stored = async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            "stored"
        };
        assert_eq!(signals.unless_interrupted(stored).await, Some("stored"));
        raise(Signal::SIGUSR2).expect("the signal is raised");
        let never = std::future::pending::<()>();
        assert_eq!(signals.unless_interrupted(never).await, None);
    }
}
