//! A timeout must not repeat the work under take-over.

use crate::UNCERTAIN;
use crate::support::{Stack, Wire, eventually, keyed, request, server};
use axum::Router;
use axum::error_handling::HandleErrorLayer;
use axum::http::StatusCode;
use axum::routing::post;
use claimlock_client::middleware::IdempotencyLayer;
use claimlock_client::{Client, Policy};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

const TIMEOUT: Duration = Duration::from_secs(2);
const IN_FLIGHT: &str = "409 in-flight";
const REPLAYED: &str = "201 replayed";

#[tokio::test]
async fn layer_arrangements() {
    let server = server().await;
    let client = Client::connect_lazily(format!("http://{}", server.grpc())).unwrap();
    // A retry's outcome before and after the handler may end, and the number of runs.
    let cases = [
        ("tower-outside", IN_FLIGHT, REPLAYED, 1),
        ("overdue", UNCERTAIN, REPLAYED, 1),
        ("tower-inside", UNCERTAIN, UNCERTAIN, 1),
        ("between-layers", UNCERTAIN, UNCERTAIN, 1),
        // The README warns of this one: it looks like the handler's own response.
        ("http-inside", "504", REPLAYED, 3),
    ];
    let cases = cases.map(async |(case, before, after, expected_runs)| {
        let (runs, gate) = (Arc::new(AtomicU32::new(0)), CancellationToken::new());
        let (counter, opened) = (runs.clone(), gate.clone());
        let route = post(async move || {
            counter.fetch_add(1, Relaxed);
            opened.cancelled().await;
            StatusCode::CREATED
        });
        let once = IdempotencyLayer::shared(client.clone(), Policy::TakeOver);
        let status = StatusCode::GATEWAY_TIMEOUT;
        let http = tower_http::timeout::TimeoutLayer::with_status_code(status, TIMEOUT);
        let tower = tower::timeout::TimeoutLayer::new(TIMEOUT);
        let errors = HandleErrorLayer::new(move |_: axum::BoxError| async move { status });
        let route = match case {
            "tower-outside" => route.layer((errors, tower, once)),
            "overdue" => {
                route.layer((http, once.lease(TIMEOUT * 2).late_response_timeout(TIMEOUT)))
            }
            "tower-inside" => route.layer((errors, once, tower)),
            "between-layers" => route.layer((once.clone(), http, once)),
            _ => route.layer((once, http)),
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(axum::serve(listener, Router::new().route("/charges", route)).into_future());
        let text = keyed(case);
        let send = async || Wire::open(address, &text).await.read().await.outcome();
        assert_eq!(send().await, "504", "{case}");
        eventually(async || send().await == before).await;
        gate.cancel();
        eventually(async || send().await == after).await;
        assert_eq!(runs.load(Relaxed), expected_runs, "{case}");
    });
    futures_util::future::join_all(cases).await;
}

#[tokio::test]
async fn late_upstream_response() {
    let stack = Stack::start(&[
        "--upstream-timeout=5s",
        // Longer than the waits, so that expiry cannot hide a lost Abandon.
        "--lease=2m",
        "--route=/ on-failure=take-over wait=30s",
        "--route=/hooks event-id=header:idempotency-key",
    ])
    .await;
    let created = "HTTP/1.1 201 \r\nContent-Length: 2\r\n\r\nok";
    let cases = [
        ("POST /", created, REPLAYED),
        ("POST /", &created.replace("201", "500"), "runs"),
        ("POST /", &created.replace("ok", "o"), UNCERTAIN),
        ("POST /", "", UNCERTAIN),
        ("POST /hooks", created, REPLAYED),
        ("POST /hooks", "", "runs"),
    ];
    let mut running = Vec::new();
    for (key, (start, late, retry)) in cases.into_iter().enumerate() {
        let text = request(start, &format!("Idempotency-Key: {key}"));
        running.push((stack.begin(&text).await, text, late, retry));
    }
    for ((caller, upstream, _), _, late, _) in &mut running {
        assert_eq!(caller.read().await.outcome(), "504 upstream-timeout");
        upstream.write(late).await;
    }
    for (_, text, _, retry) in &running {
        match *retry {
            "runs" => drop(stack.forward(text).await),
            retry => assert_eq!(stack.gateway.outcome(text).await, retry, "{text}"),
        }
    }
}
