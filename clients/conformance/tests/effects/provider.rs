//! The reqwest recipe, in the sqlx recipe's checkout, against a provider that fails after charging.

use crate::pools::sqlx_pool;
use crate::recipes::bank::Bank;
use crate::recipes::shop::{Shop, checkout};
use crate::{Fixture, count, require_send};
use claimlock_client::testing::{Rehearsal, rehearse};
use claimlock_client::{Effect, Request};
use serde_json::{Value, json};
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpSocket, TcpStream};

/// A socket that keeps its port, and refuses connections until it listens.
pub fn closed_port() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}", socket.local_addr().unwrap());
    (socket, url)
}

struct Provider {
    /// What happens after the first charge.
    fault: &'static str,
    redirect: String,
    charges: Mutex<Vec<Value>>,
}

impl Provider {
    fn listen(self: Arc<Self>, socket: TcpSocket) {
        let listener = socket.listen(16).unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(self.clone().serve(stream));
            }
        });
    }

    async fn serve(self: Arc<Self>, stream: TcpStream) -> Option<()> {
        let (mut stream, mut is_reused) = (BufReader::new(stream), false);
        loop {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                stream.read_line(&mut head).await.ok().filter(|n| *n > 0)?;
            }
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
            stream.read_exact(&mut body).await.ok()?;

            let (status, body) = if head.starts_with("GET") {
                let charges = self.charges.lock().unwrap();
                let found = (charges.iter()).filter(|it| head.contains(it["id"].as_str().unwrap()));
                (200, json!(Vec::from_iter(found)))
            } else {
                let request: Value = serde_json::from_slice(&body).unwrap();
                let paid = self.fault != "decline";
                let charge = json!({ "id": request["metadata"]["reference"], "paid": paid });
                let mut charges = self.charges.lock().unwrap();
                charges.push(charge.clone());
                match (self.fault, charges.len(), is_reused) {
                    ("reset", 1, false) | ("reset when reused", 1, true) => {
                        return stream.get_ref().set_zero_linger().ok();
                    }
                    ("redirect", 1, _) => (303, charge),
                    _ => (if paid { 200 } else { 402 }, charge),
                }
            };
            let (body, location) = (body.to_string(), &self.redirect);
            let response = format!(
                "HTTP/1.1 {status} \r\nlocation: {location}\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(response.as_bytes()).await.ok()?;
            is_reused = true;
        }
    }
}

#[tokio::test]
async fn provider_charges_once() {
    let (f, db) = Fixture::start().await;
    db.batch_execute("ALTER TABLE orders ADD charge text")
        .await
        .unwrap();
    let (_closed, redirect) = closed_port();
    for (fault, is_control, first, last, charges) in [
        ("none", false, "Some", "Some", 1),
        ("decline", false, "None", "None", 1),
        ("refuse", false, "without an effect", "Some", 1),
        ("reset", false, "is pending", "Some", 1),
        ("reset when reused", false, "is pending", "Some", 1),
        ("redirect", false, "is pending", "Some", 1),
        // The default client follows the redirect, and then reports a failure to connect.
        ("redirect", true, "without an effect", "Some", 2),
    ] {
        let (socket, url) = closed_port();
        let provider = Arc::new(Provider {
            fault,
            redirect: redirect.clone(),
            charges: Mutex::default(),
        });
        let mut bank = Bank::new(url).unwrap();
        if is_control {
            bank.http = reqwest::Client::new();
        }
        let mut socket = Some(socket);
        if fault != "refuse" {
            provider.clone().listen(socket.take().unwrap());
        }
        if fault == "reset when reused" {
            bank.find("other").await.unwrap();
        }
        let (db, calls) = (sqlx_pool(&f.url), sqlx_pool(&f.url));
        let shop = Arc::new(Shop { db, calls, bank });
        let checkout = checkout(shop.clone());
        let key = format!("{fault} {is_control}");
        for expected in [first, last] {
            let claim = f.claim(&Request::new(&key)).await;
            let outcome = match require_send(checkout.run(&claim, &shop.calls, 4200)).await {
                Ok(order) => format!("{order:?}"),
                Err(error) => error.to_string(),
            };
            assert!(outcome.contains(expected), "{key}: {outcome}");
            claim.abandon(Effect::Unknown, "").await.unwrap().unwrap();
            if let Some(socket) = socket.take() {
                provider.clone().listen(socket);
            }
        }
        assert_eq!(provider.charges.lock().unwrap().len(), charges, "{key}");
        if fault == "none" {
            rehearse(&checkout, 4200, Rehearsal::default())
                .await
                .unwrap();
            assert_eq!(provider.charges.lock().unwrap().len(), 2);
        }
    }
    assert_eq!(count(&db, "orders").await, 7);
}
