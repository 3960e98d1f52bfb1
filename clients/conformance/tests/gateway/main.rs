//! What `claimlock gateway` does beyond the HTTP conformance suite.

mod callers;
mod layer;
mod outcomes;
mod support;
mod timeouts;
mod webhooks;

use claimlock_client::{Attempt, Client, Policy, Request};
use nix::sys::signal::Signal;
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use std::time::Duration;
use support::{Gateway, Stack, Wire, eventually, in_time, keyed, request, server};
use tokio::io::BufReader;
use tokio::net::{TcpListener, TcpSocket, UnixListener};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

const AMBIGUOUS: &str = "400 request-ambiguous";
const UNCERTAIN: &str = "409 uncertain";

#[tokio::test]
async fn forged_headers_are_replaced() {
    let stack = Stack::start(&[]).await;
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let headers = format!(
        "Claimlock-Attempt: 9|Claimlock_Fencing_Token: 9|claimlock.taken.over: true|X_Forwarded_For: forged|\
        Connection: claimlock-fencing-token, x-hop|X-Hop: 1|Keep-Alive: 5|Upgrade: h2c|Traceparent: {trace}|\
        X-Forwarded-For: 192.0.2.1|X-Forwarded-For: 192.0.2.2|X-Forwarded-Proto: https|Forwarded: for=192.0.2.1|"
    );
    for (method, key, attempt) in [
        ("POST", "Idempotency-Key: k", &["1"][..]),
        ("POST", "", &[]),
        ("GET", "", &[]),
    ] {
        let received = stack
            .forward(&request(
                &format!("{method} /a%2Fb?c=d"),
                &(headers.clone() + key),
            ))
            .await;
        assert_eq!(received.start, format!("{method} /a%2Fb?c=d HTTP/1.1"));
        assert_eq!(received.body, "tea");
        assert_eq!(received.all("claimlock-attempt"), attempt);
        assert_eq!(received.all("claimlock-fencing-token").len(), attempt.len());
        for (name, value) in [
            ("host", "shop.example"),
            ("traceparent", trace),
            ("via", "1.1 claimlock"),
            ("forwarded", "for=192.0.2.1, for=127.0.0.1"),
            ("x-forwarded-for", "192.0.2.1, 192.0.2.2, 127.0.0.1"),
            ("x-forwarded-host", "shop.example"),
            ("x-forwarded-proto", "https"),
        ] {
            assert_eq!(received.all(name), [value], "{name}");
        }
        for name in [
            "claimlock_fencing_token",
            "claimlock.taken.over",
            "x_forwarded_for",
            "connection",
            "x-hop",
            "keep-alive",
            "upgrade",
        ] {
            assert!(received.all(name).is_empty(), "{name}");
        }
    }
}

#[tokio::test]
async fn ambiguous_request_is_refused() {
    let stack = Stack::start(&[]).await;
    let with = |header: &str| request("POST /charges", &format!("Idempotency-Key: k|{header}"));
    for (text, expected) in [
        (
            keyed("k").replace("X-User: anna\r\n", ""),
            "400 scope-missing",
        ),
        (keyed("k").replace("anna", ""), "400 scope-missing"),
        (with("X-User: bert"), "400 scope-missing"),
        (with("X_User: bert"), AMBIGUOUS),
        (with("Connection: X-User"), AMBIGUOUS),
        (with("Connection: close, Idempotency-Key"), AMBIGUOUS),
        (with("Connection: Host"), AMBIGUOUS),
        (keyed("k").replace("Host: shop.example\r\n", ""), AMBIGUOUS),
        (
            keyed("k").replace("shop.example", "shop.example/a"),
            AMBIGUOUS,
        ),
        (with("Host: other.example"), AMBIGUOUS),
        (request("POST /charges", "Idempotency_Key: k"), AMBIGUOUS),
        (
            request("GET /", "Transfer-Encoding: gzip, chunked"),
            AMBIGUOUS,
        ),
        (
            request(
                &format!("CONNECT {}", stack.upstream.local_addr().unwrap()),
                "",
            ),
            AMBIGUOUS,
        ),
        (request("OPTIONS *", ""), AMBIGUOUS),
    ] {
        assert_eq!(stack.gateway.outcome(&text).await, expected, "{text}");
    }
    assert_eq!(
        stack.forward(&keyed("k")).await.all("claimlock-attempt"),
        ["1"]
    );
}

