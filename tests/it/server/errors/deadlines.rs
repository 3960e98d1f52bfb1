//! The server responds before the caller's deadline, whatever Redis does.

use super::*;
use tonic::Status;

fn deadline_exceeded() -> ErrorDetails {
    plain(Code::DeadlineExceeded, "DEADLINE_EXCEEDED")
}

async fn claim_within(raw: &Raw, timeout: &str) -> Status {
    let body = Sent::all(framed_message(&claim("k", "a")));
    raw.call("Claim", &[("grpc-timeout", timeout)], body).await
}

/// The server's status must arrive before the client's own timer, whose error has no details.
async fn assert_all_in_time(clients: &Clients) {
    for (method, result) in call_all(clients, rpcs(), Some(Duration::from_secs(1))).await {
        assert_eq!(
            error_details(&result.unwrap_err()),
            deadline_exceeded(),
            "{method}"
        );
    }
}

#[tokio::test]
#[ignore = "make test-rest"]
async fn realtime_redis_paused_or_down() {
    let mut f = Fixture::start(Backend::Redis).await;
    let clients = Clients::of(&f.service).await;
    let before = f.redis.dump().await;
    f.redis.stop_process();
    assert_all_in_time(&clients).await;
    f.redis.resume_process();
    f.service.wait_until_ready().await;
    assert_eq!(f.redis.dump().await, before);
    f.redis.kill();
    assert_all_in_time(&clients).await;
}

#[tokio::test]
#[ignore = "make test-rest"]
async fn realtime_network_black_hole() {
    let stores = Stores::start(Backend::Redis).await;
    let link = Proxy::start(Upstream::Unix(stores.redis.socket_path()));
    let server = stores.serve_at(&link.redis_url(), patient()).await;
    link.set(Mode::BlackHole).await;
    assert_all_in_time(&Clients::of(&server).await).await;
}

#[tokio::test]
async fn expired_before_the_handler() {
    let (f, raw) = start().await;
    let before = f.redis.dump().await;
    for timeout in ["0n", "0u", "0m", "0S", "0M", "0H", "00000000m"] {
        let status = claim_within(&raw, timeout).await;
        assert_eq!(error_details(&status), deadline_exceeded(), "{timeout}");
    }
    let mut truncated = framed_message(&claim("k", "a"));
    truncated.pop();
    for unfinished in [truncated, vec![]].map(Sent::without_end) {
        let status = raw.call("Claim", &[("grpc-timeout", "100m")], unfinished);
        assert_eq!(error_details(&status.await), deadline_exceeded());
    }
    assert_eq!(f.redis.dump().await, before);
}

#[tokio::test]
async fn very_short() {
    let (f, raw) = start().await;
    for n in 0..25 {
        let body = Sent::all(framed_message(&claim(&n.to_string(), "a")));
        let status = raw.call("Claim", &[("grpc-timeout", "1m")], body).await;
        if status.code() != Code::Ok {
            assert_eq!(error_details(&status), deadline_exceeded());
        }
    }
    f.redis.stop_process();
    for timeout in ["1n", "1u", "1m", "2m", "5m", "20m"] {
        let status = claim_within(&raw, timeout).await;
        assert_eq!(error_details(&status), deadline_exceeded(), "{timeout}");
    }
    f.redis.resume_process();
    f.finish().await;
}

#[tokio::test]
async fn malformed_header_is_ignored() {
    let (_f, raw) = start().await;
    for timeout in ["", "0", "S", "0x", "-1S", "000000000m", "0 m", "99999999H"] {
        let status = claim_within(&raw, timeout).await;
        assert_eq!(status.code(), Code::Ok, "{timeout:?}: {status:?}");
    }
}
