//! Routes with `event-id=`.

use crate::support::{Stack, Wire, eventually, request};
use claimlock_conformance::options::sibling_binary;
use claimlock_conformance::server::Server;
use serde_json::{Value, json};

/// The webhook routes must not inherit these options of an API.
const RULES: [&str; 6] = [
    "--route=/ methods=PUT store=200-599 on-failure=uncertain wait=1ms retention=1m",
    "--route=/hooks key=exempt",
    "--route=/hooks/json event-id=json:/id",
    "--route=/hooks/header event-id=header:webhook-id key=required",
    "--route=/hooks/header/impatient wait=100ms",
    "--route=/hooks/header/long retention=40d",
];

fn by_header(path: &str, id: &str) -> String {
    request(
        &format!("POST /hooks/header{path}"),
        &format!("Webhook-Id: {id}"),
    )
}

fn by_json(body: &str) -> String {
    let length = body.len();
    format!("POST /hooks/json HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n{body}")
}

#[tokio::test]
async fn redelivery_is_acknowledged() {
    let stack = Stack::start(&RULES).await;
    let body = r#"{ "id": "e", "note": "tea" }"#;
    let (mut sender, mut upstream, received) = stack.begin(&by_json(body)).await;
    assert_eq!(received.body, body);
    upstream
        .write("HTTP/1.1 200 \r\nContent-Length: 9\r\n\r\n")
        .await;
    drop(upstream);
    assert_eq!(sender.read().await.outcome(), "502 upstream-failed");
    // Each is another event or another receiver.
    for text in [
        by_json(body),
        by_json(&format!(r#"{{"id":"{}"}}"#, "é ".repeat(200))),
        by_header("", "e"),
        by_header("?account=2", "e"),
        by_header("", "e").replace("shop.", "other."),
        by_header("", "e|X-Forwarded-Host: other.example"),
        by_header("", "e").replace("POST", "PATCH"),
    ] {
        assert_eq!(stack.exchange(&text, "202 |X-Secret: 1").await.body, "ok");
        let changed = text.replace("tea", "ale").replace("anna", "bert");
        let replay = stack.gateway.send(&changed).await.read().await;
        assert_eq!(replay.outcome(), "202 replayed", "{text}");
        assert!(replay.body.is_empty() && replay.all("x-secret").is_empty());
        assert!(!format!("{replay:?}").contains("sha256"), "{replay:?}");
    }
    // The second event's body has no "tea".
    stack.gateway.await_events("event-body-differs", 6).await;
    let log = || stack.gateway.process.log();
    eventually(async || log().contains("event-body-differs")).await;
    assert!(log().contains("/hooks/json/") && !log().contains("note"));
}

/// The record is then the same as one from version 0.3.0.
#[tokio::test]
async fn event_is_stored_without_a_digest() {
    let program = sibling_binary("claimlock").unwrap();
    let server = Server::start(&program, &["--max-response-headers=0"]).await;
    let stack = Stack::on(server.unwrap(), &RULES).await;
    stack.forward(&by_header("", "e")).await;
    let changed = by_header("", "e").replace("tea", "ale");
    assert_eq!(stack.gateway.outcome(&changed).await, "201 replayed");
    stack.gateway.await_events("event-body-differs", 0).await;
    stack.gateway.await_events("misconfigured", 0).await;
}

#[tokio::test]
async fn repeated_options_are_refused() {
    let program = claimlock_conformance::options::sibling_binary("claimlock").unwrap();
    for (rules, fix) in [
        (
            "/h event-id=json:/a event-id=json:/b",
            "event-id=all:json:/a,json:/b",
        ),
        (
            "/h event-id=json:/e/0/a|/h/ event-id=json:/e/0/b",
            "event-id=all:json:/e/*/a,json:/e/*/b",
        ),
        ("/h event-id=json:/a event-id=none", "only one"),
        ("/h methods=PUT|/h methods=POST", "methods=PUT,POST"),
        ("/h key=required key=exempt", "only one"),
    ] {
        let mut command = claimlock_conformance::child::command(&[&program]).unwrap();
        command.args([
            "gateway",
            "--scope-shared",
            "--listen=127.0.0.1:0",
            "--upstream=http://127.0.0.1:1",
        ]);
        command.args(rules.split('|').map(|rule| format!("--route={rule}")));
        let output = crate::support::in_time(command.output()).await.unwrap();
        let is_named = String::from_utf8_lossy(&output.stderr).contains(fix);
        assert!(
            output.status.code() == Some(2) && is_named,
            "{rules}: {output:?}"
        );
    }
    // Nothing is dropped if the values are equal.
    let rule = "--route=/hooks event-id=all:header:x-user,header:webhook-id";
    let stack = Stack::start(&[rule, rule]).await;
    let repeated = by_header("", "a|Webhook-Id: b");
    assert_eq!(stack.gateway.outcome(&repeated).await, crate::AMBIGUOUS);
}

/// Distinct events of a documented sender, which have as much in common as they can.
fn events_of(path: &str) -> Vec<String> {
    let with_body = |body: Value| by_json(&body.to_string()).replace("/hooks/json", path);
    let with_headers = |headers: String| request(&format!("POST {path}"), &headers);
    let member =
        |name: &str| ["e1", "e2"].map(|id| with_body(json!({name: id, "data": {"id": "tea"}})));
    let header = |name: &str| ["e1", "e2"].map(|id| with_headers(format!("{name}: {id}")));
    let item = |reference: &str, code: &str, success: &str| {
        json!({"NotificationRequestItem":
            {"pspReference": reference, "eventCode": code, "success": success, "reason": "tea"}})
    };
    match path.trim_start_matches("/hooks/") {
        "stripe" | "paypal" => member("id").into(),
        "square" | "slack" => member("event_id").into(),
        "github" => header("X-GitHub-Delivery").into(),
        "twilio" => header("I-Twilio-Idempotency-Token").into(),
        "standard" => header("webhook-id").into(),
        "svix" => header("svix-id").into(),
        "shopify" => {
            header("X-Shopify-Topic: orders/paid|X-Shopify-Event-Id: a|X-Shopify-Webhook-Id").into()
        }
        "adyen" => [
            vec![item("P1", "AUTHORISATION", "false")],
            vec![item("P1", "AUTHORISATION", "true")],
            vec![item("P2", "AUTHORISATION", "true")],
            vec![item("P2", "CAPTURE", "true")],
            vec![item("P2", "CAPTURE", "true"), item("P3", "REFUND", "true")],
        ]
        .map(|items| with_body(json!({"live": "false", "notificationItems": items})))
        .into(),
        other => panic!("add sample events for {other}"),
    }
}

#[tokio::test]
async fn documented_routes() {
    let page = include_str!("../../../../docs/guides/webhooks.md");
    let routes = page
        .lines()
        .filter_map(|line| line.split_once(" | `/")?.1.split('`').next());
    let flags = Vec::from_iter(routes.map(|route| format!("--route=/{route}")));
    let stack = Stack::start(&Vec::from_iter(flags.iter().map(String::as_str))).await;
    let mut received = 0;
    for flag in &flags {
        for event in events_of(flag.split(['=', ' ']).nth(1).unwrap()) {
            stack.forward(&event).await;
            received += 1;
            for again in [event.replace("tea", "ale"), event] {
                assert_eq!(stack.gateway.outcome(&again).await, "201 replayed");
            }
        }
    }
    assert_eq!(received, 23);
    stack.gateway.await_events("event-body-differs", 23).await;
    stack.gateway.await_events("misconfigured", 0).await;
}

#[tokio::test]
async fn forgery_does_not_cost_event() {
    let stack = Stack::start(&RULES).await;
    for status in [302, 400, 500] {
        let event = by_header("", &format!("e{status}"));
        let (_, forgery, _) = stack.begin(&event.replace("tea", "ale")).await;
        let sender = stack.gateway.send(&event).await;
        eventually(async || {
            let mut scrape = Wire::open(stack.server.http(), &request("GET /metrics", "")).await;
            let is_waiting =
                |line: &str| line.starts_with("claimlock_waiters") && line.ends_with(" 1");
            scrape.read().await.body.lines().any(is_waiting)
        })
        .await;
        // GitHub disconnects after 10 s and does not retry.
        drop(sender);
        forgery.respond(status).await;
        let mut upstream = stack.accept().await;
        assert_eq!(upstream.read().await.body, "tea");
        upstream.respond(200).await;
        assert_eq!(stack.gateway.outcome(&event).await, "200 replayed");
    }
    let event = by_header("/impatient", "e");
    let _in_flight = stack.begin(&event).await;
    assert_eq!(stack.gateway.outcome(&event).await, "409 in-flight");
}

#[tokio::test]
async fn api_below_webhook() {
    let rules = [
        "--scope-shared",
        "--route=/ key=required",
        "--route=/a event-id=json:/id key=optional",
        "--route=/a/api event-id=none",
    ];
    let stack = Stack::start(&rules).await;
    let outcome = stack.gateway.outcome(&request("POST /a/api", "")).await;
    assert_eq!(outcome, "400 key-missing");
}

#[tokio::test]
async fn missing_id_is_reported() {
    let stack = Stack::start(&RULES).await;
    for body in ["{}", r#"{"id":""}"#, r#"{"id":""}"#] {
        stack.forward(&by_json(body)).await;
    }
    for (id, expected) in [
        ("", "400 event-id-missing"),
        ("a|Webhook-Id: b", crate::AMBIGUOUS),
        ("a|Webhook_Id: b", crate::AMBIGUOUS),
    ] {
        assert_eq!(stack.gateway.outcome(&by_header("", id)).await, expected);
    }
    stack.gateway.await_events("event-id-missing", 4).await;
}

#[tokio::test]
async fn only_accepted_events_are_kept() {
    let stack = Stack::start(&RULES).await;
    // The server allows 30 days.
    for (path, status, minutes) in [
        ("", 200, 7 * 1440),
        ("", 500, 10),
        ("/long", 202, 30 * 1440),
    ] {
        stack
            .exchange(
                &by_header(path, &format!("e{status}")),
                &format!("{status} "),
            )
            .await;
        let claim = stack
            .cli(&format!("claims ls --prefix=e{status} -o json"))
            .await;
        let claim: Value = serde_json::from_str(&claim).unwrap();
        let left = humantime::parse_duration(claim["retentionLeft"].as_str().unwrap()).unwrap();
        assert!((left.as_secs() / 60).abs_diff(minutes) <= 1, "{claim}");
    }
    stack.gateway.await_events("misconfigured", 1).await;
}

#[tokio::test]
async fn default_retention_is_the_most_that_the_server_allows() {
    let program = claimlock_conformance::options::sibling_binary("claimlock").unwrap();
    for minutes in [5, 720, 6 * 1440] {
        let limit = format!("--max-retention={minutes}m");
        let server = claimlock_conformance::server::Server::start(&program, &[&limit]).await;
        let stack = Stack::on(server.unwrap(), &["--route=/hooks event-id=json:/id"]).await;
        for text in [by_json(r#"{"id":"e"}"#), crate::support::keyed("k")] {
            stack.forward(&text).await;
            assert_eq!(stack.gateway.outcome(&text).await, "201 replayed");
        }
        let claim: Value =
            serde_json::from_str(&stack.cli("claims ls --prefix=e -o json").await).unwrap();
        let left = humantime::parse_duration(claim["retentionLeft"].as_str().unwrap()).unwrap();
        assert!((left.as_secs() / 60).abs_diff(minutes) <= 1, "{claim}");
    }
}
