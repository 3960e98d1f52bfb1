//! An interactive bash on a pseudo-terminal, through util-linux's `script`.

use super::eventually;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};

/// Marks the end of the typed commands. No program prints it.
const END_MARKER: char = '\u{1e}';

/// Hangs up on drop.
#[derive(Debug)]
pub struct Terminal {
    child: Child,
    screen: PathBuf,
    consumed: usize,
}

impl Terminal {
    /// Only PATH is inherited from the test's environment.
    pub async fn open(directory: &Path, name: &str, grpc: SocketAddr) -> Self {
        let screen = directory.join(name);
        let mut command = Command::new("script");
        command
            .args(["--quiet", "--flush", "--command"])
            .arg("bash --norc --noprofile --noediting -i")
            .arg(&screen)
            .env_clear()
            .env("PATH", super::program::path())
            .env("HOME", directory)
            .env("SHELL", "/bin/sh")
            .env("LC_ALL", "C.UTF-8")
            .env("PS1", "")
            .env("PS2", "")
            .env("CLAIMLOCK_ENDPOINT", format!("http://{grpc}"))
            .current_dir(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .kill_on_drop(true);
        let mut terminal = Self {
            child: command.spawn().unwrap(),
            screen,
            consumed: 0,
        };
        terminal.type_lines("stty -echo\n").await;
        eventually("the shell", async || {
            terminal.text().contains(END_MARKER).then_some(())
        })
        .await;
        terminal.consumed = terminal.text().rfind(END_MARKER).unwrap() + 1;
        terminal
    }

    /// [`Terminal::output`] reports when these lines have finished.
    pub async fn type_lines(&mut self, lines: &str) {
        let keyboard = self.child.stdin.as_mut().unwrap();
        let typed = format!("{lines}printf '\\036'\n");
        let written = keyboard.write_all(typed.as_bytes()).await;
        written.unwrap();
    }

    /// The output that has not been consumed, and whether the typed commands have finished.
    pub fn output(&self) -> (String, bool) {
        let text = self.text();
        let new = &text[self.consumed..];
        match new.split_once(END_MARKER) {
            Some((output, _)) => (render(output), true),
            None => (render(new), false),
        }
    }

    pub fn consume_output(&mut self) {
        let text = self.text();
        let new = &text[self.consumed..];
        self.consumed += new.find(END_MARKER).unwrap_or(new.len());
    }

    /// Call this when the typed commands have finished, before typing more.
    pub fn consume_end_marker(&mut self) {
        self.consumed += END_MARKER.len_utf8();
    }

    /// The raw output. It only grows, except for a partly written character.
    fn text(&self) -> String {
        let bytes = fs::read(&self.screen).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// Drops overwritten text, such as a progress line.
fn render(printed: &str) -> String {
    let mut text = String::new();
    for line in printed.replace("\r\n", "\n").split_inclusive('\n') {
        let line = line.rsplit('\r').next().unwrap_or_default();
        text.push_str(&without_escapes(line));
    }
    text
}

/// Strips ANSI sequences, which run from an escape to the first letter.
fn without_escapes(line: &str) -> String {
    let mut parts = line.split('\u{1b}');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|c: char| c.is_ascii_alphabetic());
        text.push_str(end.map_or("", |end| &part[end + 1..]));
    }
    text
}
