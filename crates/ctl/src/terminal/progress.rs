//! A progress spinner, shown only if standard error is a terminal.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

const TICK: Duration = Duration::from_millis(100);

/// Cleared on drop.
pub struct Progress(ProgressBar);

impl Progress {
    /// A spinner with a message and the elapsed time.
    pub fn spinner() -> Self {
        Self::with_template("{spinner} {msg}; waited {elapsed}")
    }

    pub(crate) fn message_only() -> Self {
        Self::with_template("{spinner} {msg}")
    }

    fn with_template(template: &str) -> Self {
        if !io::stderr().is_terminal() {
            return Self(ProgressBar::hidden());
        }
        let bar = ProgressBar::new_spinner();
        let style = ProgressStyle::with_template(template);
        bar.set_style(style.expect("the templates are well-formed"));
        Self(bar)
    }

    /// Sets the message and advances the spinner once.
    pub(crate) fn update(&self, message: String) {
        self.0.set_message(message);
        self.0.tick();
    }

    /// Hides the spinner while `print` writes to the terminal.
    pub(crate) fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        self.0.suspend(print)
    }

    /// Sets the message and keeps the spinner turning.
    pub fn waiting_for(&self, message: String) {
        self.0.set_message(message);
        self.0.enable_steady_tick(TICK);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}
