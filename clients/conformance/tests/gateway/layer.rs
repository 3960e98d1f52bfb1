//! The tower layer's rules that neither the gateway nor the conformance suite reaches.

use crate::support::{Wire, request, server};
use axum::Router;
use axum::http::{Method, StatusCode};
use axum::routing::any;
use claimlock_client::middleware::IdempotencyLayer;
use claimlock_client::{Client, Policy};
use std::convert::Infallible;
use tokio::net::TcpListener;

#[tokio::test]
async fn misconfiguration_is_safe() {
    let server = server().await;
    let client = Client::connect_lazily(format!("http://{}", server.grpc())).unwrap();
    let scoped = |policy, user: Option<&'static str>| {
        IdempotencyLayer::new(client.clone(), policy, move |_| user.map(str::to_owned))
    };
    let create = || any(StatusCode::CREATED);
    let nested = create().layer::<_, Infallible>(scoped(Policy::MarkUncertain, Some("bert")));
    let panicking = scoped(Policy::TakeOver, Some("anna"))
        .store_as(|_, _| panic!("in store_as"), async |_| Ok(None));
    for (method, key, route, expected) in [
        (
            "POST",
            "no-scope",
            create().layer(scoped(Policy::TakeOver, None)),
            ["500 misconfigured"; 2],
        ),
        (
            "POST",
            "two-scopes",
            nested
                .clone()
                .layer(scoped(Policy::MarkUncertain, Some("anna"))),
            ["500 misconfigured"; 2],
        ),
        (
            "PUT",
            "two-scopes-put",
            nested.layer(scoped(Policy::MarkUncertain, Some("anna")).methods([Method::PUT])),
            ["500 misconfigured"; 2],
        ),
        (
            "POST",
            "panic",
            create().layer(panicking),
            ["201", "409 response-gone"],
        ),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(axum::serve(listener, Router::new().route("/charges", route)).into_future());
        let text = request(
            &format!("{method} /charges"),
            &format!("Idempotency-Key: {key}"),
        );
        for expected in expected {
            let response = Wire::open(address, &text).await.read().await;
            assert_eq!(response.outcome(), expected, "{key}");
        }
    }
}
