//! What is particular to the HTTP API, with curl and raw sockets. The nextest profile `http` shows
//! that the rest is as for gRPC.

use crate::support::certificates::{certificates, tls_settings};
use crate::support::credentials::{CredentialsFile, credential, token_of};
use crate::support::metrics::{Scrape, handled};
use crate::support::program::Program;
use crate::support::requests::{acquire, claim, complete};
use crate::support::service::{http_get, patient};
use crate::support::shell::{assert_contains, run_with_stdin};
use crate::support::{Backend, Fixture, Stores, eventually};
use claimlock::testing::Config;
use claimlock_client::proto::ClaimState;
use futures_util::future::join_all;
use http_body_util::BodyExt as _;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tower::ServiceExt as _;

const CLAIM: &str = "/claimlock.v1.CoordinationService/Claim";
const COMPLETE: &str = "/claimlock.v1.CoordinationService/Complete";
const ACQUIRE: &str = "/claimlock.v1.CoordinationService/AcquireLock";
const GET_CLAIM: &str = "/claimlock.v1.AdminService/GetClaim";
const KEY: &str = r#"{"key":"k"}"#;

/// Returns the response with its headers. Without a scheme, curl uses `http`.
async fn curl(server: impl ToString, path: &str, flags: &str, body: &str) -> String {
    let mut curl = tokio::process::Command::new("curl");
    curl.args("-q -sSi --noproxy * --json @-".split(' '));
    curl.args(flags.split_whitespace())
        .arg(server.to_string() + path);
    let output = run_with_stdin(curl, body).await;
    output.stdout + &output.stderr
}

