//! A request-level HTTP/2 proxy that fails as common reverse proxies do: with HTML error pages and
//! stream resets. It responds to pings itself, so they reveal nothing about a replica.

use crate::failed::{Context as _, Failed};
use crate::proxy::Rotation;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use prost::bytes::Bytes;
use std::future::{pending, poll_fn};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
use tonic::codegen::http::{Request, Response, StatusCode};

type Error = Box<dyn std::error::Error + Send + Sync>;

/// A running proxy. Dropping it closes its connections.
#[derive(Debug)]
pub struct Http2Proxy {
    addr: SocketAddr,
    shared: Arc<Shared>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct Shared {
    replicas: Rotation,
    timeout: Duration,
    statuses: Vec<StatusCode>,
    errors: AtomicUsize,
}

impl Http2Proxy {
    /// Starts a proxy on a free port. It aborts requests older than `timeout`, and responds with
    /// each of `statuses` in turn (502 if there are none) when a replica is down.
    pub async fn start(
        replicas: Rotation,
        timeout: Duration,
        statuses: &[u16],
    ) -> Result<Self, Failed> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.context("cannot listen")?;
        let statuses = statuses
            .iter()
            .map(|&status| StatusCode::from_u16(status).context(status));
        let shared = Arc::new(Shared {
            replicas,
            timeout,
            statuses: statuses.collect::<Result<_, _>>()?,
            errors: AtomicUsize::new(0),
        });
        Ok(Self {
            addr: listener.local_addr().context("cannot listen")?,
            shared: shared.clone(),
            _task: AbortOnDropHandle::new(tokio::spawn(async move {
                let mut connections = JoinSet::new();
                while let Ok((client, _)) = listener.accept().await {
                    connections.spawn(serve(client, shared.clone()));
                }
            })),
        })
    }

    /// The listen address.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The number of error pages and stream resets that it has sent.
    pub fn errors(&self) -> usize {
        self.shared.errors.load(Ordering::Relaxed)
    }
}

async fn serve(client: TcpStream, shared: Arc<Shared>) -> Result<(), Error> {
    client.set_nodelay(true)?;
    let mut connection = h2::server::handshake(client).await?;
    let mut requests = JoinSet::new();
    while let Some(accepted) = connection.accept().await {
        let (request, respond) = accepted?;
        requests.spawn(handle(request, respond, shared.clone()));
    }
    Ok(())
}

/// The client's side of a request.
struct Downstream {
    respond: SendResponse<Bytes>,
    /// Set once the response headers have been sent.
    body: Option<SendStream<Bytes>>,
}

async fn handle(request: Request<RecvStream>, respond: SendResponse<Bytes>, shared: Arc<Shared>) {
    let mut downstream = Downstream {
        respond,
        body: None,
    };
    let (head, mut body) = request.into_parts();
    let head = Request::from_parts(head, ());
    let forwarding = forward(head, &mut body, &mut downstream, &shared.replicas);
    let timed_out = match tokio::time::timeout(shared.timeout, forwarding).await {
        Ok(Ok(())) => return,
        Ok(Err(_)) => false,
        Err(_) => true,
    };
    let earlier = shared.errors.fetch_add(1, Ordering::Relaxed);
    if let Some(mut body) = downstream.body {
        return body.send_reset(Reason::INTERNAL_ERROR);
    }
    let status = match shared.statuses.iter().cycle().nth(earlier) {
        _ if timed_out => StatusCode::GATEWAY_TIMEOUT,
        Some(&status) => status,
        None => StatusCode::BAD_GATEWAY,
    };
    let response = Response::builder()
        .status(status)
        .header("content-type", "text/html")
        .body(());
    let response = response.expect("a valid header");
    let page = format!("<html><body><h1>{status}</h1></body></html>\n");
    // The client may have disconnected.
    if let Ok(mut body) = downstream.respond.send_response(response, false) {
        let _ = body.send_data(page.into(), true);
    }
}

/// Forwards a request over a new connection, until the response ends or the client cancels.
/// Fails if the replica does.
async fn forward(
    head: Request<()>,
    body: &mut RecvStream,
    downstream: &mut Downstream,
    replicas: &Rotation,
) -> Result<(), Error> {
    let replica = TcpStream::connect(replicas.next().ok_or("no replica")?).await?;
    replica.set_nodelay(true)?;
    let (sender, connection) = h2::client::handshake(replica).await?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    let (response, mut upstream) = sender.ready().await?.send_request(head, false)?;
    let upload = async {
        relay(body, &mut upstream).await?;
        pending::<Result<(), h2::Error>>().await
    };
    let download = async {
        let response = tokio::select! {
            response = response => response?,
            _ = poll_fn(|cx| downstream.respond.poll_reset(cx)) => return Ok(()),
        };
        let (head, mut body) = response.into_parts();
        let head = Response::from_parts(head, ());
        let Ok(client) = downstream.respond.send_response(head, body.is_end_stream()) else {
            return Ok(());
        };
        Ok(relay(&mut body, downstream.body.insert(client)).await?)
    };
    tokio::select! {
        _cancelled = upload => Ok(()),
        result = download => result,
    }
}

/// Copies a body and its trailers. Only read errors are returned: the opposite direction detects
/// a failure of the receiver, which may also have responded without reading everything.
async fn relay(from: &mut RecvStream, to: &mut SendStream<Bytes>) -> Result<(), h2::Error> {
    while let Some(data) = from.data().await.transpose()? {
        from.flow_control().release_capacity(data.len())?;
        let _ = to.send_data(data, false);
    }
    let _ = match from.trailers().await? {
        Some(trailers) => to.send_trailers(trailers),
        None => to.send_data(Bytes::new(), true),
    };
    Ok(())
}
