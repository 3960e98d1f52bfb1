//! Tokens that an issuer has signed: their keys come and go.

use crate::support::certificates::{TlsDoor, certificates};
use crate::support::credentials::{CredentialsFile, bearing};
use crate::support::eventually;
use crate::support::failures::told;
use crate::support::issuer::{Issuer, in_seconds, jwks};
use crate::support::logs::Logs;
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim};
use crate::support::service::{Coordination, Service, health, http_get, http_status};
use crate::support::stream::{Expect as _, Stream, keep, lock_ref};
use axum::http::{HeaderMap, StatusCode, header};
use axum::routing::get;
use claimlock::config::Settings;
use claimlock::rpc::proto::LeaseRef;
use serde_json::json;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tonic::{Code, Status};
use tonic_health::pb::health_check_response::ServingStatus;

const ISSUER: &str = "https://issuer.test";

/// Signs the tokens of the other tests.
pub static SIGNS: LazyLock<Issuer> = LazyLock::new(|| Issuer::new("a"));

/// The rule for tokens of each team, with where their keys are.
pub fn rule(keys: &str) -> String {
    format!(
        "[[jwt]]\nname = 'teams'\nissuer = '{ISSUER}'\naudience = 'claimlock'\n{keys}\n\
         tenants = ['*']\ntenant-claim = ['test', 'team']\nroles = ['claim', 'lock']\n"
    )
}

/// The same with a file of them.
pub fn rule_with_file(path: &Path) -> String {
    rule(&format!("jwks-file = '{}'", path.display()))
}

pub fn token(issuer: &Issuer, expires_in: i64) -> String {
    issuer.token(&claims(expires_in))
}

/// One about somebody else, of another team.
pub fn token_of(subject: &str, team: &str) -> String {
    let mut claims = claims(600);
    claims["sub"] = subject.into();
    claims["test"]["team"] = team.into();
    SIGNS.token(&claims)
}

/// One that says itself that nobody has signed it.
pub fn unsigned() -> String {
    let signed = SIGNS.signed(&json!({"alg": "none", "kid": "a"}), &claims(600));
    let (message, _) = signed.rsplit_once('.').expect("three parts");
    format!("{message}.")
}

fn claims(expires_in: i64) -> serde_json::Value {
    json!({
        "iss": ISSUER, "aud": "claimlock", "exp": in_seconds(expires_in),
        "sub": "checkout", "test": {"team": "shop"},
    })
}

async fn claims_with(client: &Coordination, token: &str, key: &str) -> Result<(), Status> {
    let claim = bearing(Some(token), claim(key, "a"));
    client.clone().claim(claim).await.map(|_| ())
}

#[track_caller]
fn is_refused(status: &Status) {
    let told = told(status);
    let reason = told.reason.as_str();
    assert_eq!(
        (told.code, reason),
        (Code::Unauthenticated, "CREDENTIAL_INVALID")
    );
}

#[tokio::test]
async fn a_key_that_leaves_the_file_ends_what_is_open_by_its_tokens_and_a_new_one_counts() {
    let folder = TempDir::new().expect("a temporary folder");
    let path = folder.path().join("jwks.json");
    let (old, new) = (Issuer::new("old"), Issuer::new("new"));
    let publish = |issuers: &[&Issuer]| std::fs::write(&path, jwks(issuers)).expect("written");
    publish(&[&old]);
    let file = CredentialsFile::new(&[rule_with_file(&path)]);
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, file.settings()).await;
    let client = service.coordination().await;
    let (old_token, new_token) = (token(&old, 600), token(&new, 600));
    is_refused(
        &claims_with(&client, &new_token, "k")
            .await
            .expect_err("its key is not there"),
    );

    let acquiring = bearing(Some(&old_token), acquire("r", "a"));
    let held = client.clone().acquire_lock(acquiring).await;
    held.expect("a lock");
    let stream = Stream::open_with(&client, Some(&old_token)).await;
    let mut stream = stream.expect("a stream");
    let lease = LeaseRef {
        tenant: "shop".to_owned(),
        ..lock_ref("r", "a")
    };
    stream.ask(keep(&lease)).await.renewed();
    publish(&[&old, &new]);
    eventually("the new key to count", async || {
        claims_with(&client, &new_token, "k").await.ok()
    })
    .await;
    stream.ask(keep(&lease)).await.renewed();
    publish(&[&new]);
    is_refused(&stream.hear().await.expect_err("it ends"));
    is_refused(
        &claims_with(&client, &old_token, "k")
            .await
            .expect_err("its key is gone"),
    );
    claims_with(&client, &new_token, "k2")
        .await
        .expect("it is good still");
}

