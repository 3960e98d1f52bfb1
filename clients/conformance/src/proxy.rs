//! A TCP proxy that injects network faults.

use serde::Deserialize;
use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};

/// The calls suite spells a mode in kebab case, and the HTTP suite in snake case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    Pass,
    /// Buffers both directions until the next [`Mode::Pass`].
    Hold,
    /// Accepts connections and keeps them open, but discards all data.
    #[serde(alias = "black_hole")]
    BlackHole,
    /// Forwards requests, and buffers replies until the next [`Mode::Pass`].
    #[serde(alias = "hold_replies")]
    HoldReplies,
    /// Forwards requests, and delays each reply by [`LATENESS`].
    LateReplies,
    /// Forwards requests, and discards replies.
    #[serde(alias = "swallow_replies")]
    SwallowReplies,
    /// Discards the data of the open connections forever, without closing them. New ones work.
    Strand,
    /// Closes all connections, and refuses new ones.
    Cut,
}

pub const LATENESS: Duration = Duration::from_millis(350);

/// What happens to the data in one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Forward,
    Delay,
    Buffer,
    Discard,
}

impl Mode {
    fn for_requests(self) -> Action {
        match self {
            Self::Pass
            | Self::HoldReplies
            | Self::LateReplies
            | Self::SwallowReplies
            | Self::Strand
            | Self::Cut => Action::Forward,
            Self::Hold => Action::Buffer,
            Self::BlackHole => Action::Discard,
        }
    }

    fn for_replies(self) -> Action {
        match self {
            Self::Pass | Self::Strand | Self::Cut => Action::Forward,
            Self::LateReplies => Action::Delay,
            Self::Hold | Self::HoldReplies => Action::Buffer,
            Self::BlackHole | Self::SwallowReplies => Action::Discard,
        }
    }
}

#[derive(Debug, Clone)]
pub enum Upstream {
    Unix(PathBuf),
    Tcp(SocketAddr),
    /// To the next address of a rotation.
    RoundRobin(Rotation),
}

/// The addresses that a balancer uses in turn. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Rotation(Arc<Mutex<VecDeque<SocketAddr>>>);

impl Rotation {
    /// Replaces the addresses. The first is used next.
    pub fn set(&self, addrs: VecDeque<SocketAddr>) {
        *self.0.lock().expect("rotation mutex poisoned") = addrs;
    }

    pub(crate) fn next(&self) -> Option<SocketAddr> {
        let mut addrs = self.0.lock().expect("rotation mutex poisoned");
        let next = addrs.pop_front()?;
        addrs.push_back(next);
        Some(next)
    }
}

/// Dropping it closes its connections.
///
/// A connection that lost data is closed at the next [`Mode::Pass`]. TCP never drops bytes in the middle of a stream, and a
/// reader would match replies to the wrong requests.
#[derive(Debug)]
pub struct Proxy {
    addr: SocketAddr,
    commands: mpsc::Sender<(Mode, oneshot::Sender<()>)>,
    task: JoinHandle<()>,
    passed: Forwarded,
    /// Bound but not listening, to reserve the port while connections are refused.
    _port: TcpSocket,
}

/// The request bytes that were forwarded to the server.
type Forwarded = Arc<Mutex<Vec<u8>>>;

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

impl Proxy {
    /// Starts a proxy on a free loopback port, in [`Mode::Pass`].
    pub fn start(upstream: Upstream) -> Self {
        let port = socket(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
        let addr = port.local_addr().expect("a bound address");
        let (commands, receiver) = mpsc::channel(1);
        let passed = Forwarded::default();
        let task = tokio::spawn(serve(
            addr,
            listen(addr),
            upstream,
            passed.clone(),
            receiver,
        ));
        Self {
            addr,
            commands,
            task,
            passed,
            _port: port,
        }
    }

    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    pub fn redis_url(&self) -> String {
        format!("redis://{}", self.addr)
    }

    /// The number of request bytes forwarded so far.
    pub fn passed(&self) -> usize {
        self.passed_bytes().len()
    }

    /// Whether these bytes were forwarded after [`Proxy::passed`] returned `since`. The server may not have read them yet.
    pub fn has_passed(&self, needle: &[u8], since: usize) -> bool {
        self.passed_bytes()[since..]
            .windows(needle.len())
            .any(|window| window == needle)
    }

    fn passed_bytes(&self) -> MutexGuard<'_, Vec<u8>> {
        self.passed.lock().expect("mutex poisoned")
    }

