//! The handlers. They get their claim from the layer's extension or from the gateway's headers.

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::post;
use claimlock_client::middleware::Claimed;
use futures_util::stream;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::collections::HashMap;
use std::convert::Infallible;
use std::io::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio_util::sync::CancellationToken;

type Steps<'a> = HashMap<&'a str, &'a str>;

#[derive(Default)]
pub struct AppState {
    pub runs: Mutex<HashMap<String, u64>>,
    orders: AtomicU64,
    reads: AtomicU64,
    latches: Mutex<HashMap<String, CancellationToken>>,
    responses: Mutex<HashMap<u64, Rendered>>,
}

impl AppState {
    /// Cancelled once the gate is open.
    pub fn gate(&self, name: &str) -> CancellationToken {
        self.latches
            .lock()
            .unwrap()
            .entry(name.to_owned())
            .or_default()
            .clone()
    }

    /// Cancelled once the flag is set.
    pub fn flag(&self, name: &str) -> CancellationToken {
        self.gate(&format!("flag {name}"))
    }

    pub fn restore(&self, order: u64) -> Option<Response> {
        Some(
            self.responses
                .lock()
                .unwrap()
                .get(&order)?
                .clone()
                .into_response(),
        )
    }
}

pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    std::str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

pub fn user(headers: &HeaderMap) -> String {
    header(headers, "x-user").unwrap_or("anonymous").to_owned()
}

pub fn redirects() -> Router<Arc<AppState>> {
    Router::new()
        .route("/orders/", post(Redirect::temporary("/orders")))
        .route("/orders/moved", post(Redirect::permanent("/orders")))
}

/// A rate limiter or authentication, between the middleware and the handler.
pub async fn limit(request: Request, next: Next) -> Response {
    match header(request.headers(), "x-limit") {
        Some(status) => status.parse::<StatusCode>().unwrap().into_response(),
        None => next.run(request).await,
    }
}

pub async fn read(State(state): State<Arc<AppState>>, Path(order): Path<u64>) -> impl IntoResponse {
    let reads = state.reads.fetch_add(1, Ordering::Relaxed) + 1;
    let headers = [
        ("content-type", "application/json".to_owned()),
        ("x-reads", reads.to_string()),
    ];
    (headers, json!({"order": order, "reads": reads}).to_string())
}

pub async fn create(State(state): State<Arc<AppState>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let (headers, claim) = (&head.headers, head.extensions.get::<Claimed>());
    let key = unquote(header(headers, "idempotency-key").unwrap_or_default());
    *state.runs.lock().unwrap().entry(key.clone()).or_default() += 1;
    let body = to_bytes(body, usize::MAX).await.unwrap();
    let steps = header(headers, "x-do").unwrap_or_default().split(';');
    let steps: Steps<'_> = steps
        .map(|step| step.split_once('=').unwrap_or((step, "")))
        .collect();
    let has = |step| steps.contains_key(step);
    let behind_gateway = headers.contains_key("claimlock-attempt");
    let effect = |effect| behind_gateway.then_some([("claimlock-effect", effect)]);

    if let Some(name) = steps.get("gate") {
        state.gate(name).cancelled().await;
    }
    match claim {
        Some(claim) if has("until-lost") => drop(claim.lost().await),
        Some(claim) if has("checkpoint") => claim
            .save_checkpoint(b"started".into())
            .await
            .unwrap()
            .unwrap(),
        Some(claim) if has("throw-no-effect") => claim.set_no_effect(),
        None if has("throw-no-effect") => {
            return (StatusCode::INTERNAL_SERVER_ERROR, effect("none"), ()).into_response();
        }
        _ => {}
    }
    if let Some(status) = steps.get("refuse") {
        let effect = effect("possible").filter(|_| has("checkpoint"));
        let status: StatusCode = status.parse().unwrap();
        let location = status
            .is_redirection()
            .then_some([("location", "/receipt")]);
        return (status, effect, location, "refused").into_response();
    }
    assert!(
        !has("throw") && !has("throw-no-effect"),
        "requested by X-Do"
    );

    let order = state.orders.fetch_add(1, Ordering::Relaxed) + 1;
    let mut rendered = render(order, &steps, headers, &body);
    if head.uri.path().ends_with("/reference") {
        state
            .responses
            .lock()
            .unwrap()
            .insert(order, rendered.clone());
    }
    rendered.add("set-cookie", format!("session={order}; Path=/"));
    if let Some(claim) = claim {
        rendered.add("x-attempt", claim.attempt());
        rendered.add("x-taken-over", claim.taken_over());
        rendered.add("x-downstream", claim.downstream_key("payment"));
    } else if behind_gateway {
        rendered.add("x-attempt", header(headers, "claimlock-attempt").unwrap());
        rendered.add(
            "x-taken-over",
            header(headers, "claimlock-taken-over").unwrap(),
        );
        rendered.add("x-downstream", downstream_key(&user(headers), &key));
    }
    if let Some(name) = steps.get("background") {
        let (gate, flag) = (state.gate(name), state.flag(name));
        tokio::spawn(async move {
            gate.cancelled().await;
            flag.cancel();
        });
    }
    (effect("possible"), rendered).into_response()
}

