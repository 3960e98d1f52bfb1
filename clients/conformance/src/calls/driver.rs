//! The process of a client's driver.

use crate::child::{self, Process};
use crate::failed::{Context as _, Failed, Result};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{ChildStdin, ChildStdout};
use tokio::sync::watch;
use tokio::task::JoinHandle;

const POLICY: &str = "onLeaseOver";

/// Killed on drop.
#[derive(Debug)]
pub struct Driver {
    process: Process,
    stdin: Option<ChildStdin>,
    /// The ID of the last command.
    last_id: Arc<AtomicU64>,
    output: watch::Receiver<Output>,
    reader: JoinHandle<()>,
}

#[derive(Debug, Default)]
struct Output {
    responses: BTreeMap<u64, Response>,
    events: Vec<Value>,
    /// A violation of the protocol.
    fault: Option<Failed>,
    ended: bool,
}

#[derive(Debug, Clone)]
pub struct Response {
    /// `ok` or `error`.
    pub result: std::result::Result<Value, Value>,
    pub at: Instant,
}

impl Driver {
    pub fn start(
        command: &[String],
        variables: &BTreeMap<String, String>,
        log: &Path,
    ) -> Result<Self> {
        let command = child::command(command);
        let mut command = command.ok_or_else(|| Failed::new("the driver's command is empty"))?;
        command
            .envs(variables)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = Process::start(command, log)?;
        let stdout = process.child.stdout.take().expect("it is piped");
        let (sender, output) = watch::channel(Output::default());
        let last_id = Arc::new(AtomicU64::new(0));
        let reader = tokio::spawn(read_output(stdout, Arc::clone(&last_id), sender));
        Ok(Self {
            stdin: process.child.stdin.take(),
            process,
            last_id,
            output,
            reader,
        })
    }

    /// Sends a command, and returns its ID. A claim's policy is TAKE_OVER unless the arguments
    /// have one, and `null` omits it.
    pub async fn send(&mut self, name: &str, mut arguments: Value) -> Result<u64> {
        if let ("begin" | "idempotent", Some(arguments)) = (name, arguments.as_object_mut())
            && arguments
                .entry(POLICY)
                .or_insert(json!("TAKE_OVER"))
                .is_null()
        {
            arguments.remove(POLICY);
        }
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let mut command = json!({"id": id, "do": name});
        if let (Some(command), Value::Object(arguments)) = (command.as_object_mut(), arguments) {
            command.extend(arguments);
        }
        let stdin = self.stdin.as_mut();
        let stdin = stdin.ok_or_else(|| Failed::new("the driver's standard input is closed"))?;
        let line = format!("{command}\n");
        let written = async {
            stdin.write_all(line.as_bytes()).await?;
            stdin.flush().await
        };
        match written.await {
            Ok(()) => Ok(id),
            Err(error) => {
                let fault = self.fault().unwrap_or_else(|| Failed::new(error));
                Err(fault.prefix("cannot send a command to the driver"))
            }
        }
    }

    /// Waits for the response to a command.
    pub async fn response(&mut self, id: u64, within: Duration) -> Result<Response> {
        let what = format!("the response to command {id}");
        self.wait_for(&what, within, |output| output.responses.get(&id).cloned())
            .await
    }

    pub fn try_response(&self, id: u64) -> Result<Option<Response>> {
        let output = self.output.borrow();
        match &output.fault {
            Some(fault) => Err(fault.clone()),
            None => Ok(output.responses.get(&id).cloned()),
        }
    }

    /// Waits for a matching event whose index is not in `consumed`.
    pub async fn event(
        &mut self,
        consumed: &[usize],
        within: Duration,
        wanted: impl Fn(&Value) -> bool,
    ) -> Result<(usize, Value)> {
        self.wait_for("the event", within, |output| {
            let mut events = output.events.iter().enumerate();
            let found = events.find(|(number, event)| !consumed.contains(number) && wanted(event));
            found.map(|(number, event)| (number, event.clone()))
        })
        .await
    }

    pub fn events(&self) -> Vec<Value> {
        self.output.borrow().events.clone()
    }

    /// The driver's violation of the protocol, if any.
    pub fn fault(&self) -> Option<Failed> {
        self.output.borrow().fault.clone()
    }

    /// Closes its standard input.
    pub fn close(&mut self) {
        self.stdin = None;
    }

    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// Waits for the exit code, which is `None` after a signal.
    pub async fn wait(&mut self, within: Duration) -> Result<Option<i32>> {
        let ended = tokio::time::timeout(within, self.process.child.wait()).await;
        let ended = ended.map_err(|_| Failed::new("the driver did not exit"))?;
        Ok(ended.context("cannot wait for the driver")?.code())
    }

    pub fn log(&self) -> String {
        self.process.log()
    }

    async fn wait_for<T>(
        &mut self,
        what: &str,
        within: Duration,
        find: impl Fn(&Output) -> Option<T>,
    ) -> Result<T> {
        let mut found = None;
        let is_done = |output: &Output| {
            found = find(output);
            found.is_some() || output.fault.is_some() || output.ended
        };
        let waited = tokio::time::timeout(within, self.output.wait_for(is_done)).await;
        let timed_out = || {
            let within = within.as_secs_f64();
            Failed::new(format!("{what} did not arrive within {within:.1} s"))
        };
        let fault = match waited {
            Ok(Ok(output)) => output.fault.clone(),
            Ok(Err(_)) => None,
            Err(_) => return Err(timed_out()),
        };
        let ended = || Failed::new(format!("the driver exited before {what} arrived"));
        match (fault, found) {
            (Some(fault), _) => Err(fault),
            (None, Some(found)) => Ok(found),
            (None, None) => Err(ended()),
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

async fn read_output(stdout: ChildStdout, last_id: Arc<AtomicU64>, sender: watch::Sender<Output>) {
    let mut lines = BufReader::new(stdout).lines();
    loop {
        let fault = match lines.next_line().await {
            Ok(Some(line)) => {
                let at = Instant::now();
                let mut parsed = Ok(());
                let last_id = last_id.load(Ordering::Relaxed);
                sender.send_modify(|output| parsed = output.parse(&line, at, last_id));
                parsed.err()
            }
            Ok(None) => break,
            Err(error) => Some(Failed::new(format!(
                "cannot read the driver's output: {error}"
            ))),
        };
        if let Some(fault) = fault {
            sender.send_modify(|output| output.fault = Some(fault));
            break;
        }
    }
    sender.send_modify(|output| output.ended = true);
}

impl Output {
    fn parse(&mut self, line: &str, at: Instant, last_id: u64) -> Result<()> {
        let invalid = |why: &str| Failed::new(format!("invalid driver output {line:?}: {why}"));
        let message: Value = serde_json::from_str(line).map_err(|_| invalid("not JSON"))?;
        if message.get("event").is_some_and(Value::is_string) {
            self.events.push(message);
            return Ok(());
        }
        let id = message.get("id").and_then(Value::as_u64);
        let id = id.ok_or_else(|| invalid("neither a response nor an event"))?;
        if !(1..=last_id).contains(&id) {
            return Err(invalid("unknown command ID"));
        }
        let result = match (message.get("ok"), message.get("error")) {
            (Some(ok), None) if ok.is_object() => Ok(ok.clone()),
            (None, Some(error)) if error.get("kind").is_some_and(Value::is_string) => {
                Err(error.clone())
            }
            _ => return Err(invalid("expected either ok or error")),
        };
        match self.responses.insert(id, Response { result, at }) {
            None => Ok(()),
            Some(_) => Err(invalid("duplicate response")),
        }
    }
}
