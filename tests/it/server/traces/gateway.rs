//! One trace from the gateway to the server and the upstream.

use super::*;
use crate::support::free_address;
use crate::support::shell::Process;
use axum::http::HeaderMap;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

#[tokio::test]
async fn one_trace_per_request() {
    let (_redis, collector, mut server) = setup("grpc", &[]).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let upstream = listener.local_addr().unwrap();
    let echo = async |headers: HeaderMap| headers["traceparent"].to_str().unwrap().to_owned();
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(echo)).into_future());
    let (shell, parent) = (Shell::new(server.grpc), format!("00-{TRACE}-{SPAN}-03"));
    let continued = format!("traceparent: {parent}\r\ntracestate: a=1\r\ntracestate: b=2\r\n");

    let mut received = Vec::new();
    for (key, sampler, headers) in [
        ("continued", "parentbased_always_off", &*continued),
        ("new", "parentbased_always_on", "traceparent: invalid\r\n"),
        ("unsampled", "parentbased_always_off", ""),
        (
            "off",
            "",
            &*format!("traceparent: 00-{}-{SPAN}-00\r\n", "1".repeat(32)),
        ),
    ] {
        let address = free_address();
        let line =
            format!("gateway --listen {address} --upstream http://{upstream} --scope-shared");
        let mut command = shell.command(&line, &[]);
        if !sampler.is_empty() {
            command
                .envs(collector.variables())
                .env("OTEL_TRACES_SAMPLER", sampler);
        }
        let gateway = Process::start(command);
        let mut socket = eventually("the gateway", async || {
            TcpStream::connect(address).await.ok()
        })
        .await;
        let request = format!(
            "POST /orders HTTP/1.1\r\nhost: shop\r\nidempotency-key: {key}\r\nconnection: close\r\n{headers}\r\n"
        );
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).await.unwrap();
        received.push(response.split_once("\r\n\r\n").unwrap().1.to_owned());
        gateway.signal(nix::sys::signal::Signal::SIGTERM);
        gateway.exits(0).await;
    }
    server.terminate().await;

    let mut spans = collector.spans();
    spans.retain(|it| it.span.kind() == SpanKind::Server);
    let (requests, calls): (Vec<_>, Vec<_>) = spans.iter().partition(|it| it.span.name == "POST");
    assert_eq!(
        Vec::from_iter(requests.iter().map(|it| it.parent_id())),
        [SPAN, ""]
    );
    assert_eq!(
        calls.len(),
        4,
        "a Claim and a Complete of each sampled request"
    );
    for ((request, calls), upstream) in requests.iter().zip(calls.chunks(2)).zip(&received) {
        assert_eq!(request.resource["service.name"], "claimlock-gateway");
        assert_eq!(request.attribute("http.response.status_code"), Some("200"));
        for call in calls {
            assert_eq!(call.span.parent_span_id, request.span.span_id);
            let flags = if request.parent_id() == SPAN { 3 } else { 1 };
            assert_eq!(call.span.flags & 0xff, flags);
            assert_eq!(call.span.trace_state, request.span.trace_state);
            assert_eq!(
                *upstream,
                format!("00-{}-{}-{flags:02x}", request.trace_id(), call.parent_id())
            );
        }
    }
    assert_eq!(requests[0].span.trace_state, "a=1,b=2");
    assert!(received[2].ends_with("-00"), "{received:?}");
    assert_eq!(received[3], format!("00-{}-{SPAN}-00", "1".repeat(32)));
}
