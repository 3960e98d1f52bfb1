//! The logs and metrics of streams.

use super::*;
use crate::support::logs::{Logs, passed_in_new_process};
use serde_json::{Value, json};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
/// printf '%s\0%s' default r | sha256sum | cut -c 1-16
const HASH_OF_R: &str = "f888de8844ee5274";

fn refusals(logs: &Logs) -> Vec<Value> {
    let mut events = logs.of("claimlock::refusals");
    for event in &mut events {
        assert_eq!(
            event["span_id"].as_str(),
            event.get("trace_id").and(Some("b7ad6b7169203331"))
        );
        for field in ["timestamp", "target", "message", "cause", "span_id"] {
            event.as_object_mut().unwrap().remove(field);
        }
    }
    events
}

#[tokio::test]
async fn one_log_line_per_loss_or_error() {
    if passed_in_new_process() {
        return;
    }
    let f = Fixture::start(Backend::Redis).await;
    let server = f.serve(store_timeout(Duration::from_millis(500))).await;
    let lease = hold_lock(&f, "r").await;
    let mut head = tonic::Request::new(());
    let parent = format!("00-{TRACE}-b7ad6b7169203331-01").parse().unwrap();
    head.metadata_mut().insert("traceparent", parent);
    let client = server.coordination().await;
    let mut stream = Stream::with_metadata(&client, head).await.unwrap();

    let logs = Logs::capture();
    stream.send_raw(KeepAliveRequest::default()).await;
    stream.next().await.outcome.unwrap().error();
    stream.call(KeepAliveRequest::default()).await.error();
    f.redis.stop_process();
    stream.call(keep(&lease)).await.unavailable();
    f.redis.resume_process();
    renew_with_retry(&mut stream, keep(&lease)).await;
    f.force_release("r", 0).await;
    stream.next_lost().await;
    stream.finish().await.1.unwrap();

    let invalid = |fields| {
        json!({
            "level": "INFO", "method": "claimlock.v1.CoordinationService/KeepAlive",
            "code": "INVALID_ARGUMENT", "reason": "INVALID_FIELD", "fields": fields, "trace_id": TRACE,
        })
    };
    let outage = json!({"level": "WARN", "subject": HASH_OF_R, "trace_id": TRACE});
    let lost = json!({
        "level": "INFO", "call": "keep_alive", "outcome": "lost", "reason": "forced",
        "tenant": "default", "subject": HASH_OF_R, "trace_id": TRACE,
    });
    let mut lines = refusals(&logs);
    // Each retry may time out as well.
    lines.dedup_by(|line, previous| line == previous && *line == outage);
    let expected = [
        invalid("request_id lease_ref"),
        invalid("lease_ref"),
        outage,
        lost,
    ];
    assert_eq!(lines, expected);
}

/// Clients detach every lock after releasing it.
#[behaviour(locks)]
async fn detach_after_release_is_no_loss(f: &mut Fixture) {
    let lease = hold_lock(f, "r").await;
    let mut stream = open(&f.service).await;
    let logs = Logs::capture();
    stream.renew(&lease).await;
    f.call(release("r", "a")).await.released();
    assert_eq!(
        stream.call(detach(&lease)).await.lost(),
        LossReason::Released
    );
    assert_eq!(refusals(&logs), [Value::Null; 0]);
    let series = "claimlock_lease_lost_total{reason=\"released\"}";
    assert_eq!(Scrape::of(&f.service).await.value(series), 0.0);
}

#[tokio::test]
async fn lease_gauge() {
    let f = Fixture::start(Backend::Redis).await;
    let (lock, key) = (hold_lock(&f, "r").await, hold_claim(&f, "k").await);
    let (mut first, mut second) = (open(&f.service).await, open(&f.service).await);
    on_streams(&f.service, 0, 0).await;
    for lease in [&lock, &key, &lock] {
        first.renew(lease).await;
    }
    first.call(keep(&lock_ref("r", "unknown"))).await.lost();
    on_streams(&f.service, 1, 1).await;
    second.renew(&key).await;
    on_streams(&f.service, 1, 2).await;
    first.call(detach(&lock)).await.renewed();
    on_streams(&f.service, 0, 2).await;
    drop(second);
    on_streams(&f.service, 0, 1).await;
    first.finish().await.1.unwrap();
    on_streams(&f.service, 0, 0).await;
}
