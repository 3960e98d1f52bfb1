//! How much a stream takes: a client that does not read is not read from either.

use super::*;
use crate::support::BOUND;
use crate::support::blackhole::{Mode, Proxy, Upstream};
use crate::support::failures::told;
use crate::support::metrics::Scrape;
use crate::support::program::Program;
use crate::support::requests::complete;
use crate::support::service::one_by_one;
use claimlock::rpc::proto::pipeline_request::Call;
use claimlock::rpc::proto::pipeline_response::Result as Outcome;
use claimlock::rpc::proto::{PipelineRequest, PipelineResponse};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio_stream::StreamExt as _;
use tonic::Streaming;
use tonic::transport::Endpoint;

/// What lies in buffers on the way, and frames that were handed on.
const ON_THE_WAY: usize = 3_000;
const MEGABYTE: usize = 1 << 20;
/// As long as a claim may wait.
const MINUTE: Duration = Duration::from_secs(60);

/// A stream over which so many calls are sent as fast as it takes them, and from which nobody reads by himself.
struct Unread {
    sent: Arc<AtomicUsize>,
    answers: Streaming<PipelineResponse>,
    /// Over the same connection.
    client: Coordination,
}

impl Unread {
    async fn open(at: SocketAddr, calls: usize, call: fn(usize) -> Call) -> Self {
        let sent = Arc::new(AtomicUsize::new(0));
        let messages = tokio_stream::iter(1..=calls).map({
            let sent = sent.clone();
            move |number| {
                sent.store(number, Ordering::Relaxed);
                PipelineRequest {
                    request_id: i64::try_from(number).expect("it is small"),
                    timeout: None,
                    call: Some(call(number)),
                }
            }
        });
        // What the client itself takes in unread is no matter of the service's.
        let channel = Endpoint::from_shared(format!("http://{at}"))
            .expect("an address")
            .initial_stream_window_size(16_384)
            .connect()
            .await
            .expect("the service takes connections");
        let mut client = Coordination::new(channel).max_decoding_message_size(2 * MEGABYTE);
        let answers = client.pipeline(messages).await.expect("a stream");
        Self {
            sent,
            answers: answers.into_inner(),
            client,
        }
    }

    /// How many calls have been sent when it is let send no more, which are as many as this at least.
    async fn stuck_after(&self, least: usize) -> usize {
        let mut before = 0;
        eventually("the client to be held up", async || {
            tokio::time::sleep(Duration::from_millis(700)).await;
            let now = self.sent.load(Ordering::Relaxed);
            let is_stuck = std::mem::replace(&mut before, now) == now;
            (is_stuck && now >= least).then_some(now)
        })
        .await
    }

    async fn next(&mut self) -> Option<Outcome> {
        let answer = tokio::time::timeout(BOUND, self.answers.message()).await;
        let answer = answer.expect("an answer in time").expect("it goes on")?;
        Some(answer.result.expect("a result"))
    }
}

/// That many claims, whose answers nobody reads for as long as the value is kept.
pub async fn unread_claims(at: SocketAddr, claims: usize) -> impl Sized + use<> {
    Unread::open(at, claims, claim_of_its_own).await
}

/// How many scripts have run once no more do, which are as many as this at least.
async fn settled(redis: &RedisServer, least: u64) -> u64 {
    let mut before = 0;
    eventually("nothing more to be asked", async || {
        tokio::time::sleep(Duration::from_millis(700)).await;
        let now = redis.calls("evalsha").await;
        let is_settled = std::mem::replace(&mut before, now) == now;
        (is_settled && now >= least).then_some(now)
    })
    .await
}

fn claim_of_its_own(number: usize) -> Call {
    Call::Claim(long_claim(&format!("k{number}"), "a"))
}