#[tokio::test]
async fn claim_joins_trace() {
    let stack = Stack::start(&[]).await;
    stack.forward(&keyed("k")).await;
    let trace = "0af7651916cd43dd8448eb211c80319c";
    let headers = format!("Idempotency-Key: k|Traceparent: 00-{trace}-b7ad6b7169203331-01");
    let outcome = stack
        .gateway
        .outcome(&request("POST /other", &headers))
        .await;
    assert_eq!(outcome, "422 mismatch");
    // The server logs each refusal with its trace ID.
    eventually(async || stack.server.log().contains(trace)).await;
}

#[tokio::test]
async fn absolute_target_stays_on_upstream() {
    let stack = Stack::start(&[]).await;
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let other = other.local_addr().unwrap().to_string();
    let received = stack
        .forward(&request(
            &format!("POST http://{other}/charges"),
            "Idempotency-Key: k",
        ))
        .await;
    assert_eq!(received.start, "POST /charges HTTP/1.1");
    assert_eq!(received.all("host"), [&other]);
    let retry = keyed("k").replace("shop.example", &other);
    assert_eq!(stack.gateway.outcome(&retry).await, "201 replayed");
}

#[tokio::test]
async fn path_aliases_keep_their_rule() {
    let rules = [
        "--route=/v1/charges/hooks key=exempt",
        "--route=/v1/charges/ key=required",
        "--route=/v1/charges/slow wait=1s",
    ];
    let stack = Stack::start(&rules).await;
    let required = [
        "/v1/charges",
        "/v1/charges/",
        "/v1/charges.json",
        "/v1/charges/A%20b?../",
        "/v1/charges/slow",
        "/v1/charges/hooksx",
        "/v1/charges/hooks.php/refunds",
    ];
    let ambiguous = [
        "/V1/Charges",
        "//v1//charges",
        "/v1/%63harges",
        "/v1/%2563harges",
        "/v1%2fcharges",
        "/v1%5Ccharges",
        "/v1;a/charges",
        "/v1/./charges",
        "/x/../v1/charges",
        "/v1/charges/hooks/..",
        "/v1/charges/hooks/%2e%2E/",
        "/v1/charges/hooks/..;/",
        "/v1/charges/HOOKS",
    ];
    for (paths, expected) in [(&required[..], "400 key-missing"), (&ambiguous, AMBIGUOUS)] {
        for path in paths {
            assert_eq!(
                stack
                    .gateway
                    .outcome(&request(&format!("POST {path}"), ""))
                    .await,
                expected,
                "{path}"
            );
        }
    }
    for (start, key) in [
        ("POST /v1/chargesx", ""),
        ("POST /v1//Other", ""),
        ("POST /v1/charges/hooks/a", "Idempotency-Key: k"),
        ("PUT /v1/./charges", ""),
    ] {
        let received = stack.forward(&request(start, key)).await;
        assert!(received.all("claimlock-attempt").is_empty(), "{start}");
    }
}

#[tokio::test]
async fn credential_and_shared_scopes() {
    let digest: String = Sha256::digest("anna")
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    for (flag, scope) in [
        (
            "--scope-credential-header=x-user",
            format!("sha256:{digest}"),
        ),
        ("--scope-shared", String::new()),
    ] {
        let stack = Stack::start(&[flag]).await;
        stack.forward(&keyed("k")).await;
        let client = Client::connect_lazily(format!("http://{}", stack.server.grpc())).unwrap();
        let same = Request::new("k")
            .on_lease_over(Policy::TakeOver)
            .scope(scope)
            .operation("POST /charges")
            .body(b"tea".into());
        let attempt = client.begin(&same).await.unwrap();
        assert!(matches!(attempt, Attempt::Replay(_)), "{flag}: {attempt:?}");
    }
}

#[tokio::test]
async fn refused_connection_frees_key() {
    let (server, socket) = (server().await, TcpSocket::new_v4().unwrap());
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}", socket.local_addr().unwrap());
    let gateway = Gateway::start(&server, &url, &["--route=/ store=200-599"]).await;
    for text in [keyed("k"), request("GET /", "")] {
        assert_eq!(gateway.outcome(&text).await, "502 upstream-unreachable");
    }
    let stack = Stack {
        gateway,
        upstream: socket.listen(8).unwrap(),
        server,
    };
    assert_eq!(
        stack.forward(&keyed("k")).await.all("claimlock-taken-over"),
        ["false"]
    );
}

