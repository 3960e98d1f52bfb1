//! The process of the order service under test.

use super::case::Send;
use super::failed;
use super::text::Names;
use super::wire::{End, Exchange, Response};
use crate::child::{self, Process};
use crate::failed::{Context as _, Result};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::task::JoinHandle;

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// For routes without the middleware.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The start of its first line of output.
const ANNOUNCEMENT: &str = "listening on http://";

/// Killed on drop, with its descendants.
#[derive(Debug)]
pub struct Orders {
    pub addr: SocketAddr,
    process: Process,
    output: JoinHandle<()>,
}

impl Orders {
    /// Starts it, and waits until it listens.
    pub async fn start(
        command: &[String],
        claimlock: SocketAddr,
        call_timeout: Duration,
        log: &Path,
    ) -> Result<Self> {
        let mut command = child::command(command).ok_or_else(|| failed!("no command"))?;
        command
            .env("PORT", "0")
            .env("CLAIMLOCK_TENANT", "")
            .env("CLAIMLOCK_ENDPOINT", format!("http://{claimlock}"))
            .env(
                "CLAIMLOCK_CALL_TIMEOUT",
                call_timeout.as_secs_f64().to_string(),
            )
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let mut process = Process::start(command, log)?;
        let stdout = process.child.stdout.take().expect("it is piped");
        let mut lines = BufReader::new(stdout).lines();
        let first = tokio::time::timeout(START_TIMEOUT, lines.next_line()).await;
        let error = match first {
            Ok(Ok(Some(line))) => match address(&line) {
                Some(addr) => {
                    // Later output must not fill the pipe.
                    let output =
                        tokio::spawn(
                            async move { while let Ok(Some(_)) = lines.next_line().await {} },
                        );
                    return Ok(Self {
                        addr,
                        process,
                        output,
                    });
                }
                None => failed!("its first line is {line:?}, not {ANNOUNCEMENT}127.0.0.1:PORT"),
            },
            Ok(_) => failed!("exited without printing its address"),
            Err(_) => failed!("printed nothing within {START_TIMEOUT:?}"),
        };
        Err(error.prefix("the order service").with(process.log()))
    }

    /// Sends SIGKILL, and waits for the exit.
    pub(super) async fn kill(self) -> Result<()> {
        let Self {
            process, output, ..
        } = self;
        process.kill().await?;
        output.await.context("cannot read its output")
    }
}

fn address(line: &str) -> Option<SocketAddr> {
    line.strip_prefix(ANNOUNCEMENT)?
        .trim_end_matches('/')
        .parse()
        .ok()
}

/// Requests an unprotected route, of the order service or the server.
pub(super) async fn fetch(addr: SocketAddr, method: &str, path: &str) -> Result<Response> {
    let send = Send {
        method: method.to_owned(),
        to: path.to_owned(),
        keys: Some(Vec::new()),
        empty: true,
        ..Send::default()
    };
    let request = send.request(addr, Names { id: 0, order: None })?;
    let ended = Exchange::start(addr, request).ends(RESPONSE_TIMEOUT).await;
    match ended.end {
        End::Complete(response) => Ok(response),
        End::Broken(why) => Err(failed!("{method} {path}: {why}")),
    }
}

/// Like [`fetch`], but requires this status and returns the body.
pub(super) async fn fetch_body(
    addr: SocketAddr,
    method: &str,
    path: &str,
    status: u16,
) -> Result<Vec<u8>> {
    let response = fetch(addr, method, path).await?;
    if response.status == status {
        return Ok(response.body);
    }
    Err(failed!(
        "{method} {path} returned {}, not {status}",
        response.status
    ))
}