/// The middleware has validated the key.
fn unquote(key: &str) -> String {
    let mut strings = serde_json::Deserializer::from_str(key).into_iter();
    strings
        .next()
        .and_then(Result::ok)
        .unwrap_or_else(|| key.to_owned())
}

fn downstream_key(scope: &str, key: &str) -> String {
    let mut digest = Sha256::new();
    for part in ["claimlock-downstream-1", "", scope, key, "payment"] {
        digest.update((part.len() as u64).to_be_bytes());
        digest.update(part);
    }
    digest
        .finalize()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

#[derive(Clone, Default)]
struct Rendered {
    status: StatusCode,
    headers: HeaderMap,
    writes: Vec<Bytes>,
}

impl Rendered {
    fn add(&mut self, name: &'static str, value: impl ToString) {
        self.headers
            .append(name, HeaderValue::try_from(value.to_string()).unwrap());
    }
}

impl IntoResponse for Rendered {
    fn into_response(self) -> Response {
        let body = match &self.writes[..] {
            [] => Body::empty(),
            [whole] => whole.clone().into(),
            _ => Body::from_stream(stream::iter(
                self.writes.into_iter().map(Ok::<_, Infallible>),
            )),
        };
        (self.status, self.headers, body).into_response()
    }
}

fn render(order: u64, steps: &Steps<'_>, request: &HeaderMap, body: &[u8]) -> Rendered {
    let has = |step| steps.contains_key(step);
    let status = steps
        .get("status")
        .map_or(StatusCode::CREATED, |status| status.parse().unwrap());
    let mut it = Rendered {
        status,
        ..Rendered::default()
    };
    it.add("x-order", order);
    if has("hop") {
        it.add("connection", "X-Hop");
        it.add("x-hop", 1);
        it.add("keep-alive", "timeout=7");
        it.add("proxy-authenticate", "Basic");
    }
    if has("credential") {
        it.add("authorization", format!("Bearer secret-{order}"));
    }
    if has("twice") {
        it.add("link", format!(r#"</orders/{order}>; rel="self""#));
        it.add("link", r#"</orders>; rel="collection""#);
    }
    let (content_type, writes) = if has("empty") {
        return Rendered {
            status: StatusCode::NO_CONTENT,
            ..it
        };
    } else if has("binary") {
        ("application/octet-stream", vec![(0..=255).collect()])
    } else if has("stream") {
        let writes = [
            format!("one of {order},"),
            format!("two of {order},"),
            format!("three of {order}"),
        ];
        ("text/plain", writes.map(String::into_bytes).into())
    } else if let Some(size) = steps.get("big") {
        let size: usize = size.parse().unwrap();
        let pattern = Vec::from_iter(0..251_u8).repeat(size / 251 + 1);
        (
            "application/octet-stream",
            pattern[..size].chunks(64 << 10).map(Vec::from).collect(),
        )
    } else if has("status") {
        let problem = json!({"type": "about:blank", "status": status.as_u16(), "order": order});
        ("application/problem+json", vec![problem.to_string().into()])
    } else {
        it.add("location", format!("/orders/{order}"));
        it.add("cache-control", "no-store");
        let mut text = created(order, request, body).into_bytes();
        if has("gzip") {
            it.add("content-encoding", "gzip");
            it.add("vary", "Accept-Encoding");
            let mut encoder =
                flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(&text).unwrap();
            text = encoder.finish().unwrap();
        }
        ("application/json", vec![text])
    };
    it.add("content-type", content_type);
    it.writes = writes.into_iter().map(Bytes::from).collect();
    it
}

fn created(order: u64, request: &HeaderMap, body: &[u8]) -> String {
    let content_type = header(request, "content-type")
        .unwrap_or_default()
        .to_lowercase();
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    let is_json = media_type == "application/json" || media_type.ends_with("+json");
    let fields = is_json
        .then(|| serde_json::from_slice::<Value>(body).ok())
        .flatten();
    let fields = fields.unwrap_or_else(|| json!({"amount": body.len()}));
    let (item, amount, by) = (&fields["item"], &fields["amount"], json!(user(request)));
    format!(r#"{{"order":{order},"item":{item},"amount":{amount},"by":{by}}}"#)
}