#[tokio::test]
async fn upstream_crash_is_uncertain() {
    let stack = Stack::start(&["--route=/ store=200-599"]).await;
    for (key, last_words) in [
        ("silent", ""),
        ("head", "HTTP/1.1 201 \r\nContent-"),
        ("body", "HTTP/1.1 201 \r\nContent-Length: 9\r\n\r\nok"),
        (
            "chunks",
            "HTTP/1.1 201 \r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n",
        ),
        (
            "coding",
            "HTTP/1.1 201 \r\nTransfer-Encoding: gzip\r\n\r\nok",
        ),
        ("upgrade", "HTTP/1.1 101 \r\nUpgrade: websocket\r\n\r\n"),
    ] {
        let (mut caller, mut upstream, _) = stack.begin(&keyed(key)).await;
        upstream.write(last_words).await;
        drop(upstream);
        assert_eq!(
            caller.read().await.outcome(),
            "502 upstream-failed",
            "{key}"
        );
        assert_eq!(stack.gateway.outcome(&keyed(key)).await, UNCERTAIN, "{key}");
    }
    stack.gateway.await_events("upstream-failed", 6).await;
    stack.gateway.await_events("left-uncertain", 6).await;
}

#[tokio::test]
async fn idle_connection_is_not_reused() {
    let stack = Stack::start(&[]).await;
    let mut idle = Vec::new();
    for text in [keyed("first"), request("GET /", "")] {
        let (mut caller, mut upstream, _) = stack.begin(&text).await;
        upstream.write("HTTP/1.1 204 \r\n\r\n").await;
        assert_eq!(caller.read().await.outcome(), "204");
        idle.push(upstream);
    }
    // It arrives on a new connection, and is not resent when that one closes.
    let (mut caller, _, _) = stack.begin(&keyed("second")).await;
    assert_eq!(caller.read().await.outcome(), "502 upstream-failed");
    assert_eq!(stack.gateway.outcome(&keyed("second")).await, UNCERTAIN);
    assert_eq!(
        stack.forward(&keyed("third")).await.all("idempotency-key"),
        ["third"]
    );
}

#[tokio::test]
async fn upstream_timeout_is_uncertain() {
    let stack = Stack::start(&["--upstream-timeout=4s"]).await;
    let (mut silent, _held, _) = stack.begin(&keyed("silent")).await;
    let (mut stalled, mut upstream, _) = stack.begin(&keyed("stalled")).await;
    upstream
        .write("HTTP/1.1 201 \r\nContent-Length: 9\r\n\r\nok")
        .await;
    assert_eq!(silent.read().await.outcome(), "504 upstream-timeout");
    assert_eq!(stalled.read().await.outcome(), "502 upstream-failed");
    let listed = stack.cli("claims ls --state=uncertain").await;
    assert!(listed.contains("upstream-timeout"), "{listed}");
    for key in ["silent", "stalled"] {
        assert_eq!(stack.gateway.outcome(&keyed(key)).await, UNCERTAIN);
    }
}

#[tokio::test]
async fn gateway_crash_does_not_rerun() {
    let stack = Stack::start(&["--lease=4s"]).await;
    let url = format!("http://{}", stack.upstream.local_addr().unwrap());
    let other = Gateway::start(&stack.server, &url, &["--route=/ on-failure=take-over"]).await;
    let _running = stack.begin(&keyed("k")).await;
    stack.gateway.process.signal(Signal::SIGKILL);
    eventually(async || other.outcome(&keyed("k")).await != "409 in-flight").await;
    assert_eq!(other.outcome(&keyed("k")).await, UNCERTAIN);
}

#[tokio::test]
async fn unstorable_headers_do_not_rerun() {
    let stack = Stack::start(&[]).await;
    let (mut caller, mut upstream, _) = stack.begin(&keyed("k")).await;
    upstream
        .write(&format!(
            "HTTP/1.1 204 \r\nX-Large: {}\r\n\r\n",
            "x".repeat(50_000)
        ))
        .await;
    assert_eq!(caller.read().await.outcome(), "204");
    assert_eq!(
        stack.gateway.outcome(&keyed("k")).await,
        "409 response-gone"
    );
}

