//! A real gateway and server, with the test playing both the caller and the upstream.

use claimlock_conformance::child::{self, Process};
use claimlock_conformance::options::sibling_binary;
use claimlock_conformance::server::Server;
use std::cell::Cell;
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::{TcpListener, TcpStream};

thread_local! {
    /// The last message that this test has read.
    static LAST_MESSAGE: Cell<String> = Cell::default();
}

pub async fn in_time<T>(future: impl Future<Output = T>) -> T {
    let limited = tokio::time::timeout(Duration::from_secs(60), future);
    let result = limited.await;
    result.unwrap_or_else(|_| panic!("timed out; last saw: {}", LAST_MESSAGE.take()))
}

pub async fn eventually(mut condition: impl AsyncFnMut() -> bool) {
    in_time(async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// A request or response with a `Content-Length`, or only the head of any other.
#[derive(Debug)]
pub struct Message {
    pub start: String,
    headers: Vec<(String, String)>,
    pub body: String,
}

impl Message {
    pub fn all(&self, name: &str) -> Vec<&str> {
        let found = self.headers.iter().filter(|(it, _)| it == name);
        found.map(|(_, value)| value.as_str()).collect()
    }

    /// The status, followed by the kind of problem or by `replayed`.
    pub fn outcome(&self) -> String {
        let problem: serde_json::Value = serde_json::from_str(&self.body).unwrap_or_default();
        let kind = problem["type"]
            .as_str()
            .and_then(|it| it.rsplit('/').next());
        let replayed = (self.all("idempotency-replayed") == ["true"]).then_some("replayed");
        let outcome = format!(
            "{} {}",
            &self.start[9..12],
            kind.or(replayed).unwrap_or_default()
        );
        outcome.trim_end().to_owned()
    }
}

pub struct Wire<S = TcpStream>(pub BufReader<S>);

impl Wire {
    pub async fn open(to: SocketAddr, text: &str) -> Self {
        let mut wire = Self(BufReader::new(TcpStream::connect(to).await.unwrap()));
        wire.write(text).await;
        wire
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    pub async fn write(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).await.unwrap();
        self.0.flush().await.unwrap();
    }

    /// Empty once the connection is closed.
    pub async fn line(&mut self) -> String {
        let mut line = String::new();
        in_time(self.0.read_line(&mut line)).await.unwrap();
        line.trim_end().to_owned()
    }

    pub async fn read(&mut self) -> Message {
        let mut message = Message {
            start: self.line().await,
            headers: Vec::new(),
            body: String::new(),
        };
        while let Some((name, value)) = self.line().await.split_once(": ") {
            message
                .headers
                .push((name.to_lowercase(), value.to_owned()));
        }
        let length = message
            .all("content-length")
            .first()
            .map_or(0, |it| it.parse().unwrap());
        let mut body = (&mut self.0).take(length);
        in_time(body.read_to_string(&mut message.body))
            .await
            .unwrap();
        LAST_MESSAGE.set(format!("{message:?}"));
        message
    }

    pub async fn respond(mut self, status: u16) {
        self.write(&format!(
            "HTTP/1.1 {status} \r\nConnection: close\r\nContent-Length: 2\r\n\r\nok"
        ))
        .await;
    }
}

/// A request from the user `anna`. `headers` are separated by `|`.
pub fn request(start: &str, headers: &str) -> String {
    let lines = headers
        .split_terminator('|')
        .map(|line| format!("{line}\r\n"));
    let lines: String = lines.collect();
    format!(
        "{start} HTTP/1.1\r\nHost: shop.example\r\nX-User: anna\r\n{lines}Content-Length: 3\r\n\r\ntea"
    )
}

pub fn keyed(key: &str) -> String {
    request("POST /charges", &format!("Idempotency-Key: {key}"))
}

pub struct Gateway {
    pub process: Process,
    pub address: SocketAddr,
    admin: SocketAddr,
    _log: TempDir,
}

impl Gateway {
    pub async fn start(server: &Server, upstream: &str, flags: &[&str]) -> Self {
        let mut command = child::command(&[sibling_binary("claimlock").unwrap()]).unwrap();
        let has_scope = flags.iter().any(|flag| flag.starts_with("--scope"));
        command
            .args([
                "gateway",
                "--listen=127.0.0.1:0",
                "--admin-listen=127.0.0.1:0",
                "--upstream",
                upstream,
            ])
            .arg(format!("--endpoint=http://{}", server.grpc()))
            .args((!has_scope).then_some("--scope-header=x-user"))
            .args(flags)
            .stdout(Stdio::piped());
        let log = tempfile::tempdir().unwrap();
        let mut process = Process::start(command, &log.path().join("log")).unwrap();
        let mut lines = BufReader::new(process.child.stdout.take().unwrap()).lines();
        let mut next_address = async || {
            let line = in_time(lines.next_line()).await.unwrap();
            let line = line.unwrap_or_else(|| panic!("{}", process.log()));
            line.rsplit('/').next().unwrap().parse().unwrap()
        };
        let (address, admin) = (next_address().await, next_address().await);
        Self {
            process,
            address,
            admin,
            _log: log,
        }
    }

    pub async fn send(&self, text: &str) -> Wire {
        Wire::open(self.address, text).await
    }

    /// The outcome of a request that must not reach the upstream.
    pub async fn outcome(&self, text: &str) -> String {
        self.send(text).await.read().await.outcome()
    }

    pub async fn admin(&self, path: &str) -> Message {
        Wire::open(self.admin, &request(&format!("GET {path}"), ""))
            .await
            .read()
            .await
    }

    pub async fn await_events(&self, outcome: &str, count: u32) {
        let sample = format!("events_total{{outcome=\"{outcome}\"}} {count}");
        self.await_metric(&sample).await;
    }

    pub async fn await_metric(&self, sample: &str) {
        let sample = format!("claimlock_gateway_{sample}");
        eventually(async || {
            self.admin("/metrics")
                .await
                .body
                .lines()
                .any(|line| line == sample)
        })
        .await;
    }
}

pub async fn server() -> Server {
    let program = sibling_binary("claimlock").unwrap();
    Server::start(&program, &[]).await.unwrap()
}

pub struct Stack {
    pub gateway: Gateway,
    pub upstream: TcpListener,
    pub server: Server,
}

impl Stack {
    pub async fn start(flags: &[&str]) -> Self {
        Self::on(server().await, flags).await
    }

    pub async fn on(server: Server, flags: &[&str]) -> Self {
        let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", upstream.local_addr().unwrap());
        let gateway = Gateway::start(&server, &url, flags).await;
        Self {
            gateway,
            upstream,
            server,
        }
    }

    pub async fn accept(&self) -> Wire {
        Wire(BufReader::new(
            in_time(self.upstream.accept()).await.unwrap().0,
        ))
    }

    /// Returns the caller's and the upstream's connections, and the request that arrived.
    pub async fn begin(&self, text: &str) -> (Wire, Wire, Message) {
        let caller = self.gateway.send(text).await;
        loop {
            let mut upstream = self.accept().await;
            let received = upstream.read().await;
            // The pool may open a spare connection and close it unused.
            if !received.start.is_empty() {
                return (caller, upstream, received);
            }
        }
    }

    /// Responds with `head`, a status and headers separated by `|`, and returns the caller's copy.
    pub async fn exchange(&self, text: &str, head: &str) -> Message {
        let (mut caller, mut upstream, _) = self.begin(text).await;
        let response = format!("HTTP/1.1 {head}|Connection: close|Content-Length: 2||ok");
        upstream.write(&response.replace('|', "\r\n")).await;
        caller.read().await
    }

    /// Runs the CLI against the server, and returns its output.
    pub async fn cli(&self, words: &str) -> String {
        let mut command = child::command(&[sibling_binary("claimlock").unwrap()]).unwrap();
        command.env(
            "CLAIMLOCK_ENDPOINT",
            format!("http://{}", self.server.grpc()),
        );
        let output = in_time(command.args(words.split(' ')).output())
            .await
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Sends a request that must reach the upstream, and returns it as it arrived.
    pub async fn forward(&self, text: &str) -> Message {
        let (mut caller, upstream, received) = self.begin(text).await;
        upstream.respond(201).await;
        assert_eq!(caller.read().await.outcome(), "201", "{text}");
        received
    }
}
