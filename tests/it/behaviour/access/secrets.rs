//! What a whole run prints, whoever reads it, has no secret in it, and says of no store where it is.

use super::jwt::{SIGNS, rule_with_file, token as signed_token};
use crate::support::calls::{Clients, force_release, get_claim, get_lock, resolve_claim};
use crate::support::certificates::{caller, certificates, channel};
use crate::support::collector::{Collector, PROTOCOLS};
use crate::support::credentials::{CredentialsFile, bearing, credential, token_of};
use crate::support::issuer::jwks;
use crate::support::metrics::Scrape;
use crate::support::pipeline::Pipeline;
use crate::support::postgres::Postgres;
use crate::support::program::Program;
use crate::support::redis::{PASSWORD, RedisOptions, RedisServer};
use crate::support::requests::{acquire, claim, complete};
use crate::support::service::{Admin, Coordination};
use crate::support::stream::{Stream, claim_ref, keep};
use claimlock::access::Digest;
use claimlock::rpc::proto::{LeaseRef, ListClaimsRequest, ListLocksRequest};
use nix::sys::signal::Signal;
use std::fs;
use tempfile::TempDir;
use tonic::transport::Channel;
use tonic::{Response, Status};
use tonic_types::StatusExt as _;
use url::Url;

/// By this name both stores are reached, and nothing else is.
const HOST: &str = "localhost";
const BODY: &str = "a-response-for-one-person";

/// What an error says, with its details; nothing where it is none.
fn as_text<T>(answer: Result<Response<T>, Status>) -> String {
    let status = answer.err();
    let status = status.map(|status| format!("{status:?} {:?}", status.get_error_details()));
    status.unwrap_or_default()
}

/// What is said on both streams, and to operators.
async fn on_other_ways(channel: &Channel, token: &str, key: &str) -> String {
    let with = Some(token);
    let client = Coordination::new(channel.clone());
    let mut told = Vec::new();
    match Stream::open_with(&client, with).await {
        Ok(mut stream) => {
            let lease = LeaseRef {
                tenant: "shop".to_owned(),
                ..claim_ref(key, "a")
            };
            told.push(format!("{:?}", stream.ask(keep(&lease)).await));
        }
        refused => told.push(format!("{:?}", refused.err())),
    }
    match Pipeline::open_with(&client, with).await {
        // Its answer has the response, for whoever may have it.
        Ok(stream) => told.extend(
            stream
                .ask(claim(key, "d"))
                .await
                .err()
                .map(|status| format!("{status:?}")),
        ),
        refused => told.push(format!("{:?}", refused.err())),
    }
    let mut clients = Clients {
        coordination: client,
        admin: Admin::new(channel.clone()),
        token: Some(token.to_owned()),
        tenant: Some("shop"),
    };
    for answer in [
        clients.ask(get_claim(key)).await,
        clients.ask(resolve_claim(key, 1)).await,
        clients.ask(get_lock(key)).await,
        clients.ask(force_release(key)).await,
        clients.ask(ListClaimsRequest::default()).await,
        clients.ask(ListLocksRequest::default()).await,
    ] {
        told.push(as_text(answer.map(Response::new)));
    }
    told.join("\n")
}

