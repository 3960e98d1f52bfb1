//! Which requests are protected, what happens to their keys, and how that is reported.

use crate::support::{Stack, eventually, in_time, keyed, request};
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt as _;

#[tokio::test]
async fn statuses_free_store_or_block() {
    let stack = Stack::start(&[
        "--route=/both store=200-499 free=307,401,429,503",
        "--route=/both/none free=none",
        "--route=/both/default free=default,403",
        "--route=/store store=200-499",
        "--route=/again on-failure=take-over",
    ])
    .await;
    let cases = [
        ("/both", "409 ", "409 replayed"),
        ("/both", "401 ", "runs"),
        ("/both", "429 ", "runs"),
        ("/both", "503 ", "runs"),
        ("/both", "307 |Location: /elsewhere", "runs"),
        ("/both", "503 |Claimlock-Effect: possible", "409 uncertain"),
        ("/both", "502 ", "409 uncertain"),
        ("/both/none", "401 ", "401 replayed"),
        ("/both/default", "403 ", "runs"),
        ("/both/default", "307 |Location: /both/default/", "runs"),
        ("/both/default", "307 |Location: /receipt", "307 replayed"),
        ("/store", "401 ", "401 replayed"),
        ("/again", "502 ", "runs"),
        ("/", "503 ", "409 uncertain"),
    ];
    for (key, (path, head, retry)) in cases.into_iter().enumerate() {
        let text = request(&format!("POST {path}"), &format!("Idempotency-Key: {key}"));
        assert_eq!(stack.exchange(&text, head).await.outcome(), head[..3]);
        match retry {
            "runs" => drop(stack.forward(&text).await),
            _ => assert_eq!(stack.gateway.outcome(&text).await, retry, "{path} {head}"),
        }
        let hash = stack.cli(&format!("log-hash {key} --scope=anna")).await;
        let is_logged = stack.gateway.process.log().contains(hash.trim());
        assert_eq!(is_logged, retry == "409 uncertain", "{path} {head}");
    }
    stack.gateway.await_events("left-uncertain", 3).await;
}

#[tokio::test]
async fn every_write_with_a_key_is_protected() {
    let (stack, ruled) = tokio::join!(
        Stack::start(&[]),
        Stack::start(&[
            "--route=/ key=required",
            "--route=/a methods=put",
            "--route=/h event-id=json:/id"
        ])
    );
    for method in ["POST", "PATCH", "PUT", "DELETE", "MOVE", "delete"] {
        for stack in [&stack, &ruled] {
            let text = request(
                &format!("{method} /a"),
                &format!("Idempotency-Key: {method}"),
            );
            stack.forward(&text).await;
            assert_eq!(stack.gateway.outcome(&text).await, "201 replayed");
        }
    }
    let key = "Idempotency-Key: k";
    for (start, key) in [
        ("GET /a", key),
        ("PUT /", ""),
        ("POST /a", ""),
        ("PUT /h", key),
    ]
    .repeat(2)
    {
        ruled.forward(&request(start, key)).await;
    }
    for (start, key, expected) in [
        ("PUT /a", "", "400 key-missing"),
        ("DELETE //a", key, crate::AMBIGUOUS),
        ("DELETE /", "Idempotency_Key: k", crate::AMBIGUOUS),
    ] {
        assert_eq!(ruled.gateway.outcome(&request(start, key)).await, expected);
    }
    ruled.gateway.await_events("key-ignored", 2).await;
    eventually(async || ruled.gateway.process.log().contains("ignored: PUT")).await;
}

#[tokio::test]
async fn outage_fails_fast() {
    let mut stack = Stack::start(&[
        "--call-timeout=4s",
        "--lease=4s",
        "--route=/open fail-open=true",
    ])
    .await;
    let running = [
        (stack.begin(&keyed("done")).await, 201),
        (stack.begin(&keyed("refused")).await, 401),
    ];
    stack.server.kill().await.unwrap();
    for ((_, upstream, _), status) in running {
        upstream.respond(status).await;
    }
    assert_eq!(stack.gateway.outcome(&keyed("a")).await, "503 unavailable");
    let started = Instant::now();
    assert_eq!(stack.gateway.outcome(&keyed("b")).await, "503 unavailable");
    assert!(started.elapsed() < Duration::from_secs(3));
    stack
        .forward(&request("POST /open", "Idempotency-Key: c"))
        .await;
    stack.gateway.await_events("failed-open", 1).await;
    stack.gateway.await_events("left-uncertain", 2).await;
}

