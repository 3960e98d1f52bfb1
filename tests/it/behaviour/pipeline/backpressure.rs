//! Limits on the calls and bytes in flight: the server stops reading from a client that does not read.

use super::*;
use crate::support::service::{Coordination, client_with_window};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio_stream::{Stream, StreamExt as _, iter};
use tonic::Streaming;

pub const REPLAYS: &str = "claimlock_claims_total{outcome=\"replay\"}";

/// A stream that sends as fast as the server reads, and reads only on demand.
pub struct Unread {
    sent: Arc<AtomicUsize>,
    responses: Streaming<PipelineResponse>,
    client: Coordination,
}

impl Unread {
    pub async fn open(at: SocketAddr, calls: impl Stream<Item = Call> + Send + 'static) -> Self {
        let sent = Arc::new(AtomicUsize::new(0));
        let counter = sent.clone();
        let next_id = move || counter.fetch_add(1, Ordering::Relaxed) as i64 + 1;
        let requests = calls.map(move |call| pipeline_request(next_id(), call));
        let mut client = client_with_window(at, 16_384).await;
        let responses = client.pipeline(requests).await.unwrap().into_inner();
        Self {
            sent,
            responses,
            client,
        }
    }

    /// The number of calls sent once the client is blocked.
    async fn blocked_at(&self, minimum: usize) -> usize {
        plateau(minimum, async || self.sent.load(Ordering::Relaxed)).await
    }

    pub async fn next(&mut self) -> Option<CallResult> {
        let response = timeout(BOUND, self.responses.message()).await.unwrap();
        let result = response.unwrap()?.result.unwrap();
        assert!(!matches!(result, CallResult::Error(_)), "{result:?}");
        Some(result)
    }

    async fn read(&mut self, count: usize) {
        for _ in 0..count {
            self.next().await.unwrap();
        }
    }
}

pub fn claims(count: usize) -> impl Stream<Item = Call> {
    iter(0..count).map(|n| long_claim(&format!("k{n}"), "a").into_call())
}

/// Claims of the key `large`.
pub fn replays(count: usize, claim: fn(&str, &str) -> ClaimRequest) -> impl Stream<Item = Call> {
    iter(0..count).map(move |_| claim("large", "b").into_call())
}

#[tokio::test]
async fn stream_counts_until_fully_read() {
    let mut settings = patient();
    settings.quotas.for_all.streams_per_connection = Some(1);
    let f = Fixture::with(Backend::Redis, settings).await;
    store_large(&f).await;
    let mut unread = Unread::open(f.service.grpc, replays(4, claim)).await;
    plateau(4.0, async || Scrape::of(&f.service).await.value(REPLAYS)).await;
    let second = unread.client.pipeline(tokio_stream::pending()).await;
    assert_eq!(error_details(&second.unwrap_err()).reason, "QUOTA_EXCEEDED");
    while unread.next().await.is_some() {}
    let second = unread.client.pipeline(tokio_stream::pending()).await;
    second.unwrap();
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_call_limit() {
    const CALLS: usize = 40_000;
    const LIMIT: usize = 10_000;
    const IN_BUFFERS: usize = 3000;
    let f = Fixture::with(Backend::Redis, unbatched(patient())).await;
    let mut unread = Unread::open(f.service.grpc, claims(CALLS)).await;
    let ran = plateau(LIMIT, async || scripts_run(&f).await).await;
    assert!(ran < LIMIT + IN_BUFFERS, "{ran}");
    let sent = unread.blocked_at(LIMIT).await;
    assert!(sent < CALLS / 2, "{sent}");
    open(&f).await.call(claim("other", "a")).await.claimed();
    unread.read(CALLS).await;
    assert_eq!(unread.next().await, None);
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_memory_limit() {
    const CALLS: usize = 250;
    let f = Fixture::start(Backend::Redis).await;
    let program = start_program(&f, &[]).await;
    store_large(&f).await;

    f.redis.stop_process();
    let store = |n| complete(&format!("k{n}"), "a", &vec![7; 1 << 20]).into_call();
    let mut completions = Unread::open(program.grpc, iter(0..CALLS).map(store)).await;
    let sent = completions.blocked_at(60).await;
    assert!(sent <= 80, "{sent}");
    f.redis.resume_process();
    completions.read(CALLS).await;

    let mut replays = Unread::open(program.grpc, replays(4 * CALLS, claim)).await;
    replays.blocked_at(CALLS).await;
    // Each byte is briefly in the message, the Redis command and the socket buffer.
    let peak = program.peak_memory_mib();
    assert!(peak < 500, "{peak} MiB");
    replays.read(CALLS).await;
}

/// Any claim may turn out to be a large replay, however small the earlier responses were.
#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_claims_reserve_response_memory() {
    let f = Fixture::start(Backend::Redis).await;
    let link = Proxy::start(Upstream::Unix(f.redis.socket_path()));
    let settings = unbatched(store_timeout(LONG));
    let server = f.serve_at(&link.redis_url(), settings).await;
    for wait in [None, millis(0), millis(60_000)] {
        let pipe = Pipeline::open(&server.coordination().await).await;
        let send = |n| {
            let key = format!("{wait:?}-{n}");
            pipe.send(ClaimRequest {
                wait,
                ..long_claim(&key, "a")
            })
        };
        assert_new_grants((0..300).map(send).collect()).await;
        link.set(Mode::HoldReplies).await;
        let before = scripts_run(&f).await;
        let sent = (300..1300).map(send).collect();
        let concurrent = plateau(before + 50, async || scripts_run(&f).await).await - before;
        assert!(concurrent < 300, "{concurrent}");
        link.set(Mode::Pass).await;
        assert_new_grants(sent).await;
    }
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_waiters_fetch_a_large_response_gradually() {
    let f = Fixture::start(Backend::Redis).await;
    let program = start_program(&f, &[]).await;
    hold_claim(&f, "large").await;
    let _unread = Unread::open(program.grpc, replays(1000, waiting_claim)).await;
    wait_for_waiters(program.http, 1000).await;
    store_large(&f).await;
    let fetched = plateau(1.0, async || Scrape::at(program.http).await.value(REPLAYS)).await;
    assert!(fetched < 200.0, "{fetched}");
    // Other waiters for the key are not stuck behind this client.
    let mut other = program.coordination().await;
    let response = other.claim(waiting_claim("large", "c")).await.unwrap();
    crate::support::Outcome::from(response.into_inner()).replay();
}
