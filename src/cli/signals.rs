//! Signals that are for the command which runs, and so far for the program that waits to run it.

use std::fs;
use std::io;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::unistd::{Pid, getsid};
use signal_hook::consts::{
    SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGTTIN, SIGTTOU, SIGUSR1, SIGUSR2,
};
use signal_hook::iterator::exfiltrator::WithOrigin;
use signal_hook::iterator::{Handle, SignalsInfo};
use signal_hook::low_level::siginfo::Cause;
use tokio::sync::mpsc;

use super::exit;

const PASSED_ON: [i32; 6] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2];
/// The signals that request a process to stop.
pub(super) const STOP_SIGNALS: [i32; 4] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM];

/// Why there is none.
pub(super) const TOLD_TO_END: &str = "told to end before the service answered";
/// How long an answer is still waited for.
const STILL_WAITS: Duration = Duration::from_secs(2);

/// A signal and its origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Received {
    pub(super) signal: i32,
    /// The terminal sent it to every process in the foreground group.
    pub(super) to_group: bool,
    pub(super) sender: Option<Pid>,
}

impl Received {
    /// That of a program which ends because of it.
    pub(super) fn exit_code(self) -> ExitCode {
        exit::of_signal(self.signal)
    }
}

/// Takes signals from now on, instead of what they do by default. One that is ignored, as under `nohup` and after a
/// script's `&`, stays so, for the command too.
pub(super) struct Signals {
    received: mpsc::Receiver<Received>,
    handle: Handle,
    stop_requested: Arc<AtomicBool>,
    ctrl_c: bool,
}

impl Signals {
    pub(super) fn listen() -> io::Result<Self> {
        let ignored = ignored();
        let taken = PASSED_ON.iter().filter(|signal| !ignored.contains(signal));
        let mut signals = SignalsInfo::<WithOrigin>::new(taken)?;
        let handle = signals.handle();
        let stop_requested = Arc::new(AtomicBool::new(false));
        for signal in STOP_SIGNALS
            .iter()
            .filter(|signal| !ignored.contains(signal))
        {
            signal_hook::flag::register(*signal, stop_requested.clone())?;
        }
        // More than a person sends before the command has one; further ones say nothing new.
        let (tell, received) = mpsc::channel(64);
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
                    let _ = tell.try_send(received);
                }
            })?;
        Ok(Self {
            received,
            handle,
            stop_requested,
            ctrl_c: false,
        })
    }

    /// Whether one of [`STOP_SIGNALS`] has arrived. The signal handler sets this; [`Self::next`] can lag behind the exit of
    /// a job that received the same Ctrl-C.
    pub(super) fn stop_requested(&self) -> bool {
        self.stop_requested.load(Ordering::SeqCst)
    }

    /// What the service says when the command has ended. None where this program is told to end before, and for a while after: the
    /// command may have ended by that very signal, and be done.
    pub(super) async fn unless_told_to_end<T>(
        &mut self,
        asked: impl Future<Output = T>,
    ) -> Option<T> {
        let told = async {
            self.next().await;
            tokio::time::sleep(STILL_WAITS).await;
        };
        tokio::select! {
            biased;
            answer = asked => Some(answer),
            () = told => None,
        }
    }

    /// Dies of SIGINT if Ctrl-C caused this exit code. A calling script continues after a plain exit with 130.
    pub(super) fn propagate_ctrl_c(&self, code: ExitCode) {
        // PID 1 cannot die of its own signal.
        if self.ctrl_c && code == exit::of_signal(SIGINT) && std::process::id() != 1 {
            let _ = signal_hook::low_level::emulate_default_handler(SIGINT);
        }
    }

    /// The next signal. Safe to drop and to ask again.
    pub(super) async fn next(&mut self) -> Received {
        match self.received.recv().await {
            Some(received) => {
                self.ctrl_c |= received.signal == SIGINT && received.to_group;
                received
            }
            // The thread ends with this value alone.
            None => std::future::pending().await,
        }
    }
}

impl Drop for Signals {
    fn drop(&mut self) {
        self.handle.close();
    }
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

/// The signals that this program was started with as ignored, where the system tells.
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
    async fn a_signal_that_ended_the_command_does_not_keep_its_result_from_being_stored() {
        let mut signals = Signals::listen().expect("it takes signals");
        raise(Signal::SIGUSR2).expect("it is taken");
        let stored = async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            "stored"
        };
        assert_eq!(signals.unless_told_to_end(stored).await, Some("stored"));
        raise(Signal::SIGUSR2).expect("it is taken");
        let never = std::future::pending::<()>();
        assert_eq!(signals.unless_told_to_end(never).await, None);
    }
}