#[tokio::test]
async fn stress_a_client_that_does_not_read_has_ten_thousand_calls_in_flight_and_no_more() {
    const CALLS: usize = 40_000;
    let world = World::with(one_by_one(patient())).await;
    let mut unread = Unread::open(world.service.grpc, CALLS, claim_of_its_own).await;
    eventually("the stream to be full", async || {
        (world.redis.calls("evalsha").await >= 10_000).then_some(())
    })
    .await;
    let stuck_at = unread.stuck_after(10_000).await;
    let asked = world.redis.calls("evalsha").await;
    eprintln!("a client that does not read was let send {stuck_at} calls, of which {asked} ran");
    assert!(asked < 10_000 + ON_THE_WAY as u64, "{asked}");
    assert!(stuck_at < CALLS / 2, "{stuck_at}");
    // Others are not held up, and neither is it once it reads.
    claimed(world.stream.ask(claim("key", "a")).await);
    let mut answered = 0;
    while let Some(outcome) = unread.next().await {
        assert!(matches!(outcome, Outcome::Claim(_)), "{outcome:?}");
        answered += 1;
    }
    assert_eq!(answered, CALLS);
    world.finish().await;
}

/// The most memory that a process has had, in MiB.
fn peak_memory(program: &Program) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", program.pid()));
    let status = status.expect("it runs");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = peak.and_then(|peak| peak.trim().strip_suffix(" kB")?.parse::<usize>().ok());
    kib.expect("a size") / 1024
}

#[tokio::test]
async fn stress_what_is_asked_to_be_stored_or_replayed_does_not_all_lie_in_memory() {
    const CALLS: usize = 250;
    /// Each byte is in several places for a moment: the message, the command that stores it, the socket.
    const MOST: usize = 500;
    let redis = RedisServer::start().await;
    let flags = ["--store-timeout", "60s"];
    let program = Program::serve(&redis.url(), &flags).await;
    program.is_ready().await;
    let mut client = program.coordination().await;
    claimed(client.claim(claim("large", "a")).await);
    let completion = complete("large", "a", &vec![7; MEGABYTE]);
    client.complete(completion).await.expect("it is completed");

    let storing = |number: usize| {
        let key = format!("k{number}");
        Call::Complete(complete(&key, "a", &vec![7; MEGABYTE]))
    };
    redis.stop_process();
    let mut stored = Unread::open(program.grpc, CALLS, storing).await;
    let stuck_at = stored.stuck_after(60).await;
    let storing = peak_memory(&program);
    eprintln!("{stuck_at} MiB of responses to store were taken with {storing} MiB of memory");
    assert!(stuck_at <= 80, "{stuck_at}");
    redis.resume_process();
    for _ in 0..CALLS {
        let outcome = stored.next().await;
        assert!(matches!(outcome, Some(Outcome::Complete(_))), "{outcome:?}");
    }

    // Many more than are read here.
    let replayed = |_| replay_after(Duration::ZERO);
    let mut replays = Unread::open(program.grpc, 4 * CALLS, replayed).await;
    replays.stuck_after(CALLS).await;
    let replaying = peak_memory(&program);
    eprintln!("4 * {CALLS} replays of 1 MiB that nobody reads take {replaying} MiB of memory");
    assert!(storing < MOST && replaying < MOST, "{storing}, {replaying}");
    for _ in 0..CALLS {
        let outcome = replays.next().await;
        assert!(matches!(outcome, Some(Outcome::Claim(_))), "{outcome:?}");
    }
}

/// A service whose calls have time, and whose key `large` has a response of a megabyte, once that is completed.
async fn with_large() -> (RedisServer, Program, Coordination) {
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &["--store-timeout", "60s"]).await;
    program.is_ready().await;
    let mut client = program.coordination().await;
    claimed(client.claim(long_claim("large", "a")).await);
    (redis, program, client)
}

async fn complete_large(client: &mut Coordination) {
    let completion = complete("large", "a", &vec![7; MEGABYTE]);
    client.complete(completion).await.expect("it is completed");
}

/// A claim of a key that is completed, or will be while it waits.
fn replay_after(wait: Duration) -> Call {
    Call::Claim(ClaimRequest {
        wait: proto_duration(wait),
        ..claim("large", "b")
    })
}

/// A stream that is full of large answers which nobody reads, for as long as the value is kept.
pub async fn full_of_replays(redis: &RedisServer, program: &Program) -> impl Sized + use<> {
    let mut client = program.coordination().await;
    claimed(client.claim(claim("large", "a")).await);
    complete_large(&mut client).await;
    let full = Unread::open(program.grpc, 1_000, |_| replay_after(Duration::ZERO)).await;
    eventually("the stream to be full", async || {
        (redis.calls("evalsha").await >= 60).then_some(())
    })
    .await;
    full
}

