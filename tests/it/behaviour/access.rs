//! Authentication and authorization.

mod command;
mod denied;
mod jwt;
mod listing;
mod logging;
mod revocation;
mod secrets;

use crate::support::calls::{Clients, Rpc, rpcs};
use crate::support::certificates::{self, caller, certificates, tls_settings};
use crate::support::credentials::{CredentialsFile, credential, expiring, token_of, with_bearer};
use crate::support::failures::error_details;
use crate::support::issuer::{Issuer, in_seconds, jwks};
use crate::support::logs::Logs;
use crate::support::pipeline::Pipeline;
use crate::support::requests::*;
use crate::support::service::{Admin, Coordination, Service, health, patient};
use crate::support::stream::{Expect as _, Stream, claim_ref, detach, in_tenant, keep, lock_ref};
use crate::support::{Backend, Fixture, Stores, behaviour, eventually};
use claimlock::testing::Config;
use claimlock_client::proto::*;
use claimlock_common::tls::ClientCertificates;
use serde_json::json;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;
use tonic::{Code, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;

const TENANT: &str = "shop";
const EXPIRED: Option<&str> = Some("2020-01-01");
static ISSUER: LazyLock<Issuer> = LazyLock::new(|| Issuer::new("a"));

/// A server with this credentials file, and clients without a token.
async fn start(backend: Backend, file: &CredentialsFile) -> (Fixture, Clients) {
    let f = Fixture::with(backend, settings(file)).await;
    let clients = Clients::of(&f.service).await;
    (f, clients)
}

fn settings(file: &CredentialsFile) -> Config {
    Config {
        credentials_file: Some(file.path()),
        ..patient()
    }
}

/// A server that requires client certificates, and clients with the one for worker.example.com.
async fn serve_mtls(stores: &Stores, file: &CredentialsFile, dir: &Path) -> (Service, Clients) {
    let authorities = dir.join("ca.pem");
    let client_tls = caller(&authorities, Some(dir));
    let required = true;
    let tls = tls_settings(
        dir,
        Some(ClientCertificates {
            authorities,
            required,
        }),
    )
    .tls;
    let server = stores
        .serve(Config {
            tls,
            ..settings(file)
        })
        .await;
    let clients = tls_clients(certificates::channel(server.grpc, client_tls));
    (server, clients)
}

fn tls_clients(channel: tonic::transport::Channel) -> Clients {
    Clients {
        coordination: Coordination::new(channel.clone()),
        data_loss: data_loss_service_client::DataLossServiceClient::new(channel.clone()),
        admin: Admin::new(channel),
        token: None,
        tenant: Some(TENANT),
    }
}

fn certificate_rule(name: &str, tenant: &str, roles: &[&str]) -> String {
    format!(
        "[[certificate]]\nname = '{name}'\nsan = '*.example.com'\ntenants = ['{tenant}']\nroles = {roles:?}\n"
    )
}

/// Takes the tenant from a claim of the token. `keys` says where the JWKS is.
fn jwt_rule(name: &str, keys: &str, roles: &[&str]) -> String {
    format!(
        "[[jwt]]\nname = '{name}'\nsubject = '{name}'\nissuer = 'https://issuer.test'\naudience = 'claimlock'\n\
         {keys}\ntenants = ['*']\ntenant-claim = ['test', 'team']\nroles = {roles:?}\n"
    )
}

/// Writes a JWKS next to the credentials file, and returns the setting that refers to it.
fn write_jwks(file: &CredentialsFile, issuers: &[&Issuer]) -> String {
    let path = file.path().with_file_name("jwks.json");
    std::fs::write(&path, jwks(issuers)).unwrap();
    format!("jwks-file = '{}'", path.display())
}

fn jwt_claims(subject: &str, tenant: &str, expires_in: i64) -> serde_json::Value {
    json!({
        "iss": "https://issuer.test", "aud": "claimlock", "exp": in_seconds(expires_in),
        "sub": subject, "test": {"team": tenant},
    })
}

/// A token for the rule `worker`.
fn worker_jwt(issuer: &Issuer, expires_in: i64) -> String {
    issuer.token(&jwt_claims("worker", TENANT, expires_in))
}

fn unsigned_jwt() -> String {
    let header = json!({"alg": "none", "kid": "a"});
    let token = ISSUER.signed(&header, &jwt_claims("worker", TENANT, 600));
    format!("{}.", token.rsplit_once('.').unwrap().0)
}

async fn open(clients: &Clients) -> Result<Stream, Status> {
    Stream::open_with(&clients.coordination, clients.token.as_deref()).await
}

async fn open_pipeline(clients: &Clients) -> Result<Pipeline, Status> {
    Pipeline::open_with(&clients.coordination, clients.token.as_deref()).await
}

#[track_caller]
fn assert_unauthenticated<T: std::fmt::Debug>(result: Result<T, Status>) {
    let error = error_details(&result.unwrap_err());
    assert_eq!(error.code, Code::Unauthenticated);
    assert_eq!(error.reason, "CREDENTIAL_INVALID");
}