/// A gateway that has been unable to store the response for key `k` for one lease.
async fn with_overdue_completion() -> Stack {
    let mut stack = Stack::start(&[
        "--call-timeout=2s",
        "--lease=2s",
        "--body-timeout=2s",
        "--upstream-timeout=5s",
    ])
    .await;
    let (mut caller, upstream, _) = stack.begin(&keyed("k")).await;
    stack.server.kill().await.unwrap();
    upstream.respond(201).await;
    assert_eq!(caller.read().await.outcome(), "503 not-stored");
    stack.gateway.await_events("left-uncertain", 1).await;
    stack
}

#[tokio::test]
async fn overdue_completion_is_stored() {
    let mut stack = with_overdue_completion().await;
    stack.server.start_again().await.unwrap();
    eventually(async || stack.gateway.outcome(&keyed("k")).await == "201 replayed").await;
}

#[tokio::test]
async fn overdue_completion_allows_shutdown() {
    let mut stack = with_overdue_completion().await;
    stack.gateway.process.signal(Signal::SIGTERM);
    let status = in_time(stack.gateway.process.child.wait()).await;
    assert!(status.unwrap().success());
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn unaccepted_connection_frees_key() {
    let stack = Stack::start(&["--upstream-timeout=2s"]).await;
    let (gateway, expected) = (&stack.gateway, "502 upstream-unreachable");
    assert_eq!(gateway.outcome(&keyed("k")).await, expected);
    let mut retry = gateway.send(&keyed("k")).await;
    gateway.await_events("claimed", 2).await;
    drop(stack.upstream);
    assert_eq!(retry.read().await.outcome(), expected);
    gateway.await_events("left-uncertain", 0).await;
}

#[tokio::test]
async fn unread_upload_keeps_its_response() {
    let stack = Stack::start(&[]).await;
    let upload = |text: String, size: usize| {
        text.replace("3\r\n\r\ntea", &format!("{size}\r\n\r\n")) + &"x".repeat(size)
    };
    // Whether the write fails before the response is read is a race, so this repeats.
    let framed = [
        (keyed("k"), "Content-Length: 0\r\n"),
        (request("POST /", ""), "Content-Length: 0\r\n"),
        (keyed("k"), ""),
    ];
    for (text, framing) in framed.into_iter().cycle().take(30) {
        let refusing = async {
            let mut upstream = stack.accept().await;
            upstream.line().await;
            upstream
                .write(&format!(
                    "HTTP/1.1 401 \r\nConnection: close\r\n{framing}\r\n"
                ))
                .await;
        };
        let text = upload(text, 7 << 20);
        assert_eq!(
            tokio::join!(stack.gateway.outcome(&text), refusing).0,
            "401"
        );
    }
    let outcome = stack.gateway.outcome(&upload(keyed("k"), 30 << 20)).await;
    assert_eq!(outcome, "413 body-too-large");
}

#[tokio::test]
async fn slow_reader_gets_whole_response() {
    let stack = Stack::start(&["--upstream-timeout=5s"]).await;
    let (mut caller, mut upstream, _) = stack.begin(&keyed("k")).await;
    let mut body = vec![0; 30_000_000];
    let response =
        "HTTP/1.1 200 \r\nContent-Length: 30000000\r\n\r\n".to_owned() + &"x".repeat(body.len());
    let reading = async {
        while !caller.line().await.is_empty() {}
        tokio::time::sleep(Duration::from_secs(6)).await;
        in_time(caller.0.read_exact(&mut body)).await.unwrap();
    };
    tokio::join!(upstream.write(&response), reading);
    assert!(response.as_bytes().ends_with(&body));
}

#[tokio::test]
async fn alerted_outcomes_start_at_zero() {
    let stack = Stack::start(&[]).await;
    let alerts = include_str!("../../../../deploy/observability/alerts.yaml");
    let selectors = alerts.split("claimlock_gateway_events_total{").skip(1);
    let outcomes: Vec<_> = selectors
        .flat_map(|it| it.split('"').nth(1).unwrap().split('|'))
        .collect();
    assert!(outcomes.contains(&"left-uncertain"));
    for outcome in outcomes {
        stack.gateway.await_events(outcome, 0).await;
    }
}
