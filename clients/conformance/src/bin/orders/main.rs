//! The order service of `orders.md` on axum: protected by the tower layer or, with `--gateway`,
//! unprotected behind `claimlock gateway`.

mod gateway;
mod handlers;
mod layer;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::serve::ListenerExt as _;
use claimlock_conformance::report::line;
use clap::Parser;
use futures_util::FutureExt as _;
use handlers::AppState;
use serde_json::json;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;

#[derive(Parser)]
struct Options {
    #[arg(long)]
    gateway: bool,
    #[arg(long, env = "PORT", default_value_t = 0)]
    port: u16,
    #[arg(long, env = "CLAIMLOCK_CALL_TIMEOUT", default_value_t = 10.0)]
    call_timeout: f64,
}

#[tokio::main]
async fn main() -> Result<(), axum::BoxError> {
    let options = Options::parse();
    let call_timeout = Duration::from_secs_f64(options.call_timeout);
    let state = Arc::<AppState>::default();
    let port = if options.gateway { 0 } else { options.port };
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    let address = listener.local_addr()?;
    let (routes, announcement) = match options.gateway {
        true => gateway::start(options.port, address, call_timeout).await?,
        false => (
            layer::routes(&state)?,
            format!("listening on http://{address}"),
        ),
    };
    let app = routes
        .merge(controls())
        .layer(from_fn(catch_panic))
        .with_state(state);
    line(&announcement)?;
    let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
    Ok(axum::serve(listener, app).await?)
}

fn controls() -> Router<Arc<AppState>> {
    type Shared = State<Arc<AppState>>;
    let runs = async |State(state): Shared| json!(*state.runs.lock().unwrap()).to_string();
    let open = async |State(state): Shared, Path(name): Path<String>| {
        state.gate(&name).cancel();
        StatusCode::NO_CONTENT
    };
    let flag = async |State(state): Shared, Path(name): Path<String>| match state
        .flag(&name)
        .is_cancelled()
    {
        true => StatusCode::OK,
        false => StatusCode::NOT_FOUND,
    };
    Router::new()
        .route("/live", get(StatusCode::NO_CONTENT))
        .route("/runs", get(runs))
        .route("/gates/{name}", post(open))
        .route("/flags/{name}", get(flag))
}

async fn catch_panic(request: Request, next: Next) -> Response {
    let response = AssertUnwindSafe(next.run(request)).catch_unwind().await;
    response.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
}

/// The body of `GET /hooks`, given the number of events with each outcome.
fn hooks(count: impl Fn(&str) -> u64) -> String {
    let outcomes: [(_, &[_]); 6] = [
        ("claimed", &["claimed"]),
        ("replayed", &["replayed"]),
        ("conflict", &["in-flight", "uncertain"]),
        ("mismatch", &["mismatch"]),
        ("lost", &["lost"]),
        (
            "storeError",
            &["unavailable", "not-stored", "misconfigured"],
        ),
    ];
    let sums =
        outcomes.map(|(hook, outcomes)| (hook, outcomes.iter().map(|it| count(it)).sum::<u64>()));
    json!(BTreeMap::from(sums)).to_string()
}
