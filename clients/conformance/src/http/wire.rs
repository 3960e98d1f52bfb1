//! A raw HTTP/1.1 client, which can send invalid requests, stall partway, and report partial responses.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _,
    BufReader, ReadBuf,
};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const MAX_HEAD: usize = 256 << 10;

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) head: Vec<u8>,
    pub(super) body: Vec<u8>,
    /// The response has no body.
    pub(super) is_head: bool,
    /// Stalls at this offset in `body`.
    pub(super) stop_after: Option<usize>,
    /// Stalls after reading this many bytes of the response.
    pub(super) read: Option<usize>,
}

impl Request {
    /// The head and body in one write. A server that rejects the head and closes would reset a later body, which discards its
    /// unread response.
    fn bytes(&self) -> Vec<u8> {
        let until = self.stop_after.unwrap_or(self.body.len());
        [&self.head, &self.body[..until]].concat()
    }
}

#[derive(Clone, Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) headers: Vec<(String, Vec<u8>)>,
    pub(super) body: Vec<u8>,
}

impl Response {
    /// The values of a header, joined as RFC 9110 allows.
    pub(super) fn header(&self, name: &str) -> Option<String> {
        let values: Vec<_> = self
            .headers
            .iter()
            .filter(|(other, _)| other.eq_ignore_ascii_case(name))
            .map(|(_, value)| String::from_utf8_lossy(value).into_owned())
            .collect();
        (!values.is_empty()).then(|| values.join(", "))
    }
}

#[derive(Clone, Debug)]
pub(super) enum End {
    Complete(Response),
    /// The connection closed early, or the response is not HTTP.
    Broken(String),
}

#[derive(Clone, Debug)]
pub(super) struct Ended {
    pub(super) end: End,
    pub(super) after: Duration,
}

/// A request in progress.
#[derive(Debug)]
pub(super) struct Exchange {
    progress: Arc<Progress>,
    read_limit: Option<usize>,
    hang_up: Option<oneshot::Sender<bool>>,
    task: JoinHandle<Ended>,
}

#[derive(Debug, Default)]
struct Progress {
    sent: AtomicBool,
    received: AtomicUsize,
    ended: AtomicBool,
}

impl Exchange {
    pub(super) fn start(to: SocketAddr, request: Request) -> Self {
        let progress = Arc::<Progress>::default();
        let read_limit = request.read;
        let (hang_up, hung_up) = oneshot::channel();
        let task = tokio::spawn(exchange(to, request, progress.clone(), hung_up));
        Self {
            progress,
            read_limit,
            hang_up: Some(hang_up),
            task,
        }
    }

    pub(super) fn is_sent(&self) -> bool {
        self.progress.sent.load(Ordering::Acquire)
    }

    pub(super) fn received(&self) -> usize {
        self.progress.received.load(Ordering::Acquire)
    }

    /// Whether it has reached its read limit.
    pub(super) fn has_read(&self) -> bool {
        self.read_limit
            .is_some_and(|read_limit| self.received() >= read_limit)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.progress.ended.load(Ordering::Acquire)
    }

    /// Closes the connection, and waits until it is closed.
    pub(super) async fn hang_up(mut self, reset: bool) {
        if let Some(hang_up) = self.hang_up.take() {
            // It may have ended already.
            let _ = hang_up.send(reset);
        }
        let _ = self.task.await;
    }

    pub(super) async fn ends(self, bound: Duration) -> Ended {
        let started = Instant::now();
        match tokio::time::timeout(bound, self.task).await {
            Ok(Ok(ended)) => ended,
            Ok(Err(error)) => Ended {
                end: End::Broken(format!("the exchange failed: {error}")),
                after: started.elapsed(),
            },
            Err(_) => Ended {
                end: End::Broken(format!("no complete response within {bound:?}")),
                after: bound,
            },
        }
    }
}

async fn exchange(
    to: SocketAddr,
    request: Request,
    progress: Arc<Progress>,
    hung_up: oneshot::Receiver<bool>,
) -> Ended {
    let started = Instant::now();
    let end = match TcpStream::connect(to).await {
        Ok(stream) => send_and_receive(stream, &request, &progress, hung_up).await,
        Err(error) => End::Broken(format!("cannot connect: {error}")),
    };
    progress.ended.store(true, Ordering::Release);
    Ended {
        end,
        after: started.elapsed(),
    }
}