/// Sends a request whose last `missing` bytes never arrive.
async fn post(server: SocketAddr, path: &str, body: &str, missing: usize) -> TcpStream {
    let length = body.len() + missing;
    let headers =
        format!("host: test\r\ncontent-type: application/json\r\ncontent-length: {length}");
    let request = format!("POST {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}");
    let mut stream = TcpStream::connect(server).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

async fn until_closed(mut stream: TcpStream) -> String {
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn headers_are_checked() {
    let f = Fixture::start(Backend::Redis).await;
    let stream = "/claimlock.v1.CoordinationService/KeepAlive";
    #[rustfmt::skip]
    let cases = [
        (CLAIM, "-H origin:http://example.test", 403, "ORIGIN_FORBIDDEN"),
        (CLAIM, "-H origin:null -X OPTIONS", 403, "permission_denied"),
        (CLAIM, "-H origin:null -H content-type:application/grpc", 403, "Origin"),
        (CLAIM, "-X GET", 405, "allow: POST"),
        (CLAIM, "-H content-type:text/plain", 415, "application/json"),
        (CLAIM, "-H content-type:application/grpc-web", 415, "UNSUPPORTED_REQUEST"),
        (CLAIM, "-H content-type:application/json;charset=latin1", 415, "UTF-8"),
        (CLAIM, "-H content-type:application/proto", 400, "invalid protobuf"),
        (CLAIM, "-H content-encoding:gzip", 501, "identity"),
        (CLAIM, "-H connect-protocol-version:2", 400, "must be 1"),
        (CLAIM, "-H connect-timeout-ms:5s", 400, "Connect-Timeout-Ms"),
        (CLAIM, "-H connect-timeout-ms:10000000000", 400, "10 digits"),
        (&format!("{CLAIM}?lease=5s"), "", 400, "query"),
        ("/Claim", "", 404, "unimplemented"),
        (stream, "", 501, "only over gRPC"),
        (stream, "-H content-type:application/connect+json", 404, "only over gRPC"),
        (GET_CLAIM, "", 400, "Connect-Protocol-Version"),
        (GET_CLAIM, "--user from:url", 400, "Connect-Protocol-Version"),
        (GET_CLAIM, "-H connect-protocol-version:1", 200, "\n{}"),
        (COMPLETE, "-H connect-timeout-ms:9999999999 -H grpc-encoding:br", 400, "claim_token"),
        (COMPLETE, "-H content-type:Application/JSON;charset=\"UTF-8\"", 400, "claim_token"),
    ];
    for (path, flags, status, text) in cases {
        for version in [
            "--http1.0",
            "--http1.1",
            "--http2",
            "--http2-prior-knowledge",
        ] {
            let response = curl(f.service.grpc, path, &format!("{version} {flags}"), KEY).await;
            assert_contains(
                &format!("{version} {response}"),
                &[&format!(" {status} "), text],
            );
            assert!(!response.contains("access-control"), "{response}");
        }
    }
    let index = http_get(f.service.grpc, "/").await.unwrap();
    assert_contains(&index, &[" 200 ", "Claimlock's API port"]);
    let denied = handled("CoordinationService", "Claim", "PermissionDenied");
    Scrape::wait_for(&f.service, &denied, 12).await;

    let mut from_grpc_web_proxy = tonic::Request::new(claim("other", "a"));
    from_grpc_web_proxy
        .metadata_mut()
        .insert("origin", "null".parse().unwrap());
    f.client().claim(from_grpc_web_proxy).await.unwrap();
}

#[tokio::test]
async fn bad_json_names_the_field() {
    let f = Fixture::start(Backend::Redis).await;
    let many = |text: &str| text.repeat(100_000);
    #[rustfmt::skip]
    let cases = [
        (CLAIM, r#""onLeaseOvr":2"#, r#"unknown field \"onLeaseOvr\""#),
        (CLAIM, r#""onLeaseOvr":null"#, "onLeaseOvr"),
        (CLAIM, r#""onLeaseOver":"MARK_UNCERTAIN""#, "onLeaseOver must be one of LEASE_OVER_"),
        (CLAIM, r#""onLeaseOver":7"#, "on_lease_over"),
        (CLAIM, r#""onLeaseOver":2,"on_lease_over":null"#, "on_lease_over is a duplicate"),
        (CLAIM, r#""body":"","jsonBody":"""#, "jsonBody cannot be combined with body"),
        (CLAIM, r#""jsonBody":{"card":"secret"}"#, "jsonBody must be a base64 string, or use bodyJson"),
        (CLAIM, r#""bodyText":"","body":"""#, "body cannot be combined with bodyText"),
        (CLAIM, r#""body":"","bodyJson":1"#, "bodyJson cannot be combined with body"),
        (CLAIM, r#""bodyText":null,"body_text":"""#, "body_text is a duplicate"),
        (CLAIM, r#""bodyText":{"card":"secret"}"#, "bodyText must be a string"),
        (CLAIM, r#""fingerprint":"amount-109""#, "fingerprint must be a base64 string"),
        (CLAIM, r#""lease":30"#, "lease must be in seconds"),
        (CLAIM, r#""lease":"500ms""#, "lease must be in seconds"),
        (CLAIM, r#""holder":"\ud800""#, "holder must be a string"),
        (CLAIM, r#""scope":"a"}{"#, "not valid JSON: trailing characters"),
        (CLAIM, &format!(r#""scope":{}{}"#, many("["), many("]")), "scope must be a string"),
        (CLAIM, &(many(r#""scope":"","#) + r#""a":1"#), "scope is a duplicate"),
        (CLAIM, &format!(r#""{}":1"#, many("x")), "unknown field"),
        (COMPLETE, r#""response":[]"#, "response must be a JSON object"),
        (COMPLETE, r#""response":{"status":"secret"}"#, "response.status must be a valid int32"),
        (COMPLETE, r#""response":{"headers":{}}"#, "response.headers must be an array"),
        (COMPLETE, r#""response":{"headers":[{},{"nam":""}]}"#, "response.headers[1] has an unknown"),
        (COMPLETE, &format!(r#""response":{{"headers":[{}{{}}]}}"#, many("{},")), "TOO_LARGE"),
    ];
    for (path, members, text) in cases {
        let response = curl(
            f.service.grpc,
            path,
            "",
            &format!(r#"{{"key":"k",{members}}}"#),
        )
        .await;
        assert_contains(&response, &[" 400 ", "invalid_argument", text]);
        assert!(
            response.len() < 2000 && !response.contains("secret"),
            "{response}"
        );
    }
    for (flags, body, text) in [
        ("", "", "must be a JSON object"),
        ("-H content-length:9000000", "{", "TOO_LARGE"),
        (
            "-H transfer-encoding:chunked",
            &" ".repeat(8 << 20),
            "TOO_LARGE",
        ),
        ("-H content-length:9 -H connect-timeout-ms:50", "{", " 504 "),
        (
            "",
            "\u{feff}{\"key\":\"k\",\"body\":null,\"json_body\":\"_w\"}\r\n",
            r#"{"claimed":"#,
        ),
    ] {
        assert_contains(&curl(f.service.grpc, CLAIM, flags, body).await, &[text]);
    }
}

#[tokio::test]
async fn plain_forms_match_base64() {
    let f = Fixture::start(Backend::Redis).await;
    let call = async |path: &str, key: usize, members: &str| {
        let body = format!(r#"{{"key":"{key}",{members}}}"#);
        curl(f.service.grpc, path, "", &body).await
    };
    let large = r#""jsonBody":"WzE4NDQ2NzQ0MDcz\r\nNzA5NTUxNjE3XQ==\n""#;
    #[rustfmt::skip]
    let cases = [
        (large, r#""bodyJson":[ 18446744073709551617 ]"#, "inFlight"),
        (large, r#""json_body_text":"[18446744073709551617]""#, "inFlight"),
        (large, r#""body_json":[18446744073709551616]"#, "mismatch"),
        (r#""bodyJson":{"a":1,"b":2}"#, r#""bodyJson":{"b":2,"a":1}"#, "inFlight"),
        (r#""body":"w6k=""#, r#""bodyText":"\u00e9","body":null"#, "inFlight"),
        (r#""fingerprint":"YWJjZA==""#, r#""fingerprintText":"abcd""#, "inFlight"),
    ];
    for (key, (first, retry, outcome)) in cases.into_iter().enumerate() {
        let first = format!(r#""lease":"600s","claimToken":"0123456789abcdef",{first}"#);
        assert_contains(&call(CLAIM, key, &first).await, &["claimed"]);
        assert_contains(&call(CLAIM, key, retry).await, &[outcome]);
    }
    #[rustfmt::skip]
    let steps = [
        ("RenewClaim", r#""checkpointJson":{}"#),
        ("Abandon", r#""effect":"ABANDON_EFFECT_UNKNOWN""#),
    ];
    for (method, members) in steps {
        let members = format!(r#""claimToken":"0123456789abcdef",{members}"#);
        call(&CLAIM.replace("Claim", method), 0, &members).await;
    }
    assert_contains(&call(CLAIM, 0, large).await, &[r#""checkpoint":"e30=""#]);
}

#[tokio::test]
async fn stalled_connections_are_closed() {
    let f = Fixture::start(Backend::Redis).await;
    let mut no_headers = TcpStream::connect(f.service.grpc).await.unwrap();
    no_headers
        .write_all(format!("POST {CLAIM}").as_bytes())
        .await
        .unwrap();
    let no_body = post(f.service.grpc, CLAIM, KEY, 1).await;
    let idle = post(f.service.grpc, CLAIM, KEY, 0).await;
    idle.peek(&mut [0]).await.unwrap();
    for (seconds, stream, text) in [
        (10, no_headers, ""),
        (20, no_body, "not executed"),
        (45, idle, "claimed"),
    ] {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(seconds)).await;
        tokio::time::resume();
        let closed = tokio::time::timeout(Duration::from_secs(9), until_closed(stream));
        assert_contains(&closed.await.unwrap(), &[text]);
    }
}

#[tokio::test]
async fn unfinished_bodies_use_request_memory() {
    let settings = Config {
        request_memory: 1 << 20,
        ..patient()
    };
    let f = Fixture::with(Backend::Redis, settings).await;
    f.call(claim("k", "a")).await;
    f.call(complete("k", "a", &[7; 400_000])).await;
    let replay = r#"{"key":"k","operation":"POST /v1/charges"}"#;
    let responds = async |text| {
        let response = curl(f.service.grpc, CLAIM, "", replay).await;
        response.contains(text).then_some(response)
    };
    let too_much = until_closed(post(f.service.grpc, CLAIM, &" ".repeat(1_400_000), 1).await).await;
    assert_contains(&too_much, &[" 503 ", "retry-after: 1\r", "OVERLOADED"]);
    let stalled = post(f.service.grpc, CLAIM, &" ".repeat(620_000), 1).await;
    let more = post(f.service.grpc, CLAIM, &" ".repeat(300_000), 1).await;
    eventually("a refused replay", async || responds("OVERLOADED").await).await;
    drop((stalled, more));
    eventually("a replay", async || responds("replay").await).await;
}

#[tokio::test]
async fn disconnect_cancels_a_wait() {
    let f = Fixture::start(Backend::Redis).await;
    curl(
        f.service.grpc,
        ACQUIRE,
        "",
        r#"{"resource":"r","lease":"600s"}"#,
    )
    .await;
    let queued = async |count| (f.get_lock("r").await?.queue_length == count).then_some(());
    for after_body in ["", "\r\n", &"GET / HTTP/1.1\r\n\r\n".repeat(500)] {
        let mut waiter = post(
            f.service.grpc,
            ACQUIRE,
            r#"{"resource":"r","wait":"300s"}"#,
            0,
        )
        .await;
        waiter.write_all(after_body.as_bytes()).await.unwrap();
        eventually("a waiter", async || queued(1).await).await;
        drop(waiter);
        eventually("no waiter", async || queued(0).await).await;
    }
}

#[tokio::test]
async fn undelivered_http2_grant_is_rolled_back() {
    let f = Fixture::start(Backend::Redis).await;
    let endpoint =
        tonic::transport::Endpoint::from_shared(format!("http://{}", f.service.grpc)).unwrap();
    for window in [0, 1000] {
        let channel = endpoint
            .clone()
            .initial_stream_window_size(window)
            .connect_lazy();
        let body = tonic::body::Body::new(r#"{"resource":"r","lease":"600s"}"#.to_owned());
        let request = http::Request::post(ACQUIRE);
        let request = request
            .header("content-type", "application/json")
            .body(body);
        let response = channel.oneshot(request.unwrap()).await.unwrap();
        assert_eq!(f.holders("r").await.len(), 1);
        if window == 0 {
            drop(response);
            eventually("the rollback", async || {
                f.holders("r").await.is_empty().then_some(())
            })
            .await;
        } else {
            response.collect().await.unwrap();
        }
    }
    f.call(acquire("r", "other")).await;
    assert_eq!(f.holders("r").await, [""]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_keeps_exactly_the_delivered_grants() {
    let f = Fixture::start(Backend::Redis).await;
    let server = f.serve(patient()).await;
    let mut streams = Vec::new();
    for n in 0..100 {
        streams.push(
            post(
                server.grpc,
                CLAIM,
                &format!(r#"{{"key":"{n}","lease":"600s"}}"#),
                0,
            )
            .await,
        );
    }
    let (stopped, responses) = tokio::join!(
        server.stop(),
        join_all(streams.into_iter().map(until_closed))
    );
    stopped.unwrap();
    for (n, response) in responses.iter().enumerate() {
        let is_granted = response.contains("claimed") && response.ends_with("}}");
        assert!(
            is_granted || response.contains("DRAINING"),
            "{n}: {response}"
        );
        let state = f
            .get_claim(&n.to_string())
            .await
            .unwrap_or_default()
            .state();
        assert_eq!(state == ClaimState::InFlight, is_granted);
    }
}

#[tokio::test]
async fn tls_and_credentials() {
    let file = CredentialsFile::new(&[credential("reader", &["shop"], &["read"])]);
    let (dir, stores) = (certificates(), Stores::start(Backend::Redis).await);
    let tls = tls_settings(dir.path(), None).tls;
    let server = stores
        .serve(Config {
            tls,
            credentials_file: Some(file.path()),
            ..patient()
        })
        .await;
    let (url, token) = (format!("https://{}", server.grpc), token_of("reader"));
    for (flag, version) in [("--http2", "2"), ("--http1.1", "1.1"), ("--no-alpn", "1.1")] {
        let flags = format!("{flag} --cacert {}/ca.pem", dir.path().display());
        // The body is not parsed before authentication.
        let response = curl(&url, GET_CLAIM, &flags, "{").await;
        assert_contains(
            &response,
            &[" 401 ", "www-authenticate: Bearer", "CREDENTIAL_INVALID"],
        );
        let response = curl(
            &url,
            GET_CLAIM,
            &format!("{flags} --oauth2-bearer {token}"),
            KEY,
        )
        .await;
        assert_contains(&response, &[&format!("HTTP/{version} 200")]);
        let response = curl(&url, "/grpc.health.v1.Health/Check", &flags, "{}").await;
        assert_contains(&response, &[r#"{"status":"SERVING"}"#]);
    }
    assert_contains(
        &curl(server.grpc, CLAIM, "", KEY).await,
        &[" 403 ", "TLS_REQUIRED"],
    );
}

#[tokio::test]
async fn can_be_turned_off() {
    let stores = Stores::start(Backend::Redis).await;
    for (flags, text) in [
        (&["--no-http-api"][..], "--no-http-api is set"),
        (&[], " 200 "),
    ] {
        let server = Program::ready(&stores.redis.url(), flags).await;
        for version in ["--http1.1", "--http2-prior-knowledge"] {
            assert_contains(&curl(server.grpc, CLAIM, version, KEY).await, &[text]);
        }
        server
            .coordination()
            .await
            .claim(claim("other", "a"))
            .await
            .unwrap();
    }
}