#[tokio::test]
async fn pooled_request_is_not_resent() {
    let stack = Stack::start(&[]).await;
    let (mut caller, mut pooled, _) = stack.begin(&request("GET /", "")).await;
    pooled.write("HTTP/1.1 204 \r\n\r\n").await;
    assert_eq!(caller.read().await.outcome(), "204");
    caller.write(&request("POST /", "")).await;
    // On a stalled machine, the idle connection expires first.
    if pooled.read().await.start.is_empty() {
        stack.accept().await.read().await;
    }
    drop(pooled);
    assert_eq!(caller.read().await.outcome(), "502 upstream-failed");
}

#[tokio::test]
async fn unprotected_traffic_streams() {
    let stack = Stack::start(&[]).await;
    let upload =
        "POST /events HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n3\r\none\r\n";
    let (mut caller, mut upstream, _) = stack.begin(upload).await;
    assert_eq!([upstream.line().await, upstream.line().await], ["3", "one"]);
    upstream
        .write("HTTP/1.1 200 \r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n")
        .await;
    assert_eq!(caller.read().await.outcome(), "200");
    assert_eq!([caller.line().await, caller.line().await], ["9", "data: 1"]);

    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    let (mut caller, mut upstream, received) = stack
        .begin(&format!("GET /ws HTTP/1.1\r\nHost: a\r\n{upgrade}"))
        .await;
    upstream
        .write(&format!("HTTP/1.1 101 \r\n{upgrade}hello\n"))
        .await;
    for message in [received, caller.read().await] {
        assert_eq!(
            [message.all("connection"), message.all("upgrade")],
            [["upgrade"], ["websocket"]]
        );
    }
    assert_eq!(caller.line().await, "hello");
    caller.write("ping\n").await;
    assert_eq!(upstream.line().await, "ping");
}

#[tokio::test]
async fn body_and_memory_limits() {
    let stack = Stack::start(&["--max-body=10", "--max-response=100", "--max-memory=110"]).await;
    let gateway = &stack.gateway;
    let declaring = |framing: &str| keyed("k").replace("Content-Length: 3\r\n\r\ntea", framing);
    for framing in [
        "Content-Length: 11\r\n\r\n",
        "Transfer-Encoding: chunked\r\n\r\nb\r\nelevenbytes\r\n",
    ] {
        assert_eq!(
            gateway.outcome(&declaring(framing)).await,
            "413 body-too-large"
        );
    }
    // A slow body holds only what has arrived.
    let slow = gateway
        .send(&declaring("Content-Length: 10\r\n\r\nt"))
        .await;
    gateway.await_metric("buffered_bytes 1").await;
    let (mut caller, upstream, _) = stack.begin(&keyed("first")).await;
    assert_eq!(gateway.outcome(&keyed("k")).await, "503 overloaded");
    stack.forward(&request("POST /charges", "")).await;
    upstream.respond(201).await;
    assert_eq!(caller.read().await.outcome(), "201");
    drop(slow);
    gateway.await_metric("buffered_bytes 0").await;
    assert_eq!(
        stack.forward(&keyed("k")).await.all("claimlock-attempt"),
        ["1"]
    );
}

#[tokio::test]
async fn stalled_body_frees_memory() {
    let stack = Stack::start(&["--body-timeout=100ms"]).await;
    let stalled = keyed("k").replace("Length: 3", "Length: 4");
    assert_eq!(stack.gateway.outcome(&stalled).await, "408 body-timeout");
    stack.gateway.await_metric("buffered_bytes 0").await;
}

#[tokio::test]
async fn stalled_uploads_are_evicted() {
    let stack = Stack::start(&[
        "--max-body=100001",
        "--max-response=10",
        "--max-memory=200000",
        "--body-timeout=5m",
    ])
    .await;
    let upload = |key, declared| {
        keyed(key).replace("3\r\n\r\ntea", &format!("{declared}\r\n\r\n")) + &"x".repeat(100_000)
    };
    let mut oldest = stack.gateway.send(&upload("stalled", 100_001)).await;
    // A large upload evicts only those that have stalled for a second.
    for (text, stall) in [(keyed("small"), 0), (upload("large", 100_000), 1)] {
        stack.gateway.await_metric("buffered_bytes 100000").await;
        let newest = stack.gateway.send(&upload("stalled", 100_001)).await;
        stack.gateway.await_metric("buffered_bytes 200000").await;
        tokio::time::sleep(Duration::from_secs(stall)).await;
        stack.forward(&text).await;
        assert_eq!(oldest.read().await.outcome(), "503 overloaded");
        oldest = newest;
    }
}

