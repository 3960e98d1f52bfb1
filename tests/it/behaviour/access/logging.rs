//! Logs name the credential, and never the token.

use crate::support::calls::{Clients, force_release};
use crate::support::credentials::{CredentialsFile, credential, token_of, until};
use crate::support::logs::Logs;
use crate::support::pipeline::Pipeline;
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim};
use crate::support::service::Service;
use claimlock::config::Settings;

#[tokio::test]
async fn refusals_and_operators_acts_are_logged_with_the_name_of_the_credential() {
    let logs = Logs::capture();
    let file = CredentialsFile::new(&[
        credential("locker", &["shop"], &["lock"]),
        credential("operator-7", &["shop"], &["admin"]),
        until("left-long-ago", &["shop"], &["lock"], Some("2020-01-01")),
    ]);
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, file.settings()).await;
    let mut clients = Clients::of(&service).await;
    let mut refused = Vec::new();
    for name in ["locker", "left-long-ago"] {
        clients.token = Some(token_of(name));
        clients
            .ask(claim("k", "a"))
            .await
            .expect_err("it is refused");
        refused.push(name);
    }
    let token = token_of("locker");
    let stream = Pipeline::open_with(&clients.coordination, Some(&token)).await;
    stream
        .expect("a stream")
        .ask(claim("k", "a"))
        .await
        .expect_err("it is refused");
    refused.push("locker");
    let lines = logs.of("claimlock::refusals");
    let named: Vec<&str> = lines
        .iter()
        .filter_map(|line| line["credential"].as_str())
        .collect();
    assert_eq!(named, refused, "{lines:#?}");

    clients.token = Some(token_of("operator-7"));
    clients.ask(acquire("r", "a")).await.expect("a lock");
    clients.ask(force_release("r")).await.expect("an end to it");
    let audit = logs.of("claimlock::audit");
    let who = audit[0]["who"].as_str().expect("it says who");
    assert!(who.starts_with("operator-7 at 127.0.0.1:"), "{who}");

    service.stop().await.expect("a service that ends well");
    for line in logs.all() {
        assert!(!line.to_string().contains("clk_"), "{line}");
    }
}

#[tokio::test]
async fn a_service_that_lets_everybody_in_says_so_once() {
    let logs = Logs::capture();
    let redis = RedisServer::start().await;
    let _service = Service::with(&redis, Settings::default()).await;
    let all = logs.all();
    let said = all
        .iter()
        .filter(|line| line.to_string().contains("credentials-file"));
    assert_eq!(said.count(), 1, "{all:#?}");
}