    /// Applies to open connections too, and is in effect on return.
    pub async fn set(&self, mode: Mode) {
        let (done, is_done) = oneshot::channel();
        self.commands
            .send((mode, done))
            .await
            .expect("the proxy is running");
        is_done.await.expect("the proxy is running");
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn socket(addr: SocketAddr) -> TcpSocket {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket
        .set_reuseaddr(true)
        .expect("a standard socket option");
    socket
        .set_reuseport(true)
        .expect("a standard socket option");
    socket.bind(addr).expect("a free or reserved port");
    socket
}

fn listen(addr: SocketAddr) -> TcpListener {
    socket(addr).listen(1024).expect("the port is reserved")
}

async fn serve(
    addr: SocketAddr,
    first: TcpListener,
    upstream: Upstream,
    passed: Forwarded,
    mut commands: mpsc::Receiver<(Mode, oneshot::Sender<()>)>,
) {
    let mut listener = Some(first);
    let (mut mode, _) = watch::channel(Mode::Pass);
    let mut stranded = Vec::new();
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            command = commands.recv() => {
                let Some((next, done)) = command else { return };
                if next == Mode::Strand {
                    mode.send_replace(Mode::BlackHole);
                    stranded.push(std::mem::replace(&mut mode, watch::channel(next).0));
                }
                mode.send_replace(next);
                if next == Mode::Cut {
                    listener = None;
                    connections.shutdown().await;
                } else if listener.is_none() {
                    listener = Some(listen(addr));
                }
                // The caller may have been cancelled.
                let _ = done.send(());
            }
            Some(client) = accept(listener.as_ref()) => {
                let (upstream, passed) = (upstream.clone(), passed.clone());
                connections.spawn(relay(client, upstream, passed, mode.subscribe()));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn accept(listener: Option<&TcpListener>) -> Option<TcpStream> {
    Some(
        listener?
            .accept()
            .await
            .expect("the proxy's socket accepts")
            .0,
    )
}

async fn relay(
    client: TcpStream,
    upstream: Upstream,
    passed: Forwarded,
    mut mode: watch::Receiver<Mode>,
) {
    client.set_nodelay(true).expect("a standard socket option");
    let (mut from_client, to_client) = split(client);
    // A held or black-holed connection does not reach the server.
    let first = *mode
        .wait_for(|mode| *mode != Mode::Hold)
        .await
        .expect("the proxy outlives its connections");
    if first == Mode::BlackHole {
        let mut changes = mode.clone();
        tokio::select! {
            _ = changes.wait_for(|mode| *mode == Mode::Pass) => {}
            () = discard(&mut from_client) => {}
        }
        return;
    }
    let Some(server) = open(&upstream).await else {
        return;
    };
    let (from_server, to_server) = split(server);
    let record = |bytes: &[u8]| {
        let mut passed = passed.lock().expect("mutex poisoned");
        passed.extend_from_slice(bytes);
    };
    tokio::select! {
        () = pump(from_client, to_server, mode.clone(), Mode::for_requests, record) => {}
        () = pump(from_server, to_client, mode, Mode::for_replies, |_| {}) => {}
    }
}

async fn open(upstream: &Upstream) -> Option<Box<dyn Stream>> {
    Some(match upstream {
        Upstream::Unix(path) => Box::new(UnixStream::connect(path).await.ok()?),
        Upstream::Tcp(addr) => Box::new(TcpStream::connect(addr).await.ok()?),
        Upstream::RoundRobin(addrs) => Box::new(TcpStream::connect(addrs.next()?).await.ok()?),
    })
}

/// Copies one direction, and returns when the connection should close.
async fn pump(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut mode: watch::Receiver<Mode>,
    action: impl Fn(Mode) -> Action,
    passed: impl Fn(&[u8]),
) {
    let mut buffer = vec![0; 64 << 10];
    let mut lost = false;
    loop {
        let now = *mode.borrow_and_update();
        if lost && now == Mode::Pass {
            return;
        }
        let read = tokio::select! {
            biased;
            changed = mode.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            },
            read = from.read(&mut buffer), if action(now) != Action::Buffer => read,
        };
        let Ok(read @ 1..) = read else { return };
        if action(now) == Action::Delay {
            tokio::time::sleep(LATENESS).await;
        }
        // The mode may have changed during the read.
        let Ok(now) = mode
            .wait_for(|mode| action(*mode) != Action::Buffer)
            .await
            .map(|mode| *mode)
        else {
            return;
        };
        if action(now) == Action::Discard {
            lost = true;
        } else if to.write_all(&buffer[..read]).await.is_ok() {
            passed(&buffer[..read]);
        } else {
            return;
        }
    }
}

async fn discard(from: &mut (impl AsyncRead + Unpin)) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(1..) = from.read(&mut buffer).await {}
}