#[tokio::test]
async fn unix_upstream() {
    let (server, directory) = (server().await, tempfile::tempdir().unwrap());
    let path = directory.path().join("app.sock");
    let gateway = Gateway::start(&server, &format!("unix:{}", path.display()), &[]).await;
    assert_eq!(
        gateway.outcome(&keyed("k")).await,
        "502 upstream-unreachable"
    );
    let upstream = UnixListener::bind(path).unwrap();
    for text in [keyed("k"), request("GET /", "")] {
        let mut caller = gateway.send(&text).await;
        let mut wire = Wire(BufReader::new(in_time(upstream.accept()).await.unwrap().0));
        assert_eq!(wire.read().await.all("host"), ["shop.example"]);
        wire.respond(201).await;
        assert_eq!(caller.read().await.outcome(), "201");
    }
}

#[tokio::test]
async fn intermediary_rules() {
    let stack = Stack::start(&[]).await;
    let empty = keyed("k").replace(
        "Content-Length: 3\r\n\r\ntea",
        "Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    );
    let old = "GET / HTTP/1.0\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
    for (text, name, expected) in [
        (empty.as_str(), "content-length", "0"),
        (old, "via", "1.0 claimlock"),
        (old, "upgrade", ""),
        (
            &request("OPTIONS /", "Max-Forwards: 1"),
            "max-forwards",
            "0",
        ),
    ] {
        assert_eq!(stack.forward(text).await.all(name).concat(), expected);
    }
    for (start, expected) in [("OPTIONS /", "200"), ("GET /?a=\"b\"", "400")] {
        let text = request(start, "Max-Forwards: 0");
        assert_eq!(stack.gateway.outcome(&text).await, expected);
    }
    stack.gateway.await_events("request-malformed", 1).await;
    let response = stack.exchange(&keyed("folded"), "201 |X-A : b| c").await;
    assert_eq!(response.all("x-a"), ["b c"]);
}

#[tokio::test]
async fn sigterm_finishes_protected_requests() {
    let mut stack = Stack::start(&["--drain-grace=2m"]).await;
    assert_eq!(stack.gateway.admin("/readyz").await.outcome(), "200");
    let (mut caller, first, _) = stack.begin(&keyed("waiting")).await;
    let (_, second, _) = stack.begin(&keyed("gone")).await;
    let _idle = stack.gateway.send("").await;
    stack.gateway.process.signal(Signal::SIGTERM);
    eventually(async || stack.gateway.admin("/readyz").await.outcome() == "503").await;
    first.respond(201).await;
    assert_eq!(caller.read().await.outcome(), "201");
    stack.gateway.await_metric("connections 0").await;
    assert_eq!(stack.gateway.admin("/healthz").await.outcome(), "200");
    second.respond(201).await;
    assert!(
        in_time(stack.gateway.process.child.wait())
            .await
            .unwrap()
            .success()
    );

    let url = format!("http://{}", stack.upstream.local_addr().unwrap());
    let next = Gateway::start(&stack.server, &url, &[]).await;
    assert_eq!(next.outcome(&keyed("gone")).await, "201 replayed");
}

#[tokio::test]
async fn excess_retention_keeps_response() {
    let stack = Stack::start(&["--route=/ response-retention=90d"]).await;
    stack.forward(&keyed("k")).await;
    let outcome = stack.gateway.outcome(&keyed("k")).await;
    assert!(outcome.ends_with("replayed"), "{outcome}");
}

#[tokio::test]
async fn malformed_upload_is_client_error() {
    let stack = Stack::start(&[]).await;
    let upload = "PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n";
    assert_eq!(stack.gateway.outcome(upload).await, "400 body-cut-off");
}

#[tokio::test]
async fn endless_stream_allows_shutdown() {
    let mut stack = Stack::start(&["--drain-grace=100ms"]).await;
    let _open = stack.begin(&request("GET /events", "")).await;
    stack.gateway.process.signal(Signal::SIGTERM);
    assert!(
        in_time(stack.gateway.process.child.wait())
            .await
            .unwrap()
            .success()
    );
}

#[tokio::test]
async fn https_upstream_is_verified() {
    let [trusted, untrusted] =
        [(); 2].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".into()]).unwrap());
    let ca_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&ca_file, trusted.cert.pem()).unwrap();
    let (server, upstream) = (
        server().await,
        TcpListener::bind("127.0.0.1:0").await.unwrap(),
    );
    let host = upstream.local_addr().unwrap().to_string();
    let flags = [
        "--rewrite-host",
        "--upstream-ca-file",
        ca_file.path().to_str().unwrap(),
    ];
    let gateway = Gateway::start(&server, &format!("https://{host}"), &flags).await;
    for (identity, expected) in [(untrusted, "502 upstream-unreachable"), (trusted, "201")] {
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let config =
            ServerConfig::builder_with_provider(claimlock_client::internal::tls::provider())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![identity.cert.into()], key);
        let mut caller = gateway.send(&keyed("k")).await;
        let (stream, _) = in_time(upstream.accept()).await.unwrap();
        if let Ok(stream) = TlsAcceptor::from(Arc::new(config.unwrap()))
            .accept(stream)
            .await
        {
            let mut wire = Wire(BufReader::new(stream));
            assert_eq!(wire.read().await.all("host"), [&host]);
            wire.respond(201).await;
        }
        assert_eq!(caller.read().await.outcome(), expected);
    }
}