#[tokio::test]
async fn nothing_that_a_whole_run_prints_has_a_secret_or_the_host_of_a_store_in_it() {
    let mut redis = RedisServer::with(RedisOptions {
        tcp: true,
        ..RedisOptions::default()
    })
    .await;
    let mut ledger = Postgres::start().await;
    let collector = Collector::start(PROTOCOLS[0]).await;
    let certificates = certificates();
    let folder = TempDir::new().expect("a temporary folder");
    let keys = folder.path().join("jwks.json");
    fs::write(&keys, jwks(&[&SIGNS])).expect("written");
    let worker = credential("worker", &["shop"], &["claim", "lock"]);
    let operator = credential("operator", &["shop"], &["admin"]);
    let file = CredentialsFile::new(&[worker, operator, rule_with_file(&keys)]);

    let urls = [ledger.tcp_url("postgres"), redis.tcp_url()];
    let ports = urls.each_ref().map(|url| {
        let port = Url::parse(url).expect("a URL").port();
        format!(":{}", port.expect("a port of its own"))
    });
    let by_name = |url: &str| url.replace("127.0.0.1", HOST);
    let path = |name: &str| certificates.path().join(name).display().to_string();
    let flags = [
        format!("--ledger-url={}", by_name(&urls[0])),
        format!("--credentials-file={}", file.path().display()),
        format!("--tls-cert-file={}", path("server.pem")),
        format!("--tls-key-file={}", path("server.key")),
        "--log-level=trace".to_owned(),
    ];
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let redis_url = by_name(&urls[1]);
    let mut program = Program::serve_with(&collector.variables(), &redis_url, &flags).await;
    program.is_ready().await;

    let tls = caller(&certificates.path().join("ca.pem"), None).domain_name("127.0.0.1");
    let channel = channel(program.grpc, tls);
    let mut client = Coordination::new(channel.clone());
    let others = async |token: &str, key: &str| on_other_ways(&channel, token, key).await;
    let (good, wrong) = (token_of("worker"), token_of("nobody"));
    let (signed, expired) = (signed_token(&SIGNS, 600), signed_token(&SIGNS, -600));
    let tokens = [&good, &signed, &wrong, &expired];
    let mut told = Vec::new();
    for (number, token) in tokens.into_iter().enumerate() {
        let key = format!("k{number}");
        let with = Some(token.as_str());
        told.push(as_text(client.claim(bearing(with, claim(&key, "a"))).await));
        let completion = complete(&key, "a", BODY.as_bytes());
        told.push(as_text(client.complete(bearing(with, completion)).await));
        // Its answer has the response, for whoever may have it.
        let _ = client.claim(bearing(with, claim(&key, "b"))).await;
        told.push(as_text(
            client.acquire_lock(bearing(with, acquire(&key, "a"))).await,
        ));
        told.push(others(token, &key).await);
    }
    told.push(others(&token_of("operator"), "k0").await);
    let metrics = Scrape::at(program.http).await.text;
    ledger.stop();
    redis.kill();
    let failures = ["k0", "new"].map(async |key| {
        let claim = client
            .clone()
            .claim(bearing(Some(&good), claim(key, "c")))
            .await;
        as_text(claim) + &others(&token_of("operator"), key).await
    });
    told.extend(futures_util::future::join_all(failures).await);
    program.signal(Signal::SIGTERM);
    program.ends().await;

    let key = fs::read_to_string(certificates.path().join("server.key")).expect("a key");
    let key_lines = key.lines().filter(|line| !line.starts_with("-----"));
    let digests = [&good, &wrong].map(|token| Digest::of(token.as_bytes()).to_string());
    let signatures = [&signed, &expired].map(|token| {
        let (_, signature) = token.rsplit_once('.').expect("three parts");
        signature
    });
    let secrets = [HOST, PASSWORD, BODY, &good, &wrong];
    let secrets = secrets.into_iter().chain(key_lines).chain(signatures);
    let secrets = secrets.chain(ports.iter().map(String::as_str));
    let secrets: Vec<&str> = secrets.chain(digests.iter().map(String::as_str)).collect();
    let log = program.log();
    assert!(log.contains("worker"), "{log}");
    let spans = collector.spans();
    assert!(!spans.is_empty());
    for (where_, printed) in [
        ("the log", log),
        ("an error", told.join("\n")),
        ("a span", format!("{spans:?}")),
        ("the metrics", metrics),
    ] {
        for secret in &secrets {
            // On a cluster, operators need the address to identify a node. Clients never see it.
            let names_nodes =
                redis.shards().count() > 1 && ["the log", "the metrics"].contains(&where_);
            if names_nodes && [HOST, &ports[1]].contains(secret) {
                continue;
            }
            let line = printed.lines().find(|line| line.contains(secret));
            assert!(line.is_none(), "{secret} is in {where_}: {line:?}");
        }
    }
}