/// Publishes keys by HTTPS, to who shows a token.
struct Publisher {
    /// None for an answer that there are none.
    keys: Arc<Mutex<Option<String>>>,
    /// Held while no answer is to be given.
    answers: Arc<tokio::sync::RwLock<()>>,
    door: TlsDoor,
    certificates: TempDir,
}

impl Publisher {
    async fn start() -> Self {
        let keys = Arc::new(Mutex::new(None::<String>));
        let answers = Arc::new(tokio::sync::RwLock::new(()));
        let (published, may_answer) = (keys.clone(), answers.clone());
        let answer = move |headers: HeaderMap| {
            let (published, may_answer) = (published.clone(), may_answer.clone());
            async move {
                let _answers = may_answer.read().await;
                let token = headers.get(header::AUTHORIZATION);
                if token.is_none_or(|token| token != "Bearer pod") {
                    return Err(StatusCode::UNAUTHORIZED);
                }
                let agent = headers.get(header::USER_AGENT);
                if agent.is_none_or(|agent| !agent.as_bytes().starts_with(b"claimlock/")) {
                    return Err(StatusCode::FORBIDDEN);
                }
                let keys = published.lock().expect("nothing panics with it");
                keys.clone().ok_or(StatusCode::SERVICE_UNAVAILABLE)
            }
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.expect("a free port");
        let address = listener.local_addr().expect("a bound address");
        let routes = axum::Router::new().route("/jwks", get(answer));
        tokio::spawn(async move { axum::serve(listener, routes).await });
        let certificates = certificates();
        std::fs::write(certificates.path().join("token"), "pod\n").expect("written");
        Self {
            keys,
            answers,
            door: TlsDoor::open(certificates.path(), address).await,
            certificates,
        }
    }

    fn publish(&self, issuers: &[&Issuer]) {
        *self.keys.lock().expect("nothing panics with it") = Some(jwks(issuers));
    }

    fn rule(&self) -> String {
        let file = |name: &str| self.certificates.path().join(name).display().to_string();
        rule(&format!(
            "jwks-url = 'https://{}/jwks'\njwks-ca-file = '{}'\njwks-token-file = '{}'",
            self.door.address,
            file("ca.pem"),
            file("token")
        ))
    }
}

/// Starts a server and waits until only its keys are missing.
async fn without_keys(redis: &RedisServer, settings: Settings) -> Service {
    let service = Service::at(&redis.url(), settings).await;
    eventually("/readyz to report the missing keys", async || {
        let response = http_get(service.http, "/readyz").await?;
        (response.starts_with("HTTP/1.1 503") && response.contains("JWKS")).then_some(())
    })
    .await;
    service
}

#[track_caller]
fn is_retryable(result: Result<(), Status>) {
    let told = told(&result.expect_err("the key is unknown"));
    assert_eq!(
        (told.code, told.reason.as_str(), told.retry_after),
        (
            Code::Unavailable,
            "JWKS_UNAVAILABLE",
            Some(Duration::from_secs(1))
        )
    );
}

#[tokio::test]
async fn an_issuer_outage_after_startup_keeps_the_server_ready_and_new_keys_retryable() {
    let publisher = Publisher::start().await;
    publisher.publish(&[&SIGNS]);
    let file = CredentialsFile::new(&[publisher.rule()]);
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, file.settings()).await;
    let client = service.coordination().await;
    *publisher.keys.lock().expect("nothing panics with it") = None;
    is_retryable(claims_with(&client, &token(&Issuer::new("new"), 600), "k").await);
    let known = claims_with(&client, &token(&SIGNS, 600), "k").await;
    known.expect("its key is cached");
    assert_eq!(http_status(service.http, "/readyz").await, Some(200));
}