async fn send_and_receive(
    mut stream: TcpStream,
    request: &Request,
    progress: &Progress,
    hung_up: oneshot::Receiver<bool>,
) -> End {
    let _ = stream.set_nodelay(true);
    let (from, mut to) = stream.split();
    let write = async {
        // The server may have responded and closed already.
        let _ = to.write_all(&request.bytes()).await;
        progress.sent.store(true, Ordering::Release);
        std::future::pending::<End>().await
    };
    let read = async {
        let mut from = BufReader::new(Counted {
            from,
            left: request.read.unwrap_or(usize::MAX),
            progress,
        });
        match read_response(&mut from, request.is_head).await {
            Ok(response) if from.buffer().is_empty() => End::Complete(response),
            Ok(_) => End::Broken("bytes follow the end of the response".to_owned()),
            Err(error) => End::Broken(error.to_string()),
        }
    };
    let reset = tokio::select! {
        biased;
        Ok(reset) = hung_up => reset,
        end = read => return end,
        end = write => return end,
    };
    if reset {
        let _ = stream.set_zero_linger();
    }
    End::Broken("hung up".to_owned())
}

/// Sends requests one after another, and reconnects only if the server closes the connection.
pub(super) async fn send_sequentially(to: SocketAddr, requests: Vec<Request>) -> Vec<Ended> {
    let mut connection = None;
    let mut all = Vec::new();
    for request in requests {
        let started = Instant::now();
        let end = match next(to, &mut connection, &request).await {
            Ok(response) => End::Complete(response),
            Err(error) => End::Broken(error.to_string()),
        };
        let after = started.elapsed();
        all.push(Ended { end, after });
    }
    all
}

async fn next(
    to: SocketAddr,
    connection: &mut Option<BufReader<TcpStream>>,
    request: &Request,
) -> io::Result<Response> {
    if let Some(kept) = connection.take()
        && let Some(response) = send_on(kept, connection, request).await?
    {
        return Ok(response);
    }
    // A server may close an idle connection without notice.
    let new = BufReader::new(TcpStream::connect(to).await?);
    let response = send_on(new, connection, request).await?;
    response.ok_or_else(|| broken("the connection ended before a response"))
}

/// Returns `None` if the server had closed the connection.
async fn send_on(
    mut stream: BufReader<TcpStream>,
    connection: &mut Option<BufReader<TcpStream>>,
    request: &Request,
) -> io::Result<Option<Response>> {
    if stream.write_all(&request.bytes()).await.is_err() {
        return Ok(None);
    }
    if stream.fill_buf().await.map_or(true, <[u8]>::is_empty) {
        return Ok(None);
    }
    let response = read_response(&mut stream, request.is_head).await?;
    if !stream.buffer().is_empty() {
        return Err(broken("bytes follow the end of the response"));
    }
    let header = response.header("Connection").unwrap_or_default();
    if !header.eq_ignore_ascii_case("close") {
        *connection = Some(stream);
    }
    Ok(Some(response))
}

/// Counts the bytes read, and stalls at a limit.
struct Counted<'a, R> {
    from: R,
    left: usize,
    progress: &'a Progress,
}

impl<R: AsyncRead + Unpin> AsyncRead for Counted<'_, R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.left == 0 {
            // Never woken: the case ends the exchange with a hang-up.
            return Poll::Pending;
        }
        let before = into.filled().len();
        let polled = Pin::new(&mut self.from).poll_read(context, into);
        let read = into.filled().len() - before;
        self.left = self.left.saturating_sub(read);
        self.progress.received.fetch_add(read, Ordering::AcqRel);
        polled
    }
}

async fn read_response(
    from: &mut (impl AsyncBufRead + Unpin),
    is_head: bool,
) -> io::Result<Response> {
    loop {
        let (status, headers) = read_head(from).await?;
        if (100..200).contains(&status) {
            continue;
        }
        let mut response = Response {
            status,
            headers,
            body: Vec::new(),
        };
        if !is_head && status != 204 && status != 304 {
            response.body = read_body(from, &response).await?;
        }
        return Ok(response);
    }
}

