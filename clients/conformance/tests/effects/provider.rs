//! The reqwest recipe, in the sqlx recipe's checkout, against the shared table of provider replies.

use crate::pools::sqlx_pool;
use crate::recipes::bank::Bank;
use crate::recipes::shop::{Shop, checkout};
use crate::{Database, Fixture, count, require_send, take_over};
use axum::Router;
use claimlock_client::Effect;
use claimlock_client::testing::{Rehearsal, rehearse};
use std::process::Stdio;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpSocket};
use tokio::process::Command;

/// A socket that keeps its port, and refuses connections until it listens.
pub fn closed_port() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}", socket.local_addr().unwrap());
    (socket, url)
}

async fn start() -> (Fixture, Database) {
    let (f, db) = Fixture::start().await;
    let statement = "ALTER TABLE orders ADD charge text";
    db.batch_execute(statement).await.unwrap();
    (f, db)
}

async fn attempt(f: &Fixture, shop: Arc<Shop>, key: &str, cents: u64) -> String {
    let (claim, checkout) = (f.claim(&take_over(key)).await, checkout(shop.clone()));
    let result = require_send(checkout.run(&claim, &shop.calls, cents)).await;
    claim.abandon(Effect::Unknown, "").await.unwrap().unwrap();
    match result {
        Ok(Some(_)) => "ordered".into(),
        Ok(None) => "declined".into(),
        Err(error) if error.to_string().contains("is pending") => "pending".into(),
        Err(error) if error.to_string().contains("without an effect") => "no effect".into(),
        Err(error) => format!("{error:?}"),
    }
}

/// Runs the table, or one row of it, and returns the report.
async fn check_replies(http: reqwest::Client, reply: Option<&str>) -> String {
    let (f, _) = start().await;
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/system/effects/recipe_provider.py"
    );
    let mut provider = Command::new("python3")
        .args([script, "rust", "bank", &f.url])
        .args(reply)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut outcomes = provider.stdin.take().unwrap();
    let mut lines = BufReader::new(provider.stdout.take().unwrap()).lines();
    let (db, calls, mut report) = (sqlx_pool(&f.url), sqlx_pool(&f.url), Vec::new());
    while let Some(line) = lines.next_line().await.unwrap() {
        let (url, key, cents) = match line.split(' ').collect::<Vec<_>>()[..] {
            [url, key, cents] if url.starts_with("http") => (url, key, cents.parse().unwrap()),
            _ => {
                report.push(line);
                continue;
            }
        };
        let (db, calls, http, url) = (db.clone(), calls.clone(), http.clone(), url.into());
        let bank = Bank { http, url };
        let outcome = attempt(&f, Arc::new(Shop { db, calls, bank }), key, cents).await + "\n";
        outcomes.write_all(outcome.as_bytes()).await.unwrap();
    }
    assert!(provider.wait().await.unwrap().success());
    report.join("\n")
}

#[tokio::test]
async fn replies() {
    let report = check_replies(Bank::new(String::new()).unwrap().http, None).await;
    assert!(report == "ok", "{report}");
}

/// The default client follows the redirect, and then reports a failure to connect.
#[tokio::test]
async fn control_follows_redirects() {
    let report = check_replies(reqwest::Client::new(), Some("Redirect to a closed port")).await;
    assert!(report.contains("2 charges"), "{report}");
}

#[tokio::test]
async fn checkout_can_be_rehearsed() {
    let (f, orders) = start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let bank = Bank::new(format!("http://{}", listener.local_addr().unwrap())).unwrap();
    let paid = Router::new().fallback(async || r#"{"id": "ch_1", "status": "succeeded"}"#);
    tokio::spawn(axum::serve(listener, paid).into_future());
    let (db, calls) = (sqlx_pool(&f.url), sqlx_pool(&f.url));
    let checkout = checkout(Arc::new(Shop { db, calls, bank }));
    let rehearsed = rehearse(&checkout, 4200, Rehearsal::default()).await;
    assert_eq!(rehearsed.unwrap().steps, ["charge", "order"]);
    assert_eq!(count(&orders, "orders").await, 1);
}
