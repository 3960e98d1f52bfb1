//! The routes as an axum application would protect them.

use crate::handlers::{self, AppState};
use axum::Router;
use axum::extract::Request;
use axum::handler::Handler as _;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse as _;
use axum::routing::{any, get};
use claimlock_client::middleware::IdempotencyLayer;
use claimlock_client::{BadSettings, Client, Policy};
use serde_json::json;
use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tower_http::cors::CorsLayer;
use tower_http::timeout::TimeoutLayer;

pub fn routes(state: &Arc<AppState>) -> Result<Router<Arc<AppState>>, BadSettings> {
    let client = Client::from_env()?;
    let events = Arc::<Mutex<HashMap<&str, u64>>>::default();
    let counts = events.clone();
    let defaults = IdempotencyLayer::new(client, Policy::TakeOver, |request| {
        Some(handlers::user(&request.headers))
    })
    .lease(Duration::from_secs(3))
    .on_event(move |event| *counts.lock().unwrap().entry(event.outcome).or_default() += 1);
    let layer = || defaults.clone();
    let uncertain = || layer().on_lease_over(Policy::MarkUncertain);
    let state = state.clone();
    let reference = layer().store_as(
        |head, _| {
            Some(json!({"order": handlers::header(&head.headers, "x-order")?.parse::<u64>().ok()?}))
        },
        move |reference| {
            std::future::ready(Ok(reference["order"]
                .as_u64()
                .and_then(|order| state.restore(order))))
        },
    );

    let create = || any(handlers::create.layer(from_fn(handlers::limit)));
    let authenticate = from_fn(async |request: Request, next: Next| {
        match request.headers().contains_key("x-user") {
            true => next.run(request).await,
            false => StatusCode::UNAUTHORIZED.into_response(),
        }
    });
    let protected = || create().layer::<_, Infallible>(layer());
    let timeout =
        TimeoutLayer::with_status_code(StatusCode::SERVICE_UNAVAILABLE, Duration::from_secs(2));
    let origins = ["https://a.example", "https://b.example"].map(HeaderValue::from_static);
    let cors = CorsLayer::new().allow_origin(origins);
    let mut orders = Router::new()
        .route("/private", protected().layer(authenticate))
        .route("/timed", protected().layer(timeout))
        .route("/cors", protected().layer(cors))
        .route(
            "/nested",
            create().layer::<_, Infallible>(uncertain()).layer(layer()),
        )
        .route("/{order}", get(handlers::read).layer(layer()));
    for (path, layer) in [
        ("/", layer()),
        ("/patch", layer()),
        ("/any", layer()),
        ("/marked", layer().methods([Method::PUT, Method::DELETE])),
        ("/optional", layer().key_required(false)),
        ("/waiting", layer().wait(Duration::from_secs(5))),
        ("/uncertain", uncertain()),
        ("/open", layer().fail_open(true)),
        ("/reference", reference),
        ("/keep-errors", layer().store_status(|_| true)),
        (
            "/drop-4xx",
            layer().store_status(|status| status.is_success()),
        ),
        ("/brief", layer().response_retention(Duration::from_secs(1))),
        (
            "/shaped",
            layer().problem_body(|problem| json!({"error": {"code": problem.kind}})),
        ),
    ] {
        orders = orders.route(path, create().layer(layer));
    }
    let hooks = move || async move {
        crate::hooks(|outcome| *events.lock().unwrap().get(outcome).unwrap_or(&0))
    };
    // Nesting strips the prefix from the URI, and the operation must still include it.
    Ok(handlers::redirects()
        .route_layer(layer())
        .nest("/orders", orders)
        .route("/hooks", get(hooks)))
}