async fn read_head(
    from: &mut (impl AsyncBufRead + Unpin),
) -> io::Result<(u16, Vec<(String, Vec<u8>)>)> {
    let mut head = Vec::new();
    // RFC 9112 lets a line end with LF alone, as the head of Gunicorn's own error page does.
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        if from.read_until(b'\n', &mut head).await? == 0 {
            return Err(broken("the connection ended before the head of a response"));
        }
        if head.len() > MAX_HEAD {
            return Err(broken("invalid response head"));
        }
    }
    let mut buffer = vec![httparse::EMPTY_HEADER; 256];
    let mut parsed = httparse::Response::new(&mut buffer);
    let status = match parsed.parse(&head) {
        Ok(httparse::Status::Complete(_)) => parsed.code,
        _ => None,
    };
    let status = status.ok_or_else(|| broken("invalid response head"))?;
    let headers = parsed
        .headers
        .iter()
        .map(|header| (header.name.to_owned(), header.value.to_vec()))
        .collect();
    Ok((status, headers))
}

async fn read_body(from: &mut (impl AsyncBufRead + Unpin), head: &Response) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    if let Some(coding) = head.header("transfer-encoding") {
        if !coding.eq_ignore_ascii_case("chunked") {
            return Err(broken(format!("an unknown transfer coding: {coding}")));
        }
        while read_chunk(from, &mut body).await? {}
    } else if let Some(length) = head.header("content-length") {
        let length: u64 = length
            .parse()
            .map_err(|_| broken(format!("a bad Content-Length: {length}")))?;
        from.take(length).read_to_end(&mut body).await?;
        if (body.len() as u64) < length {
            let message = format!("the body ended after {} of {length} bytes", body.len());
            return Err(broken(message));
        }
    } else {
        from.read_to_end(&mut body).await?;
    }
    Ok(body)
}

/// Returns false after the last chunk.
async fn read_chunk(
    from: &mut (impl AsyncBufRead + Unpin),
    body: &mut Vec<u8>,
) -> io::Result<bool> {
    let mut line = Vec::new();
    from.read_until(b'\n', &mut line).await?;
    let size = match httparse::parse_chunk_size(&line) {
        Ok(httparse::Status::Complete((_, size))) => size,
        _ => return Err(broken(format!("the body ended after {} bytes", body.len()))),
    };
    if size == 0 {
        // Skips the trailers.
        loop {
            line.clear();
            match from.read_until(b'\n', &mut line).await? {
                0 => return Err(broken("the last chunk was cut off")),
                _ if line == b"\r\n" => return Ok(false),
                _ => {}
            }
        }
    }
    let before = body.len() as u64;
    from.take(size).read_to_end(body).await?;
    let mut end = [0; 2];
    from.read_exact(&mut end).await?;
    if body.len() as u64 != before + size || end != *b"\r\n" {
        return Err(broken("a chunk was cut off"));
    }
    Ok(true)
}

fn broken(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, what.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn body_of(mut bytes: &[u8]) -> io::Result<Vec<u8>> {
        Ok(read_response(&mut bytes, false).await?.body)
    }

    #[tokio::test]
    async fn truncation_is_detected() {
        let whole = [
            ("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc", "abc"),
            (
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n1;x=y\r\nc\r\n0\r\nT: t\r\n\r\n",
                "abc",
            ),
            ("HTTP/1.1 204 \r\n\r\n", ""),
            (
                "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n\r\nabc",
                "abc",
            ),
        ];
        for (text, body) in whole {
            assert_eq!(body_of(text.as_bytes()).await.expect(text), body.as_bytes());
            // A body that is delimited by the connection's end cannot be checked for truncation.
            let until = match text.strip_suffix("OK\r\n\r\nabc") {
                Some(_) => text.len() - 4,
                None => text.len(),
            };
            for end in 0..until {
                let cut = &text[..end];
                body_of(cut.as_bytes()).await.expect_err(cut);
            }
        }
    }
}
