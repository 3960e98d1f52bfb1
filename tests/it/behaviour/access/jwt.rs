//! Rotation and unavailability of JWT signing keys.

use super::*;
use crate::support::certificates::TlsProxy;
use crate::support::service::{http_get, http_status};
use axum::http::{HeaderMap, StatusCode, header};
use std::sync::Arc;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::Mutex;

async fn claim_with(clients: &Clients, issuer: &Issuer) -> Result<(), Status> {
    let clients = clients.with_token(worker_jwt(issuer, 600));
    clients.call(claim("k", "a")).await
}

#[tokio::test]
async fn key_rotation_in_a_file() {
    let (old, new) = (Issuer::new("old"), Issuer::new("new"));
    let file = CredentialsFile::new(&[]);
    let keys = write_jwks(&file, &[&old]);
    file.write(&jwt_rule("worker", &keys, &["claim"]));
    let (_f, clients) = start(Backend::Redis, &file).await;
    assert_unauthenticated(claim_with(&clients, &new).await);
    claim_with(&clients, &old).await.unwrap();
    let mut stream = open(&clients.with_token(worker_jwt(&old, 600)))
        .await
        .unwrap();

    write_jwks(&file, &[&old, &new]);
    eventually("the new key", async || {
        claim_with(&clients, &new).await.ok()
    })
    .await;
    stream.renew(&in_tenant(TENANT, claim_ref("k", "a"))).await;

    write_jwks(&file, &[&new]);
    assert_unauthenticated(stream.try_next().await);
    assert_unauthenticated(claim_with(&clients, &old).await);
    claim_with(&clients, &new).await.unwrap();
}

/// An HTTPS JWKS endpoint that requires a bearer token and a User-Agent.
struct JwksStub {
    /// Responds with 503 if `None`, and not at all while locked.
    keys: Arc<Mutex<Option<String>>>,
    /// A credentials file that refers to this endpoint.
    file: CredentialsFile,
    _tls: (TlsProxy, TempDir),
}

impl JwksStub {
    async fn start() -> Self {
        let keys = Arc::new(Mutex::new(None));
        let published = keys.clone();
        let handler = async move |headers: HeaderMap| {
            assert_eq!(headers[header::AUTHORIZATION], "Bearer pod");
            assert!(
                headers[header::USER_AGENT]
                    .as_bytes()
                    .starts_with(b"claimlock/")
            );
            let keys: Option<String> = published.lock().await.clone();
            keys.ok_or(StatusCode::SERVICE_UNAVAILABLE)
        };
        let routes = axum::Router::new().route("/jwks", axum::routing::get(handler));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let certificates = certificates();
        let tls = TlsProxy::open(certificates.path(), listener.local_addr().unwrap()).await;
        tokio::spawn(async move { axum::serve(listener, routes).await });
        std::fs::write(certificates.path().join("token"), "pod\n").unwrap();
        let (address, dir) = (tls.address, certificates.path().display());
        let source = format!(
            "jwks-url = 'https://{address}/jwks'\njwks-ca-file = '{dir}/ca.pem'\njwks-token-file = '{dir}/token'"
        );
        Self {
            keys,
            file: CredentialsFile::new(&[jwt_rule("worker", &source, &["claim"])]),
            _tls: (tls, certificates),
        }
    }

    async fn publish(&self, issuers: &[&Issuer]) {
        *self.keys.lock().await = Some(jwks(issuers));
    }

    /// Starts a server, and waits until only its keys are missing.
    async fn serve_without_keys(&self) -> (Stores, Service, Clients) {
        let stores = Stores::start(Backend::Redis).await;
        let server = Service::at(&stores.redis.url(), settings(&self.file)).await;
        eventually("/readyz to report the missing keys", async || {
            let response = http_get(server.http, "/readyz").await?;
            (response.starts_with("HTTP/1.1 503") && response.contains("JWKS")).then_some(())
        })
        .await;
        let clients = Clients::of(&server).await;
        (stores, server, clients)
    }
}

#[track_caller]
fn assert_retryable(result: Result<(), Status>) {
    let error = error_details(&result.unwrap_err());
    assert_eq!(
        (error.code, &*error.reason),
        (Code::Unavailable, "JWKS_UNAVAILABLE")
    );
    assert_eq!(error.retry_after, Some(Duration::from_secs(1)));
}

#[tokio::test]
async fn issuer_outage_after_startup() {
    let stub = JwksStub::start().await;
    stub.publish(&[&ISSUER]).await;
    let (f, clients) = start(Backend::Redis, &stub.file).await;
    *stub.keys.lock().await = None;
    assert_retryable(claim_with(&clients, &Issuer::new("new")).await);
    claim_with(&clients, &ISSUER).await.unwrap();
    assert_eq!(http_status(f.service.http, "/readyz").await, Some(200));
}

#[tokio::test]
async fn removing_an_unreachable_issuer() {
    let stub = JwksStub::start().await;
    let (_stores, server, _) = stub.serve_without_keys().await;
    stub.file.write("# no credentials\n");
    server.wait_until_ready().await;
    assert_eq!(
        health(&server.channel().await, "").await,
        ServingStatus::Serving
    );
}

#[tokio::test]
async fn issuer_outage_at_startup() {
    let logs = Logs::capture();
    let stub = JwksStub::start().await;
    let (_stores, server, clients) = stub.serve_without_keys().await;
    assert_eq!(
        health(&server.channel().await, "").await,
        ServingStatus::NotServing
    );
    assert_retryable(claim_with(&clients, &ISSUER).await);
    // No key could make this one valid.
    assert_unauthenticated(
        clients
            .with_token(unsigned_jwt())
            .call(claim("k", "a"))
            .await,
    );
    let error = logs.of("claimlock::access::keys")[0]["error"].to_string();
    assert!(error.contains("503"), "{error}");

    stub.publish(&[&ISSUER]).await;
    server.wait_until_ready().await;
    claim_with(&clients, &ISSUER).await.unwrap();
}

/// Fetches are rate-limited, so the call has to wait for the next one.
#[tokio::test]
async fn new_key_right_after_a_forged_key_id() {
    let stub = JwksStub::start().await;
    stub.publish(&[&ISSUER]).await;
    let (_f, clients) = start(Backend::Redis, &stub.file).await;
    assert_unauthenticated(claim_with(&clients, &Issuer::new("forged")).await);
    let new = Issuer::new("new");
    stub.publish(&[&ISSUER, &new]).await;
    claim_with(&clients, &new).await.unwrap();
    claim_with(&clients, &ISSUER).await.unwrap();
}

#[tokio::test]
async fn call_waits_for_the_first_fetch() {
    let stub = JwksStub::start().await;
    let mut blocked = stub.keys.lock().await;
    *blocked = Some(jwks(&[&ISSUER]));
    let (_stores, _server, clients) = stub.serve_without_keys().await;
    let mut call = Box::pin(claim_with(&clients, &ISSUER));
    let early = tokio::time::timeout(Duration::from_millis(100), &mut call).await;
    assert!(early.is_err(), "{early:?}");
    drop(blocked);
    call.await.unwrap();
}