async fn replays(program: &Program) -> f64 {
    let scrape = Scrape::at(program.http).await;
    scrape.value("claimlock_claims_total{outcome=\"replay\"}")
}

#[tokio::test]
async fn stress_claims_are_asked_no_more_at_a_time_than_there_is_room_for_large_answers() {
    const CALLS: usize = 1_000;
    /// It takes far fewer for the next to be taken for small.
    const SMALL: usize = 300;
    let redis = RedisServer::start().await;
    let to_redis = Proxy::start(Upstream::Unix(redis.socket_path()));
    let settings = Settings {
        store_timeout: 2 * MINUTE,
        ..one_by_one(Settings::default())
    };
    let service = Service::at(&to_redis.redis_url(), settings).await;
    service.is_ready().await;
    let mut streams = Vec::new();
    for wait in [None, Some(Duration::ZERO), Some(MINUTE)] {
        let stream = Pipeline::open(&service.coordination().await).await;
        let claims = move |number: usize| ClaimRequest {
            wait: wait.and_then(proto_duration),
            ..long_claim(&format!("{wait:?}-{number}"), "a")
        };
        let small = (0..SMALL).map(|number| stream.send(claims(number)).comes());
        join_all(small).await.into_iter().for_each(|answer| {
            claimed(answer);
        });
        streams.push((stream, claims));
    }
    for (stream, claims) in &streams {
        to_redis.set(Mode::HoldReplies).await;
        let before = settled(&redis, 0).await;
        let sent = (SMALL..SMALL + CALLS).map(|number| stream.send(claims(number)));
        let sent: Vec<_> = sent.collect();
        let asked = settled(&redis, before + 50).await - before;
        eprintln!("{asked} of {CALLS} were asked at a time");
        assert!(asked < 300, "{asked}");
        // Otherwise these calls would fill the admission limit, which all streams share.
        to_redis.set(Mode::Pass).await;
        join_all(sent.into_iter().map(|sent| sent.comes())).await;
    }
}

#[tokio::test]
async fn stress_a_large_response_that_a_thousand_wait_for_is_not_asked_for_by_all_at_once() {
    const CALLS: usize = 1_000;
    let (redis, program, mut client) = with_large().await;
    let unread = Unread::open(program.grpc, CALLS, |_| replay_after(MINUTE)).await;
    eventually("all to wait", async || {
        let scrape = Scrape::at(program.http).await;
        (scrape.value("claimlock_waiters") == CALLS as f64).then_some(())
    })
    .await;
    complete_large(&mut client).await;
    eventually("some to be asked for", async || {
        (replays(&program).await >= 1.0).then_some(())
    })
    .await;
    settled(&redis, 0).await;
    let asked = replays(&program).await;
    eprintln!("{asked} of {CALLS} were asked for");
    assert!(asked < 200.0, "{asked}");
    // Who waits for the same key elsewhere does not wait for a client that does not read.
    let waits = ClaimRequest {
        wait: proto_duration(MINUTE),
        ..claim("large", "c")
    };
    crate::support::answers::replay(client.claim(waits).await);
    drop(unread);
}

#[tokio::test]
async fn a_stream_counts_among_those_of_its_connection_until_its_answers_are_read() {
    const CALLS: usize = 5_000;
    let redis = RedisServer::start().await;
    let flags = [
        "--streams-per-connection",
        "1",
        "--redis-calls-at-once",
        "1",
        "--store-timeout",
        "60s",
    ];
    let program = Program::serve(&redis.url(), &flags).await;
    program.is_ready().await;
    let mut unread = Unread::open(program.grpc, CALLS, claim_of_its_own).await;
    eventually("all calls to be made", async || {
        (redis.calls("evalsha").await >= CALLS as u64).then_some(())
    })
    .await;
    settled(&redis, CALLS as u64).await;
    let refused = unread.client.pipeline(tokio_stream::pending()).await;
    let refused = told(&refused.expect_err("there is one"));
    assert_eq!(refused.reason, "QUOTA_EXCEEDED");
    while unread.next().await.is_some() {}
    let another = unread.client.pipeline(tokio_stream::pending()).await;
    another.expect("the other one is over");
}
