//! Keeping callers apart, and responding in a form that they can read.

use crate::support::{Gateway, Message, Stack, keyed, request};
use serde_json::{Value, json};

#[tokio::test]
async fn scope_combines_headers() {
    let mut flags = [
        "--scope-credential-header=x-user",
        "--scope-header=host",
        "--scope-optional-header=x-account",
    ];
    let stack = Stack::start(&flags).await;
    let with = |headers| request("POST /charges", &format!("Idempotency-Key: k|{headers}"));
    let callers = [
        keyed("k"),
        keyed("k").replace("anna", "bert"),
        keyed("k").replace("shop.", "other."),
        keyed("k").replace("/charges", "http://third.example/charges"),
        with("X-Account: 1"),
        with("X-Account: 2"),
    ];
    flags.reverse();
    let url = format!("http://{}", stack.upstream.local_addr().unwrap());
    let other = Gateway::start(&stack.server, &url, &flags).await;
    for text in callers {
        stack.forward(&text).await;
        assert_eq!(other.outcome(&text).await, "201 replayed");
    }
    for (text, expected) in [
        (
            keyed("k").replace("shop.example", "SHOP.example:80"),
            "201 replayed",
        ),
        (keyed("k").replace("anna", ""), "400 scope-missing"),
        (
            keyed("k").replace("shop.example", "null"),
            "500 misconfigured",
        ),
        (with("X-Account: |X-Account: 2"), "400 scope-missing"),
        (with("X_Account: 2"), crate::AMBIGUOUS),
    ] {
        assert_eq!(other.outcome(&text).await, expected, "{text}");
    }
}

#[tokio::test]
async fn response_stays_on_its_host() {
    let stack = Stack::start(&[]).await;
    let on = |key, host: &str| keyed(key).replace("shop.example", &host.replace('|', "\r\n"));
    let forged = "201 |Claimlock-Host-Sha256: 0";
    stack.exchange(&keyed("k"), forged).await;
    for (host, expected) in [
        ("shop.example", "201 replayed"),
        ("SHOP.example.:443", "201 replayed"),
        (
            "shop.example:80|X-Forwarded-Host: Shop.example",
            "201 replayed",
        ),
        ("other.example", "409 other-host"),
        ("shop.example:8080", "409 other-host"),
        (
            "shop.example|X-Forwarded-Host: other.example",
            "409 other-host",
        ),
        (
            "other.example|X-Forwarded-Host: shop.example",
            "409 other-host",
        ),
    ] {
        let response = stack.gateway.send(&on("k", host)).await.read().await;
        assert_eq!(response.outcome(), expected, "{host}");
        assert!(!format!("{response:?}").contains("sha256"), "{response:?}");
    }
    let absolute = keyed("k").replace("/charges", "http://other.example/charges");
    assert_eq!(stack.gateway.outcome(&absolute).await, "409 other-host");

    // A retry follows the redirect again, to the host that has the response.
    let (bare, www) = (keyed("moved"), on("moved", "www.shop.example"));
    stack
        .exchange(&bare, "308 |Location: http://www.shop.example/charges")
        .await;
    stack.forward(&www).await;
    for (text, expected) in [
        (bare, "308 replayed"),
        (www, "201 replayed"),
        (on("moved", "other.example"), "409 other-host"),
    ] {
        assert_eq!(stack.gateway.outcome(&text).await, expected, "{text}");
    }

    // An operator's response has no digest.
    stack
        .cli("claims resolve k --scope=anna --complete --overwrite --status=202 --reason=r --yes")
        .await;
    assert_eq!(
        stack.gateway.outcome(&on("k", "other.example")).await,
        "202 replayed"
    );
}

#[tokio::test]
async fn cors_suits_each_caller() {
    let from = |origin, key| {
        request(
            "POST /",
            &format!("Idempotency-Key: {key}|Origin: {origin}"),
        )
    };
    let grant = |response: &Message| {
        let values =
            ["origin", "credentials"].map(|it| response.all(&format!("access-control-allow-{it}")));
        values.concat().join(" ")
    };
    // The origin and credentials that a replay and an error allow.
    for (flag, origin, replay, error) in [
        (
            "--cors-origin=https://B:443/",
            "https://b",
            "https://b true",
            "https://b true",
        ),
        ("--cors-origin=https://b", "https://b.example", "", ""),
        ("--cors-origin=https://b", "https://a", "https://a true", ""),
        ("--cors-origin=*", "https://b", "*", "*"),
    ] {
        let stack = Stack::start(&[flag]).await;
        let head =
            "201 |Access-Control-Allow-Origin: https://a|Access-Control-Allow-Credentials: true";
        stack.exchange(&from("https://a", "k"), head).await;
        for (key, expected) in [("k", replay), ("mal,formed", error)] {
            let response = stack.gateway.send(&from(origin, key)).await.read().await;
            assert_eq!(grant(&response), expected, "{flag} {origin} {key}");
            assert_eq!(response.all("vary"), ["Origin"]);
            let exposed = response.all("access-control-expose-headers").concat();
            assert_eq!(exposed.contains("Retry-After"), !error.is_empty());
        }
    }
}

#[tokio::test]
async fn errors_are_shaped() {
    let stack = Stack::start(&[r#"--problem-body={"error":["{status}","key: {kind}",{}]}"#]).await;
    assert_eq!(stack.exchange(&keyed("k"), "422 ").await.body, "ok");
    let send = async |from, to| stack.gateway.send(&keyed("k").replace(from, to)).await;
    let (crashed, _, _) = stack.begin(&keyed("crash")).await;
    for (mut caller, status, kind) in [
        (send("tea", "ale").await, 422, "key: mismatch"),
        (send("anna", "").await, 400, "key: scope-missing"),
        (crashed, 502, "key: upstream-failed"),
    ] {
        let response = caller.read().await;
        assert_eq!(response.all("content-type"), ["application/json"]);
        let body: Value = serde_json::from_str(&response.body).unwrap();
        assert_eq!(body, json!({"error": [status, kind, {}]}));
    }
}
