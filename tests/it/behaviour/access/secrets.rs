//! No log line, error, span or metric contains a secret or the address of a store.

use super::denied::Operation;
use super::*;
use crate::support::calls::KEY;
use crate::support::collector::{Collector, PROTOCOLS};
use crate::support::metrics::Scrape;
use crate::support::postgres::Postgres;
use crate::support::program::Program;
use crate::support::redis::{PASSWORD, RedisOptions};
use claimlock::testing::Digest;
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use tonic_types::StatusExt as _;

/// Used for both stores, and for nothing else.
const HOST: &str = "localhost";
const BODY: &str = "a-confidential-response";

/// Runs every operation concurrently, and returns the errors with their details.
async fn errors(clients: &Clients) -> String {
    let operations = Operation::all();
    let results = join_all(operations.iter().map(|(_, one)| one.run(clients))).await;
    let describe = |status: Status| format!("{status:?} {:?}\n", status.get_error_details());
    results
        .into_iter()
        .filter_map(Result::err)
        .map(describe)
        .collect()
}

/// Adds a ledger of its own, which it stops.
#[behaviour(claims, redis_claims)]
async fn never_leaked(backend: Backend) {
    let options = RedisOptions {
        tcp: true,
        ..RedisOptions::default()
    };
    let mut redis = Stores::with(backend, options).await.redis;
    let mut ledger = Postgres::start().await;
    let collector = Collector::start(PROTOCOLS[0]).await;
    let certificates = certificates();
    let file = CredentialsFile::new(&[]);
    let tables = [
        credential("operator", &[TENANT], &["admin"]),
        jwt_rule("worker", &write_jwks(&file, &[&ISSUER]), &["claim", "lock"]),
    ];
    file.write(&tables.join("\n"));

    let urls = [ledger.tcp_url("postgres"), redis.tcp_url()];
    let [ledger_url, redis_url] = urls.map(|url| url.replace("127.0.0.1", HOST));
    let (dir, path) = (certificates.path().display(), file.path());
    let flags = format!(
        "--ledger-url={ledger_url} --credentials-file={} --log-level=trace --drain-grace=3s \
         --tls-cert-file={dir}/server.pem --tls-key-file={dir}/server.key",
        path.display()
    );
    let flags: Vec<_> = flags.split(' ').collect();
    let mut program = Program::serve_with(&collector.variables(), &redis_url, &flags).await;
    program.wait_until_ready().await;
    let tls = caller(&certificates.path().join("ca.pem"), None).domain_name("127.0.0.1");
    let clients = tls_clients(certificates::channel(program.grpc, tls));

    let (valid, unknown) = (token_of("operator"), token_of("unknown"));
    let (jwt, expired) = (worker_jwt(&ISSUER, 600), worker_jwt(&ISSUER, -600));
    let operator = clients.with_token(valid.clone());
    for request in [
        Rpc::new("claim", claim(KEY, "a")),
        Rpc::new("claim", complete(KEY, "a", BODY.as_bytes())),
    ] {
        eventually("the ledger", async || request.send(&operator).await.ok()).await;
    }
    let mut responses = String::new();
    for token in [&valid, &jwt, &unknown, &expired] {
        responses += &errors(&clients.with_token(token.clone())).await;
    }
    let metrics = Scrape::at(program.http).await.text;
    ledger.stop();
    redis.kill();
    responses += &errors(&operator).await;
    program.signal(Signal::SIGTERM);
    program.wait().await;

    let port = |url| format!(":{}", url::Url::parse(url).unwrap().port().unwrap());
    let (ledger_port, redis_port) = (port(&ledger_url), port(&redis_url));
    let digests = [&valid, &unknown].map(|token| Digest::of(token.as_bytes()).to_string());
    let key = std::fs::read_to_string(certificates.path().join("server.key")).unwrap();
    let mut secrets = vec![
        HOST,
        PASSWORD,
        BODY,
        &valid,
        &unknown,
        &ledger_port,
        &redis_port,
    ];
    secrets.extend(digests.iter().map(String::as_str));
    secrets.extend([&jwt, &expired].map(|token| token.rsplit_once('.').unwrap().1));
    secrets.extend(key.lines().filter(|line| !line.starts_with("-----")));
    let (log, spans) = (program.log(), collector.spans());
    assert!(log.contains("worker") && !spans.is_empty(), "{log}");
    for (source, text) in [
        ("log", log),
        ("metrics", metrics),
        ("errors", responses),
        ("spans", format!("{spans:?}")),
    ] {
        // On a cluster, operators need the address to identify a node. Clients never see it.
        let names_nodes = backend == Backend::Cluster && ["log", "metrics"].contains(&source);
        for secret in &secrets {
            let line = text.lines().find(|line| line.contains(secret));
            let is_allowed = names_nodes && [HOST, &redis_port].contains(secret);
            assert!(
                line.is_none() || is_allowed,
                "{secret} in {source}: {line:?}"
            );
        }
    }
}
