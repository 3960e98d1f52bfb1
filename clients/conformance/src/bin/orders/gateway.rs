//! The routes without middleware, and the gateway in front of them.

use crate::handlers::{self, AppState};
use axum::middleware::from_fn;
use axum::routing::{get, post};
use axum::{BoxError, Router};
use claimlock_conformance::options::sibling_binary;
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;

const RULES: [&str; 10] = [
    "/orders key=required on-failure=take-over",
    "/orders/optional key=optional",
    "/orders/open fail-open=true",
    "/orders/marked methods=POST,PUT,DELETE",
    "/orders/waiting wait=5s",
    "/orders/uncertain on-failure=uncertain",
    "/orders/nested on-failure=uncertain",
    "/orders/keep-errors store=200-599",
    "/orders/drop-4xx store=200-299",
    "/orders/brief response-retention=1s",
];

/// Returns the upstream's routes and the gateway's first line. The gateway is killed with this
/// process's group.
pub async fn start(
    port: u16,
    upstream: SocketAddr,
    call_timeout: Duration,
) -> Result<(Router<Arc<AppState>>, String), BoxError> {
    let mut gateway = Command::new(sibling_binary("claimlock").map_err(|error| error.to_string())?)
        .args([
            "gateway",
            "--lease=3s",
            "--scope-header=x-authenticated-user",
            "--admin-listen=127.0.0.1:0",
        ])
        .arg(format!("--listen=127.0.0.1:{port}"))
        .arg(format!("--upstream=http://{upstream}"))
        .env(
            "CLAIMLOCK_CALL_TIMEOUT",
            format!("{}ms", call_timeout.as_millis()),
        )
        .args(RULES.map(|rule| format!("--route={rule}")))
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(gateway.stdout.take().expect("it is piped")).lines();
    let announcement = lines
        .next_line()
        .await?
        .ok_or("the gateway did not start")?;
    let admin = lines.next_line().await?.unwrap_or_default();
    let admin: SocketAddr = admin.rsplit('/').next().unwrap_or_default().parse()?;
    let routes = handlers::redirects()
        .route("/orders", post(handlers::create))
        .route(
            "/orders/{order}",
            get(handlers::read)
                .post(handlers::create)
                .put(handlers::create)
                .delete(handlers::create)
                .patch(handlers::create),
        )
        .layer(from_fn(handlers::limit))
        .route("/hooks", get(move || hooks(admin)));
    Ok((routes, announcement))
}

/// The gateway's metrics take the place of hooks.
async fn hooks(admin: SocketAddr) -> String {
    let mut stream = TcpStream::connect(admin).await.unwrap();
    stream
        .write_all(b"GET /metrics HTTP/1.0\r\n\r\n")
        .await
        .unwrap();
    let mut metrics = String::new();
    stream.read_to_string(&mut metrics).await.unwrap();
    crate::hooks(|outcome| {
        let series = format!("claimlock_gateway_events_total{{outcome=\"{outcome}\"}} ");
        let value = metrics.lines().find_map(|line| line.strip_prefix(&series));
        value.map_or(0, |value| value.parse().unwrap())
    })
}