#[tokio::test]
async fn removing_an_unreachable_issuer_makes_the_server_ready() {
    let publisher = Publisher::start().await;
    let file = CredentialsFile::new(&[publisher.rule()]);
    let redis = RedisServer::start().await;
    let service = without_keys(&redis, file.settings()).await;
    file.write("# no credentials\n");
    service.is_ready().await;
    assert_eq!(
        health(&service.channel().await, "").await,
        ServingStatus::Serving
    );
}

#[tokio::test]
async fn a_server_without_keys_is_not_ready_and_fetches_them_and_new_ones_later() {
    let logs = Logs::capture();
    let publisher = Publisher::start().await;
    let file = CredentialsFile::new(&[publisher.rule()]);
    let redis = RedisServer::start().await;
    let service = without_keys(&redis, file.settings()).await;
    assert_eq!(
        health(&service.channel().await, "").await,
        ServingStatus::NotServing
    );
    let client = service.coordination().await;
    let (old, new) = (Issuer::new("old"), Issuer::new("new"));
    let (old_token, new_token) = (token(&old, 600), token(&new, 600));
    is_retryable(claims_with(&client, &old_token, "k").await);
    is_refused(
        &claims_with(&client, &unsigned(), "k")
            .await
            .expect_err("no key could help"),
    );
    let said = logs.of("claimlock::access::keys");
    let error = said[0]["error"].as_str().expect("it says why");
    assert!(error.contains("503"), "{said:#?}");

    publisher.publish(&[&old]);
    service.is_ready().await;
    claims_with(&client, &old_token, "k")
        .await
        .expect("its key is fetched");
    publisher.publish(&[&old, &new]);
    eventually(
        "the new key to be fetched, since a token names it",
        async || claims_with(&client, &new_token, "k").await.ok(),
    )
    .await;
    claims_with(&client, &old_token, "k")
        .await
        .expect("it is good still");
}

#[tokio::test]
async fn a_new_key_counts_at_once_though_somebody_made_one_up_a_moment_ago() {
    let publisher = Publisher::start().await;
    let (old, new) = (Issuer::new("old"), Issuer::new("new"));
    publisher.publish(&[&old]);
    let file = CredentialsFile::new(&[publisher.rule()]);
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, file.settings()).await;
    let client = service.coordination().await;
    let good = claims_with(&client, &token(&old, 600), "k").await;
    good.expect("its key is fetched");
    let made_up = token(&Issuer::new("made-up"), 600);
    is_refused(
        &claims_with(&client, &made_up, "k")
            .await
            .expect_err("nobody has published its key"),
    );
    publisher.publish(&[&old, &new]);
    let good = claims_with(&client, &token(&new, 600), "k2").await;
    good.expect("it waits until keys are fetched again");
}

#[tokio::test]
async fn a_call_waits_for_keys_that_are_being_fetched() {
    let publisher = Publisher::start().await;
    publisher.publish(&[&SIGNS]);
    let file = CredentialsFile::new(&[publisher.rule()]);
    let redis = RedisServer::start().await;
    let holds = publisher.answers.write().await;
    let service = without_keys(&redis, file.settings()).await;
    let client = service.coordination().await;
    let token = token(&SIGNS, 600);
    let mut claiming = Box::pin(claims_with(&client, &token, "k"));
    let early = tokio::time::timeout(Duration::from_millis(100), &mut claiming).await;
    assert!(
        early.is_err(),
        "it was answered without the keys: {early:?}"
    );
    drop(holds);
    claiming.await.expect("the keys came");
}