#[tokio::test]
async fn invalid_flags_are_usage_errors() {
    let program = claimlock_conformance::options::sibling_binary("claimlock").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let taken = listener.local_addr().unwrap();
    // With valid flags, the gateway gets as far as failing to listen, which exits with 1.
    for (path, flags, code) in [
        (
            "",
            "--scope-shared|--route=/a key=exempt wait=1s store=200-299,404",
            1,
        ),
        ("", "", 2),
        ("", "--route=/a event-id=json:/id|--route=/b key=exempt", 1),
        (
            "",
            "--route=/a event-id=json:/id|--route=/b key=required",
            2,
        ),
        ("", "--route=/a event-id=json:/id|--route=/a/b store=400", 2),
        ("", "--route=/a on-failure=uncertain event-id=json:/id", 2),
        ("", "--route=/a event-id=json:/id key=exempt", 2),
        ("", "--route=/a event-id=json:id", 2),
        ("", "--scope-optional-header=x-account", 2),
        ("", "--scope-shared|--scope-optional-header=x-account", 2),
        ("", "--scope-shared|--route=/a free=502", 2),
        ("", "--scope-shared|--route=/a free=400-503", 2),
        ("", "--scope-shared|--route=/a methods=PUTT", 2),
        ("", "--scope-shared|--cors-origin=https://*.example", 2),
        ("", "--scope-shared|--cors-origin=localhost:3000", 2),
        ("", "--scope-shared|--problem-body=[\"{code}\"]", 2),
        ("", "--scope-shared|--scope-header=x-user", 2),
        ("/api", "--scope-shared", 2),
        ("", "--scope-shared|--max-memory=1MiB", 2),
        ("", "--scope-shared|--upstream-ca-file=ca.pem", 2),
        ("", "--scope-shared|--lease=2h", 2),
        ("", "--scope-shared|--retention=0s", 2),
        ("", "--scope-shared|--route=/a response-retention=0s", 2),
        ("", "--scope-shared|--route=/a", 2),
        ("", "--scope-shared|--route=a key=required", 2),
        ("", "--scope-shared|--route=/a/* key=required", 2),
        ("", "--scope-shared|--route=/a//b key=required", 2),
        ("", "--scope-shared|--route=/a key=yes", 2),
        ("", "--scope-shared|--route=/a store=299-200", 2),
    ] {
        let mut command = claimlock_conformance::child::command(&[&program]).unwrap();
        command
            .arg("gateway")
            .arg(format!("--listen={taken}"))
            .arg(format!("--upstream=http://{taken}{path}"));
        let output = in_time(command.args(flags.split_terminator('|')).output())
            .await
            .unwrap();
        assert_eq!(
            output.status.code(),
            Some(code),
            "{path} {flags}: {output:?}"
        );
    }
}
